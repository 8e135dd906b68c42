"""Which residuals a delta includes, and what happens to them after merges and restarts."""

import pytest

from decodiloco.learner.machine import local_events as local
from decodiloco.learner.machine.residuals import at_positions, in_use, to_store
from decodiloco.learner.machine.state import CheckpointRecord, Leaving, Residual, SubmitDelta
from streams import event_parts, events
from streams.value import replace
from tests.support.builders import joined, left_out, manifest
from tests.unit.learner.learner_driver import LearnerDriver

CODECS = {"delta": "int4"}


@pytest.fixture
def learner():
    return LearnerDriver(codecs=CODECS).join()


def merged_once(learner: LearnerDriver, round_: int) -> int:
    """A round of fragment 0 that merges this learner's offer; the offer's position."""
    position = learner.record(learner.offer(round_))
    learner.finish_round(round_, position)
    learner.adopt(learner.state.fragments[0].newest)
    return position


def held(learner: LearnerDriver) -> list[int]:
    return [residual.position for residual in learner.state.residuals]


def test_the_residual_of_a_merged_offer_is_in_the_next_delta_of_its_fragment_once(learner):
    first = merged_once(learner, 1)
    assert held(learner) == [first]

    message = learner.offer(5)
    second = learner.record(message)
    assert message.residuals == (first,)
    learner.close_window(5, second)
    assert held(learner) == [first], "it is kept until the merge"
    learner.merge(5, second)
    assert held(learner) == [second]


def test_a_delta_of_another_fragment_includes_no_residual(learner):
    merged_once(learner, 1)
    assert learner.offer(2).residuals == ()


@pytest.mark.parametrize("end", ["refused", "left out", "superseded", "abandoned"])
def test_an_offer_that_is_not_merged_leaves_all_as_it_was(learner, end):
    first = merged_once(learner, 1)
    learner.open(5)
    learner.step(0)
    if end == "refused":
        learner.refuse(learner.answer(), "too old")
    else:
        position = learner.record(learner.answer())
        if end == "superseded":
            learner.close_window(5, superseded=(position,))
            learner.merge(5)
        elif end == "left out":
            learner.close_window(5, position)
            learner.merge(5, left_out=(left_out(position, "corrupt"),))
        else:
            learner.close_window(5, position)
            out = left_out(position, "missing")
            learner.record(events.MergeAbandoned(round=5, left_out=(out,)))
    assert held(learner) == [first]
    if end in ("superseded", "left out"):
        learner.adopt(2)
        learner.open(9)
    learner.step(0)
    assert learner.answer().residuals == (first,), (
        "the work is offered again, and the residual with it"
    )


def test_offers_of_disjoint_steps_share_no_residual(learner):
    first = merged_once(learner, 1)
    late = learner.offer(5)
    waiting = learner.record(late)  # too late for round 5, so merged in the next
    learner.finish_round(5)
    learner.adopt(2)
    later = learner.offer(9)
    assert (late.residuals, later.residuals) == ((first,), ())
    learner.finish_round(9, waiting)
    later_position = learner.record(later)
    assert held(learner) == [waiting]
    learner.adopt(3)
    third = learner.offer(13)
    learner.record(third)
    assert third.residuals == (waiting,), "what is merged already is free"
    learner.finish_round(13, later_position)
    assert held(learner) == [waiting, later_position]


def test_offers_that_hold_the_same_steps_hold_the_same_residuals(learner):
    first = merged_once(learner, 1)
    learner.record(learner.offer(5))
    learner.finish_round(5)
    learner.open(9)  # nothing is adopted: the next delta begins where the last one did
    learner.step(0)
    assert learner.answer().residuals == (first,)


def test_residuals_are_added_in_the_order_of_their_positions_however_they_came(learner):
    learner.state = replace(learner.state, residuals=(Residual(9, 0, 4), Residual(7, 0, 3)))
    assert [each.position for each in at_positions(learner.state, (7, 9, 11))] == [7, 9]
    assert learner.offer(1).residuals == (7, 9)


def test_without_feedback_there_are_no_residuals():
    learner = LearnerDriver(codecs={"delta": "int4", "feedback": False}).join()
    merged_once(learner, 1)
    assert learner.state.residuals == ()
    assert learner.offer(5).residuals == ()


def store_checkpoint(learner: LearnerDriver) -> events.CheckpointStored:
    """A checkpoint of this moment, on the tape."""
    step, kept = learner.state.learner_step, to_store(learner.state)
    learner.apply(local.CheckpointCaptured(step))
    at = tuple(residual.position for residual in kept)
    learner.apply(
        local.CheckpointSaved(
            CheckpointRecord(learner.state.learner, step, 0, manifest("c", codec="raw"), at)
        )
    )
    message = learner.send(events.CheckpointStored)
    learner.record(message)
    return message


def restart(previous: LearnerDriver, *restored: int) -> LearnerDriver:
    """The next incarnation: reads the tape, restores these residuals, and joins."""
    learner = LearnerDriver(codecs=CODECS)
    for event in previous.events:
        learner.record(event)
    learner.apply(local.ModelLoaded((1, 0, 0, 0), b"m" * 16))
    if restored:
        learner.apply(local.ResidualsRestored(restored))
    learner.record(joined("a", nonce=b"m" * 16, learner_step=10, tokens_trained=100))
    return learner


def test_a_restart_keeps_the_residuals_of_the_checkpoint(learner):
    first = merged_once(learner, 1)
    assert store_checkpoint(learner).residuals == (first,)
    learner = restart(learner, first)
    assert learner.state.checkpoints["a"].residuals == (first,)
    assert held(learner) == [first]


def test_a_restart_without_a_checkpoint_drops_the_residuals(learner):
    merged_once(learner, 1)
    assert held(restart(learner)) == []


@pytest.fixture
def restarted(learner):
    """A new incarnation, its restored residual, and the old one's offer that includes it."""
    first = merged_once(learner, 1)
    store_checkpoint(learner)
    waiting = learner.record(learner.offer(5))
    return restart(learner, first), first, waiting


def test_a_pending_offer_of_the_previous_incarnation_reserves_its_residuals(restarted):
    learner, _, waiting = restarted
    learner.step(0)
    command = learner.pending(SubmitDelta)[0]
    assert command.copy.residuals == ()

    learner.finish_round(5, waiting)
    assert held(learner) == [], "the offer's own residual was lost in the restart"


def test_a_residual_is_free_once_the_offer_of_the_previous_incarnation_is_superseded(restarted):
    learner, first, waiting = restarted
    learner.close_window(5, superseded=(waiting,))
    learner.merge(5)
    learner.adopt(2)
    assert learner.offer(9).residuals == (first,)


def test_tensors_are_kept_for_residuals_and_pending_offers(learner):
    merged_once(learner, 1)
    assert [sorted(steps) for steps in in_use(learner.state)] == [[1], [], [], []]
    learner.record(learner.offer(5))
    assert [sorted(steps) for steps in in_use(learner.state)] == [[1, 2], [], [], []]
    learner.apply(local.LeaveRequested(Leaving("asked")))
    assert [sorted(steps) for steps in in_use(learner.state)] == [[1, 2], [], [], []]


def test_an_offer_includes_a_bounded_number_of_residuals(learner):
    several = tuple(range(3, 3 + 2 * event_parts.RESIDUALS_MAX))
    found = tuple(Residual(position, 0, position) for position in several)
    learner.state = replace(learner.state, residuals=found)
    assert learner.offer(1).residuals == several[: event_parts.RESIDUALS_MAX]


@pytest.mark.parametrize(
    ("behind", "others", "is_kept"), [(1, (900,), True), (2, (900,), False), (2, (), True)]
)
def test_an_offer_that_hardly_counts_for_its_age_leaves_no_residual(
    learner, behind, others, is_kept
):
    merged_once(learner, 1)
    late, last_round = learner.record(learner.offer(5)), 5 + 4 * behind
    for round_ in range(5, last_round, 4):
        learner.finish_round(round_)
        learner.open(round_ + 4)

    learner.close_window(last_round, late, *others)
    learner.merge(last_round, late, *others, weighting="staleness")

    assert held(learner) == ([late] if is_kept else [])
