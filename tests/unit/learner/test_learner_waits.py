"""A learner that is refused again and again, or taken for dead: it comes back by itself."""

from __future__ import annotations

from decodiloco.learner import local_events as told_of
from decodiloco.learner.commands import background_commands, boundary_commands
from decodiloco.learner.outbox import next_message
from decodiloco.learner.rounds import REFUSALS_PER_ROUND_MAX
from decodiloco.learner.state import CopyFragments, OfferDelta, StoreCheckpoint
from streams import events as facts
from tests.support.builders import manifest
from tests.unit.learner.test_learner_machine import Learner, learner

__all__ = ["learner"]  # the fixture


def test_after_too_many_refusals_a_round_is_answered_again_h_steps_later(learner: Learner) -> None:
    learner.open(1)
    for count in range(1, REFUSALS_PER_ROUND_MAX + 1):
        learner.step(0)
        learner.refuse(learner.answer(), f"whim {count}")
    for _ in range(learner.state.opening.run.inner_steps - 1):
        learner.step()
        assert boundary_commands(learner.state)[0] == CopyFragments(())
    learner.open(2)
    learner.step(1)
    assert boundary_commands(learner.state)[0] == CopyFragments((0, 1)), "H steps have passed"
    learner.step(0, 1)
    assert [
        ask.round for ask in background_commands(learner.state) if isinstance(ask, OfferDelta)
    ] == [1, 2]


def test_who_is_lost_without_a_word_to_say_speaks_by_a_checkpoint(learner: Learner) -> None:
    life = learner.state.incarnation
    lost = facts.LearnerLost(learner="a", incarnation=life, reason="silent", silent_seconds=9.0)
    learner.step()
    learner.fact(lost.model_copy(update={"incarnation": life + 1}))
    assert boundary_commands(learner.state) == (CopyFragments(()),), "that was another life"
    learner.fact(lost)
    assert boundary_commands(learner.state) == (CopyFragments(()), StoreCheckpoint(1))
    learner.apply(told_of.CheckpointCaptured(1))
    learner.step()
    assert boundary_commands(learner.state) == (CopyFragments(()),), "one at a time"
    learner.apply(told_of.CheckpointSaved(1, 0, manifest("c", codec="raw")))
    word = next_message(learner.state)
    assert isinstance(word, facts.CheckpointStored)
    learner.apply(told_of.MessageSent(word))
    learner.fact(word)
    assert boundary_commands(learner.state) == (CopyFragments(()),), "it is heard again"


def test_who_is_lost_with_a_word_to_say_needs_no_checkpoint(learner: Learner) -> None:
    life = learner.state.incarnation
    learner.open(1)
    learner.step(0)
    word = learner.answer()
    learner.fact(
        facts.LearnerLost(learner="a", incarnation=life, reason="silent", silent_seconds=9.0)
    )
    assert boundary_commands(learner.state) == (CopyFragments(()),)
    learner.refuse(word, "too old: 2 versions behind")
    assert not learner.state.lost, "a refusal, too, says that it was heard"


def test_to_heal_what_waits_to_be_said_of_the_broken_model_is_dropped(learner: Learner) -> None:
    learner.open(1), learner.open(2)
    learner.step(0, 1)
    asks = [ask for ask in background_commands(learner.state) if isinstance(ask, OfferDelta)]
    for ask in asks:
        learner.apply(told_of.OfferStarted(ask.round, ask.copy))
        learner.apply(told_of.OfferStored(ask.round, ask.copy, manifest("delta"), 0.5))
    learner.apply(told_of.CheckpointCaptured(1))
    learner.apply(told_of.CheckpointSaved(1, 0, manifest("checkpoint", codec="raw")))
    word = next_message(learner.state)
    assert isinstance(word, facts.DeltaOffered)
    learner.apply(told_of.MessageSent(word))
    learner.refuse(word, "not finite: loss nan")
    following = next_message(learner.state)
    assert isinstance(following, facts.CheckpointStored), "the other delta is not offered"
    assert len(learner.state.drafts) == 1
