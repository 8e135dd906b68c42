"""A learner recovers by itself from repeated refusals and from being declared lost."""

from decodiloco.learner.machine import local_events as local
from decodiloco.learner.machine.commands import boundary_commands
from decodiloco.learner.machine.outbox import next_message
from decodiloco.learner.machine.rounds import REFUSALS_PER_ROUND_MAX
from decodiloco.learner.machine.state import (
    CheckpointRecord,
    CopyFragments,
    StoreCheckpoint,
    SubmitDelta,
)
from streams import events
from tests.support.builders import lost, manifest


def test_after_too_many_refusals_a_round_is_answered_again_h_steps_later(learner):
    learner.open(1)
    for count in range(1, REFUSALS_PER_ROUND_MAX + 1):
        learner.step(0)
        learner.refuse(learner.answer(), f"refusal {count}")
    for _ in range(learner.state.opening.run.inner_steps - 1):
        learner.step()
        assert boundary_commands(learner.state)[0] == CopyFragments(())
    learner.open(2)
    learner.step(1)
    assert boundary_commands(learner.state)[0] == CopyFragments((0, 1)), "H steps have passed"
    learner.step(0, 1)
    assert [command.round for command in learner.pending(SubmitDelta)] == [1, 2]


def test_a_lost_learner_with_no_pending_message_sends_a_checkpoint(learner):
    incarnation = learner.state.incarnation
    learner.step()
    learner.record(lost(incarnation=incarnation + 1))
    assert boundary_commands(learner.state) == (CopyFragments(()),), "another incarnation"
    learner.record(lost(incarnation=incarnation))
    assert boundary_commands(learner.state) == (CopyFragments(()), StoreCheckpoint(1))
    learner.apply(local.CheckpointCaptured(1))
    learner.step()
    assert boundary_commands(learner.state) == (CopyFragments(()),), "one at a time"
    learner.apply(
        local.CheckpointSaved(
            CheckpointRecord(learner.state.learner, 1, 0, manifest("c", codec="raw"))
        )
    )
    message = learner.send(events.CheckpointStored)
    learner.record(message)
    assert boundary_commands(learner.state) == (CopyFragments(()),), "no longer lost"


def test_a_lost_learner_with_a_pending_message_needs_no_checkpoint(learner):
    incarnation = learner.state.incarnation
    message = learner.offer(1)
    learner.record(lost(incarnation=incarnation))
    assert boundary_commands(learner.state) == (CopyFragments(()),)
    learner.refuse(message, "too old: 2 versions behind")
    assert not learner.state.lost, "a refusal also ends the silence"


def test_healing_drops_queued_offers(learner):
    learner.open(1), learner.open(2)
    learner.step(0, 1)
    commands = learner.pending(SubmitDelta)
    for command in commands:
        learner.upload(command.round, command.copy)
    learner.apply(local.CheckpointCaptured(1))
    learner.apply(
        local.CheckpointSaved(
            CheckpointRecord(learner.state.learner, 1, 0, manifest("checkpoint", codec="raw"))
        )
    )
    message = learner.send(events.DeltaOffered)
    learner.refuse(message, "not finite: loss nan")
    following = next_message(learner.state)
    assert isinstance(following, events.CheckpointStored), "the other delta is not offered"
    assert len(learner.state.drafts) == 1
