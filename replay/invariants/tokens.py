"""Invariants of learners' step and token counts."""

from __future__ import annotations

from decodiloco.protocol.state import RunState
from replay.invariants.invariant import Invariant
from replay.invariants.ledger import Ledger
from replay.invariants.rules import token_fault
from streams.envelope import Envelope
from streams.events import DeltaOffered, DeltaRefused, LearnerLeft


class CountersIncrease(Invariant):
    """Steps and tokens in a message fit what its learner has trained, and the limit per step."""

    name = "counters grow"

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        event, position = envelope.event, envelope.position
        if isinstance(event, LearnerLeft):
            learner = ledger.learners[event.learner]
            is_ahead = event.learner_step >= learner.step and event.tokens_trained >= learner.tokens
            fault = f"{event.learner} leaves at step {event.learner_step}, after {learner.step}"
            self.require(is_ahead, fault, position)
        if not isinstance(event, DeltaOffered):
            return
        learner = ledger.learners[event.learner]
        steps = event.learner_step - learner.joined_step
        trained = event.tokens_trained - learner.joined_tokens
        fault = f"{event.learner} offers {event.inner_steps} steps, {event.tokens} tokens"
        self.require(1 <= event.inner_steps <= steps, f"{fault}; it trained {steps}", position)
        self.require(1 <= event.tokens <= trained, f"{fault}; it trained {trained}", position)
        limit = ledger.opening.run.merge.tokens_per_step_max
        is_below = event.tokens <= limit * event.inner_steps
        self.require(is_below, f"{fault}; the limit is {limit} per step", position)


class RefusalsHaveReasons(Invariant):
    """A refused offer has a reason and comes from a learner that has joined."""

    name = "refusals tell why"

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        event = envelope.event
        if isinstance(event, DeltaRefused):
            self.require(bool(event.reason), "a refusal without a reason", envelope.position)
            has_joined = event.learner in ledger.learners
            self.require(has_joined, f"{event.learner} never joined", envelope.position)


class TokensAddUp(Invariant):
    """For each learner and fragment, tokens by outcome add up to the tokens trained."""

    name = "fates add up"

    def check_state(self, ledger: Ledger, state: RunState) -> None:
        """Compares the state's token counts with the ledger."""
        for name, learner in state.learners.items():
            trained = ledger.learners[name].tokens
            fault = f"{name}: the state has {learner.tokens_trained} tokens, the ledger {trained}"
            self.require(learner.tokens_trained == trained, fault, state.position)
            for fragment in range(len(state.fragments)):
                merged = ledger.merged_tokens.get((name, fragment), 0)
                outcomes = learner.token_fates(fragment)
                fault = token_fault(name, fragment, outcomes, trained, merged)
                self.require(not fault, fault, state.position)
