"""Retraining on tapes that were tampered with, or that lack a killed learner's last adoptions."""

from __future__ import annotations

import pytest

from replay.errors import Differs
from replay.retrain.report import report_lines, verdict
from streams.errors import UsageError
from streams.events import (
    CheckpointStored,
    DeltaOffered,
    FragmentMerged,
    LearnerJoined,
    RunClosed,
)
from tests.support.tape_queries import select_records
from tests.support.trained_run import TrainedRun, small_run
from tests.unit.retrain.test_retrain import changed, retrain, with_fields


@pytest.mark.parametrize("name", ["parameters", "momentum", "report"])
def test_a_changed_merge_result_is_detected(run, name):
    merges = select_records(run.tape, FragmentMerged)
    change = with_fields(**{name: getattr(merges[0].event, name)})

    result = retrain(run, changed(run.tape, FragmentMerged, change, len(merges) - 1))

    assert not result.ok and result.first_failure.position == merges[-1].position


def test_a_changed_final_model_is_detected(run):
    result = retrain(run, changed(run.tape, RunClosed, with_fields(digest=b"e" * 32)))

    assert not result.ok and result.first_failure.position == len(run.tape)


def test_a_changed_cursor_is_detected_at_its_offer(run):
    result = retrain(run, changed(run.tape, DeltaOffered, with_fields(cursor=b""), 3))

    assert result.deltas.identical == result.deltas.compared and not result.ok
    assert result.first_failure.position == select_records(run.tape, DeltaOffered)[3].position
    assert "data cursor" in result.first_failure.description


def test_a_merge_of_what_was_never_offered_is_a_difference(run):
    """The last merge, whose residuals no later delta includes."""
    with pytest.raises(Differs, match="includes the unknown delta 3"):
        retrain(run, changed(run.tape, FragmentMerged, with_fields(contributions=(3,)), -1))


@pytest.fixture(scope="module")
def killed() -> TrainedRun:
    """A learner adopts, stores a checkpoint, is killed before its next offer, and comes back."""
    run = TrainedRun(small_run(retention={"keep_checkpoints": 0}))  # stored without a merge too
    run.begin("a")
    run.begin("b")
    run.go(4)
    for _ in range(4):
        run.learners["b"].step(run.run)
        run.exchange()
    run.begin("b")
    run.go(3)
    return run


def test_a_checkpoint_after_an_unreported_adoption_may_differ(killed):
    joins = select_records(killed.tape, LearnerJoined)

    result = retrain(killed)

    first, second = result.incarnations[joins[1].position], result.incarnations[joins[2].position]
    assert (first.unexplained, first.checkpoints.differing, second.unexplained) == (1, 1, 0)
    assert result.ok and result.deltas.identical == result.deltas.compared > 10
    assert result.replaced_by_stored == 1 and second.checkpoints.identical > 0
    assert verdict(result).startswith("PROVED: all")
    assert "the tape does not say" in "\n".join(report_lines(result))


def test_any_other_differing_checkpoint_is_a_failure(killed):
    stored = select_records(killed.tape, CheckpointStored)
    change = with_fields(manifest=stored[-1].event.manifest)

    result = retrain(killed, changed(killed.tape, CheckpointStored, change, 0))

    assert not result.ok and result.first_failure.position == stored[0].position


def test_a_cursor_of_another_trainer_is_refused(run):
    with pytest.raises(UsageError, match="did not train as the built-in trainer does"):
        retrain(run, changed(run.tape, LearnerJoined, with_fields(cursor=b"\xff\xff"), 2))


def test_a_learner_cannot_mark_the_tape_as_synthetic(run):
    tape = changed(run.tape, LearnerJoined, with_fields(fingerprint="synthetic"))

    result = retrain(run, tape)

    assert not result.synthetic
    assert result.deltas.compared == result.deltas.identical > 0
    assert verdict(result).startswith("NOT A PROOF: this machine is not the one")
