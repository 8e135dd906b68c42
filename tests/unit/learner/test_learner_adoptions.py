"""Adoptions are reported in order, in bounded number, and no later than offers based on them."""

from decodiloco.learner.machine import local_events as local
from decodiloco.learner.machine.outbox import ADOPTIONS_MAX
from decodiloco.learner.machine.state import SubmitDelta
from streams import event_parts, events
from streams.value import replace
from tests.support.builders import abandoned, left_out
from tests.unit.learner.learner_driver import DELTA, LearnerDriver


def adopt(learner: LearnerDriver, version: int) -> None:
    learner.apply(local.FetchStarted(0, version))
    learner.apply(local.FetchCompleted(0, version, 0.5))
    learner.step(0)
    learner.apply(local.VersionsApplied(((0, version),)))
    learner.step(0)


def test_a_learner_that_is_always_refused_still_reports_its_base(learner):
    for version in range(1, 2 * ADOPTIONS_MAX + 3):
        adopt(learner, version)
        learner.open(4 * version + 1)
        message = learner.answer()
        reported = [each.version for each in message.adopted]
        assert reported[-1] == message.base_version == version
        assert reported == list(range(reported[0], version + 1)), "and all before, in order"
        if version <= ADOPTIONS_MAX:
            assert reported[0] == 1
        learner.refuse(message, "too old")
    assert len(learner.state.adoptions) <= ADOPTIONS_MAX


def test_the_base_of_a_waiting_copy_is_still_reported(learner):
    adopt(learner, 1)
    learner.open(5)
    first = learner.answer()
    learner.step(0)
    learner.apply(local.VersionsApplied(((0, 2),)))
    learner.refuse(first, "too old")
    assert [each.version for each in learner.state.adoptions] == [1, 2]


def test_an_adoption_waits_for_a_message_whose_cursor_has_reached_its_step(learner):
    learner.open(1), learner.open(2)
    learner.step(0)
    first = learner.answer()
    learner.step(1)
    learner.step()
    learner.apply(local.FetchStarted(2, 1))
    learner.apply(local.FetchCompleted(2, 1, 0.5))
    learner.apply(local.VersionsApplied(((2, 1),)))
    learner.record(first)
    learner.apply(local.StepTrained(10, 2.0, b"far", 1.0))
    early = event_parts.Adoption(
        fragment=2, version=1, learner_step=3, tokens_trained=30, fetch_seconds=0.5
    )
    assert learner.state.adoptions == (early,)
    learner.apply(local.FragmentsCopied((1,)))
    (command,) = learner.pending(SubmitDelta)
    old = replace(command.copy, learner_step=2, tokens_trained=20, cursor=b"c")
    for copy in (old, command.copy):
        learner.state = replace(learner.state, in_flight=None)
        learner.upload(2, copy)
        message = learner.send(events.DeltaOffered)
        if copy == old:
            assert (message.cursor, message.adopted, message.held) == (b"c", (), (early,))
        else:
            assert (message.cursor, message.adopted, message.held) == (b"far", (early,), ())


def test_under_carry_an_offer_that_overlaps_a_closed_window_is_dropped():
    learner = LearnerDriver(adoption={"carry": True}).join()
    late = learner.offer(1)
    learner.close_window(1)
    position = learner.record(late)
    learner.merge(1)
    learner.step()
    learner.adopt(1)
    learner.step(0)
    learner.open(5)
    (command,) = learner.pending(SubmitDelta)
    assert command.copy.base.learner_step == 0, "it holds the late offer's steps, too"
    learner.apply(local.DeltaUploadStarted(command.round, command.copy))
    learner.close_window(5, position)
    learner.apply(local.DeltaUploaded(command.round, command.copy, DELTA, 0.5))
    assert (learner.state.making, learner.state.drafts) == ((), ())
    learner.record(abandoned(5, left_out=(left_out(position),)))
    learner.step(0)
    (again,) = learner.pending(SubmitDelta)
    assert (again.round, again.copy.inner_steps) == (5, learner.state.learner_step)
