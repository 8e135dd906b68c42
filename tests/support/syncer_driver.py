"""Drives the syncer's state machine step by step, without clocks, threads or I/O.

`driver.join("a")`, `driver.open_round()`, `driver.answer("a", 1)` build the history of a run.
Messages pass through the production admission and fold.
"""

from __future__ import annotations

from collections.abc import Iterable

from decodiloco.config import RunConfig
from decodiloco.fragments.layout import Layout, LayoutTensor
from decodiloco.fragments.schedule import fragment_of_round
from decodiloco.protocol.admission import AdmissionResult, Admitted, admit
from decodiloco.protocol.commands import CloseWindow, Command, OpenRound, pending_commands
from decodiloco.protocol.draft_events import (
    EventDraft,
    MeasuredWaits,
    TapeWriter,
    compose_batch,
    from_message,
    from_timed_command,
)
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.snapshot import state_digest
from decodiloco.protocol.state import RULES_VERSION, RunState
from decodiloco.store.run.opening import Opening
from streams.codec import encode_event
from streams.envelope import Envelope, Source
from streams.events import DeltaOffered, DeltaRefused, Event, LearnerMessage, sender_of
from streams.inbox import InboxMessage
from streams.manifest import Manifest
from tests.support.builders import (
    abandoned,
    adopted,
    digest,
    joined,
    lost,
    manifest,
    merged,
    offered,
    opened,
    took_over,
    with_paper_outer,
)

ELEMENTS = 64


def opening_of(fragments: int = 4, **settings: object) -> Opening:
    """A run of `fragments` fragments, one small tensor each, with the codec of `delta_manifest`.

    Adoptions overwrite, as the offers of `SyncerDriver` assume.
    """
    settings = {"codecs": {"delta": "bf16"}, "adoption": {"carry": False}, **settings}
    run = RunConfig.model_validate(
        {"name": "trial", "fragments": fragments, "inner_steps": fragments, **settings}
    )
    tensors = tuple(
        LayoutTensor(
            name=f"t{number:03d}",
            shape=(ELEMENTS,),
            dtype="float32",
            fragment=number,
            rule="radial",
        )
        for number in range(fragments)
    )
    first = tuple(manifest(f"f{number} version 0") for number in range(fragments))
    return Opening(with_paper_outer(run), Layout(fragments=fragments, tensors=tensors), first)


def delta_manifest(name: str) -> Manifest:
    return manifest(name, size_bytes=2 * ELEMENTS + 200, codec="bf16")


class SyncerDriver:
    """A run's state and its tape. Methods that append an event return its position."""

    def __init__(self, fragments: int = 4, rules: int = RULES_VERSION, **settings: object) -> None:
        self.opening = opening_of(fragments, **settings)
        self.state: RunState = initial_state(self.opening)
        self.tape: list[Envelope] = []
        self.sequence = 0
        self.said: dict[str, int] = {}
        self.steps: dict[str, int] = {}
        config, layout = self.opening.config_digest, self.opening.layout.digest
        self.write(opened(config_digest=config, layout_digest=layout, rules=rules), fence=0)
        self.write(took_over(rules=rules))

    def write(self, event: Event, fence: int | None = None) -> int:
        """Appends an event without admission."""
        return self.put(EventDraft(lambda _: event), fence)

    def inbox_message(self, message: LearnerMessage) -> InboxMessage:
        """Wraps a message as the next entry of the home inbox."""
        self.sequence += 1
        source = Source("home", "life", self.sequence)
        return InboxMessage(source, sender_of(message), message.kind, encode_event(message))

    def send(self, message: LearnerMessage) -> AdmissionResult:
        """Passes a message through admission, and appends the event if there is one."""
        received = self.inbox_message(message)
        verdict = admit(self.state, received)
        if isinstance(verdict, Admitted):
            self.put(from_message(received, lambda *_: None))
        return verdict

    def refusal(self, offer: DeltaOffered) -> str:
        """Sends an offer that must be refused; returns the reason."""
        verdict = self.send(offer)
        assert isinstance(verdict, Admitted) and isinstance(verdict.event, DeltaRefused)
        assert verdict.event.said == offer.said
        return verdict.event.reason

    def lose(self, name: str, **fields: object) -> int:
        return self.write(lost(name, incarnation=self.state.learners[name].incarnation, **fields))

    def join(self, name: str, **fields: object) -> int:
        """Joins a learner at the newest versions; returns its incarnation."""
        known = self.state.learners.get(name)
        defaults = {
            "layout_digest": self.opening.layout.digest,
            "nonce": digest(f"{name} {self.state.position}")[:16],
            "seen": self.state.position,
            "versions": self.state.versions,
            "learner_step": known.learner_step if known else 0,
            "tokens_trained": known.tokens_trained if known else 0,
        }
        self.send(joined(name, **(defaults | fields)))
        self.said[name] = 0
        self.steps[name] = self.state.learners[name].learner_step
        return self.state.learners[name].incarnation

    def train(self, name: str, steps: int = 4) -> None:
        """Inner steps of 100 tokens each."""
        self.steps[name] += steps

    def offer(self, name: str, round_number: int, **fields: object) -> DeltaOffered:
        """Builds, without sending it, the offer of a learner's steps since its anchor."""
        learner = self.state.learners[name]
        fragment = fragment_of_round(round_number, len(self.state.fragments))
        begin_step, step = learner.anchor_steps[fragment], self.steps[name]
        self.said[name] += 1
        defaults = {
            "incarnation": learner.incarnation,
            "said": self.said[name],
            "seen": self.state.position,
            "round": round_number,
            "fragment": fragment,
            "base_version": learner.adopted[fragment],
            "learner_step": step,
            "inner_steps": step - begin_step,
            "tokens": 100 * (step - begin_step),
            "tokens_trained": 100 * step,
            "manifest": delta_manifest(f"{name} f{fragment} {step}"),
        }
        return offered(name, **(defaults | fields))

    def adopt_and_offer(self, name: str, round_number: int) -> DeltaOffered:
        """Adopts the fragment's newest version, trains four steps, and builds the offer."""
        fragment = fragment_of_round(round_number, len(self.state.fragments))
        newest, step = self.state.versions[fragment], self.steps[name]
        self.train(name)
        if newest == self.state.learners[name].adopted[fragment]:
            return self.offer(name, round_number)
        adoption = adopted(fragment, newest, learner_step=step, tokens_trained=100 * step)
        return self.offer(
            name, round_number, adopted=(adoption,), base_version=newest, inner_steps=4, tokens=400
        )

    def answer(self, name: str, round_number: int, **fields: object) -> AdmissionResult:
        """A learner trains four steps and answers a round."""
        self.train(name)
        return self.send(self.offer(name, round_number, **fields))

    def commands(self, kind: type) -> list[Command]:
        return [command for command in pending_commands(self.state) if isinstance(command, kind)]

    def open_round(self) -> int:
        """Opens the pending round; returns its number."""
        (command,) = self.commands(OpenRound)
        self.put(from_timed_command(command, MeasuredWaits(), "syncer-1"))
        return command.round

    def close_window(self, round_number: int) -> None:
        (command,) = [a for a in self.commands(CloseWindow) if a.round == round_number]
        self.put(from_timed_command(command, MeasuredWaits(0.5, 1.0), "syncer-1"))

    def collect(self, names: Iterable[str]) -> int:
        """Opens a round, lets these learners answer, and closes it; returns its number."""
        number = self.open_round()
        for name in names:
            self.answer(name, number)
        self.close_window(number)
        return number

    def close_and_merge(self, round_number: int) -> int:
        self.close_window(round_number)
        return self.merge(round_number)

    def merge(
        self, round_number: int, left_out: tuple[object, ...] = (), doubted: tuple[int, ...] = ()
    ) -> int:
        """Records the merge of a closed window."""
        round_ = self.state.rounds[round_number]
        out = {item.position for item in left_out}
        kept = [position for position in round_.offers if position not in out]
        event = merged(
            round_number,
            round_.fragment,
            round_.version,
            kept,
            step=self.state.step + 1,
            doubted=doubted,
            left_out=left_out,
            state_digest=state_digest(self.state),
        )
        return self.write(event)

    def abandon(self, round_number: int, left_out: tuple[object, ...]) -> int:
        return self.write(abandoned(round_number, left_out=left_out))

    def put(self, draft: EventDraft, fence: int | None = None) -> int:
        writer = TapeWriter("syncer-1", self.state.fence if fence is None else fence)
        (envelope,) = compose_batch(self.state, [draft], writer, float(self.state.position + 1))
        self.state = fold(self.state, envelope)
        self.tape.append(envelope)
        return self.state.position


def with_learners(names: Iterable[str], **settings: object) -> SyncerDriver:
    """`with_learners("ab")` is a run that learners a and b have joined."""
    driver = SyncerDriver(**settings)
    for name in names:
        driver.join(name)
    return driver


def with_open_round(names: Iterable[str], **settings: object) -> SyncerDriver:
    driver = with_learners(names, **settings)
    driver.open_round()
    return driver
