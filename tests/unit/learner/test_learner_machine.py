"""The learner's state machine, event by event."""

import pytest

from decodiloco.learner.machine import local_events as local
from decodiloco.learner.machine.commands import background_commands, boundary_commands
from decodiloco.learner.machine.outbox import join_message, next_message
from decodiloco.learner.machine.state import (
    RUN_START,
    ApplyVersions,
    CheckpointRecord,
    CopyFragments,
    FetchVersion,
    Leave,
    Leaving,
    MergeProgress,
    StoreCheckpoint,
    SubmitDelta,
)
from streams import event_parts, events
from tests.support.builders import abandoned, digest, joined, left_out, manifest
from tests.unit.learner.learner_driver import DELTA, NONCE, LearnerDriver


def test_there_are_no_commands_or_messages_before_the_join():
    learner = LearnerDriver()
    learner.open(1)
    assert boundary_commands(learner.state, [1]) == ()
    assert background_commands(learner.state) == ()
    assert next_message(learner.state) is None


@pytest.mark.parametrize(
    ("durations", "expected"),
    [
        pytest.param([1, 1, 1, 1, 3], 2, id="jitter"),
        pytest.param([1, 1, 1, 1, 9], 1, id="a pause"),
        pytest.param([1, 1, 1, 1, 9] * 2, 1, id="rare pauses"),
        pytest.param([1, 1, 1, 1, 9, 1, 1, 1, 9], 5, id="frequent long steps"),
        pytest.param([1, 1, 1, 1, 9, 9, 9], 7, id="a slowdown"),
        pytest.param([0, 8], 4, id="the first steps"),
    ],
)
def test_the_step_time_leaves_out_only_pauses(durations, expected):
    learner = LearnerDriver(inner_steps=4).join()

    for seconds in durations:
        learner.apply(local.StepTrained(10, 2.0, b"c", seconds))

    assert learner.state.step_seconds == expected


def test_messages_of_earlier_incarnations_move_counters_and_cursor(learner):
    learner.step(0)
    learner.open(1)
    message = learner.answer()
    again = LearnerDriver()
    again.record(joined("a", nonce=b"o" * 16))
    adoption = event_parts.Adoption(
        fragment=1, version=1, learner_step=5, tokens_trained=50, fetch_seconds=0.0
    )
    again.record(message.model_copy(update={"adopted": (adoption,)}))
    assert (again.state.learner_step, again.state.tokens_trained) == (5, 50)
    assert again.state.cursor == b"c"
    again.apply(local.ModelLoaded((0, 0, 0, 0), NONCE))
    message = join_message(
        again.state, "home", "f", event_parts.Moments(source="zero", age_steps=0)
    )
    assert (message.learner_step, message.tokens_trained, message.nonce) == (5, 50, NONCE)


def test_a_boundary_copies_what_is_open_and_what_is_ahead(learner):
    learner.open(1)
    learner.apply(local.StepTrained(10, 2.0, b"", 1.0))
    assert boundary_commands(learner.state, [2]) == (CopyFragments((0, 1)),)


def test_a_step_without_tokens_gives_nothing_to_copy(learner):
    learner.open(1)
    learner.apply(local.StepTrained(0, 2.0, b"", 1.0))
    assert boundary_commands(learner.state) == (CopyFragments(()),)


def test_adoptions_that_were_refused_are_not_reported_again(learner):
    learner.open(1), learner.finish_round(1)
    learner.step()
    learner.adopt(1)
    message = learner.offer(2)
    assert [adoption.fragment for adoption in message.adopted] == [0]
    learner.refuse(message, "adopted: no fragment 0")
    assert learner.state.adoptions == ()


def test_messages_of_other_incarnations_and_learners_change_nothing(learner):
    learner.step(0)
    learner.open(1)
    message = learner.answer()
    before = learner.state
    learner.refuse(message.model_copy(update={"incarnation": 1}), "not finite")
    learner.record(message.model_copy(update={"incarnation": 1}))
    learner.record(joined("b"))
    learner.record(abandoned(9))
    assert learner.state.in_flight == before.in_flight
    assert learner.state.fragments == before.fragments
    assert (learner.state.sent, learner.state.ended_by) == ((), 0)


def test_an_upload_that_is_given_up_leaves_the_round_to_a_newer_copy(learner):
    learner.open(1)
    learner.step(0)
    command = learner.start_upload()
    assert background_commands(learner.state) == ()
    learner.apply(local.DeltaUploadFailed(command.round, command.copy))
    assert background_commands(learner.state) == ()
    learner.step(0)
    assert len(background_commands(learner.state)) == 1
    learner.apply(local.DeltaUploaded(command.round, command.copy, DELTA, 1.0))
    assert learner.state.drafts == ()


def test_one_delta_of_a_fragment_is_made_at_a_time(learner):
    learner.open(1)
    learner.step(0)
    command = learner.start_upload()
    learner.finish_round(1)
    learner.open(5)
    learner.step(0)
    assert learner.pending_kinds() == [FetchVersion]
    learner.apply(local.DeltaUploaded(command.round, command.copy, DELTA, 1.0))
    assert learner.pending_kinds() == [FetchVersion, SubmitDelta]


def test_a_draft_that_holds_merged_work_is_dropped(learner):
    position = learner.record(learner.offer(1))
    learner.step(0)
    copy = learner.state.fragments[0].copy
    assert copy is not None
    learner.upload(1, copy)
    learner.finish_round(1, position)
    assert (learner.state.drafts, learner.state.sent) == ((), ())
    assert learner.state.fragments[0].merged_step == 1


def test_an_adoption_waits_for_the_offer_that_was_copied_before_it(learner):
    learner.open(1)
    learner.step(0, 1)
    command = learner.start_upload()
    learner.finish_round(1)
    learner.adopt(1)
    learner.open(2)
    message = learner.answer()
    assert (message.fragment, message.adopted) == (1, ())
    learner.record(message)
    learner.apply(local.DeltaUploaded(command.round, command.copy, DELTA, 1.0))
    late = next_message(learner.state)
    assert isinstance(late, events.DeltaOffered)
    assert (late.fragment, late.base_version, len(late.adopted)) == (0, 0, 1)


def test_superseded_offers_and_offers_left_out_are_no_longer_waited_for(learner):
    learner.open(1), learner.open(2)
    learner.step(0, 1)
    first = learner.record(learner.answer())
    second = learner.record(learner.answer())
    learner.close_window(1, superseded=(first,))
    learner.close_window(2, second)
    assert [sent.position for sent in learner.state.sent] == [second]
    learner.merge(2, left_out=(left_out(second, "blob missing"),))
    assert learner.state.sent == () and learner.state.refresh == ""


def test_a_failed_fetch_is_retried(learner):
    learner.open(1), learner.finish_round(1)
    learner.apply(local.FetchStarted(0, 1))
    assert background_commands(learner.state) == ()
    learner.apply(local.FetchFailed(0, 1))
    assert learner.pending_kinds() == [FetchVersion]


def test_a_checkpoint_is_due_only_after_a_merge_since_the_last_one():
    learner = LearnerDriver(training={"checkpoint_steps": 1}).join()

    def is_due():
        learner.step()
        return isinstance(boundary_commands(learner.state)[-1], StoreCheckpoint)

    assert not is_due()
    learner.open(1), learner.finish_round(1)
    assert is_due()
    learner.apply(local.CheckpointCaptured(2))
    learner.apply(
        local.CheckpointSaved(
            CheckpointRecord(learner.state.learner, 2, 1, manifest("c", codec="raw"))
        )
    )
    assert not is_due()
    message = learner.send(events.CheckpointStored)
    assert not is_due()
    learner.record(message)
    assert not is_due()
    learner.open(2), learner.finish_round(2)
    assert is_due()


def test_checkpoints_are_periodic_and_never_overlap():
    every_one = {"keep_checkpoints": 0}
    learner = LearnerDriver(training={"checkpoint_steps": 2}, retention=every_one).join()
    learner.step(), learner.step()
    assert boundary_commands(learner.state)[-1] == StoreCheckpoint(2)
    learner.apply(local.CheckpointCaptured(2))
    learner.step(), learner.step()
    assert boundary_commands(learner.state) == (CopyFragments(()),)
    learner.apply(local.CheckpointFailed())
    assert boundary_commands(learner.state)[-1] == StoreCheckpoint(4)
    learner.apply(local.CheckpointCaptured(4))
    learner.apply(
        local.CheckpointSaved(
            CheckpointRecord(learner.state.learner, 4, 0, manifest("c", codec="raw"))
        )
    )
    message = next_message(learner.state)
    assert isinstance(message, events.CheckpointStored) and (
        message.said,
        message.learner_step,
    ) == (1, 4)
    learner.apply(local.MessageSent(message))
    learner.record(message)
    assert learner.state.in_flight is None


def test_at_the_end_all_fragments_are_fetched_and_written_at_once(learner):
    learner.open(1), learner.finish_round(1)
    learner.step(0, 1, 2, 3)
    learner.close()
    assert learner.pending_kinds() == [FetchVersion] * 4
    assert boundary_commands(learner.state) == (CopyFragments(()),)
    learner.fetch()
    versions = ((0, 1), (1, 0), (2, 0), (3, 0))
    assert boundary_commands(learner.state) == (CopyFragments(()), ApplyVersions(versions, "close"))
    learner.apply(local.VersionsApplied(versions, "close"))
    assert boundary_commands(learner.state) == (Leave(),)
    learner.apply(local.LeaveRequested(Leaving("finished", digest("model"))))
    learner.apply(local.LeaveRequested(Leaving("failed")))
    message = next_message(learner.state)
    assert isinstance(message, events.LearnerLeft)
    assert (message.reason, message.digest) == ("finished", digest("model"))
    assert [(a.fragment, a.version) for a in message.adopted] == [(0, 1)]
    learner.apply(local.MessageSent(message))
    learner.record(message)
    assert learner.state.left and next_message(learner.state) is None


def test_to_heal_a_learner_offers_nothing_until_all_is_overwritten(learner):
    learner.open(1), learner.open(2)
    learner.step(0, 1)
    learner.refuse(learner.answer(), "not finite: loss nan")
    assert {type(command) for command in background_commands(learner.state)} == {FetchVersion}
    assert boundary_commands(learner.state, [3]) == (CopyFragments(()),)
    learner.fetch()
    (_, adopt) = boundary_commands(learner.state)
    assert isinstance(adopt, ApplyVersions) and (len(adopt.versions), adopt.refresh) == (4, "heal")
    learner.apply(local.VersionsApplied(adopt.versions, "heal"))
    assert learner.state.refresh == ""
    assert [(a.fragment, a.version) for a in learner.state.adoptions] == list(adopt.versions)
    assert background_commands(learner.state) == ()


def test_a_late_refusal_of_work_from_before_the_healing_does_not_heal_again(learner):
    message = learner.offer(1)
    learner.refuse(message, "not finite")
    learner.fetch()
    (_, adopt) = boundary_commands(learner.state)
    assert isinstance(adopt, ApplyVersions)
    learner.apply(local.VersionsApplied(adopt.versions, "heal"))
    learner.refuse(message, "not finite")
    assert learner.state.refresh == ""


def test_messages_of_ours_that_could_not_be_read_are_kept_as_a_complaint(learner):
    for sender in ("a", "b"):
        source = f"in.trial.home.{sender}.learner_joined"
        learner.record(events.MessageRefused(source=source, reason=f"of {sender}", count=1))
    assert learner.state.complaint == "of a"


def test_a_newer_incarnation_stops_all_commands_and_messages(learner):
    learner.open(1)
    learner.step(0)
    position = learner.record(joined("a", nonce=b"x" * 16))
    assert learner.state.ended_by == position
    assert background_commands(learner.state) == () and boundary_commands(learner.state) == ()
    assert next_message(learner.state) is None


def test_the_clock_is_that_of_the_newest_adopted_merge(learner):
    learner.open(1), learner.finish_round(1)
    learner.step(0)
    assert (learner.state.step, learner.state.clock, learner.state.closing) == (1, RUN_START, False)
    (fetch,) = background_commands(learner.state)
    assert isinstance(fetch, FetchVersion) and fetch.progress == MergeProgress(1, 77, 1)
    learner.fetch()
    learner.apply(local.VersionsApplied(((0, 1),), progress=fetch.progress))
    assert learner.state.clock == MergeProgress(1, 77, 1)
    learner.close()
    assert learner.state.closing
