"""Retraining recomputes checkpoints that were only on a learner's disk."""

import pytest

from decodiloco.learner.machine import checkpoints
from replay.errors import Differs
from replay.retrain.report import report_lines
from streams.events import CheckpointStored, CheckpointWritten, LearnerJoined
from tests.support.builders import manifest
from tests.support.trained_run import TrainedRun, sample_trained_run, small_run
from tests.unit.retrain.test_retrain import changed, retrain, with_fields

TRAINING = {"shards": 3, "batch_sequences": 2}


def assert_identical(result):
    assert result.first_difference is None
    assert not (result.checkpoints_on_disks or result.replaced_by_stored)


def killed_after_a_checkpoint(**settings):
    """The checkpoint of step 4 follows an adoption at step 3 that no offer reports."""
    run = TrainedRun(small_run(training=TRAINING, **settings))
    run.begin("a")
    run.go(1)
    for _ in range(2):
        run.learners["a"].step(run.run)
        run.exchange()
    run.begin("a")
    run.go(3)
    return run


@pytest.mark.parametrize("carry", [False, True])
def test_deltas_after_a_restart_from_the_disk_are_recomputed_without_it(carry):
    run = killed_after_a_checkpoint(adoption={"carry": carry})

    assert run.events_of(CheckpointWritten)[0].held and not run.events_of(CheckpointStored)
    assert run.events_of(LearnerJoined)[1].moments.place == "disk"
    assert_identical(retrain(run))
    without = changed(run.tape, CheckpointWritten, with_fields(held=()))
    assert retrain(run, without).first_difference is not None


def test_an_uploaded_checkpoint_is_recomputed_or_read_for_its_borrower(monkeypatch):
    monkeypatch.setattr(checkpoints, "DELTA_BYTES_PER_CHECKPOINT_BYTE", 0)
    run = sample_trained_run(training=TRAINING)

    places = [each.moments.place for each in run.events_of(LearnerJoined)]
    assert places == [None, None, "disk", "store"]
    assert_identical(retrain(run))
    assert_identical(retrain(run, learners=["c"]))


def test_a_checkpoint_of_another_digest_is_reported_and_a_false_position_refused():
    run = killed_after_a_checkpoint()
    result = retrain(run, changed(run.tape, CheckpointWritten, with_fields(manifest=manifest("x"))))
    assert any("only on learners' disks" in line for line in report_lines(result))

    moments = run.events_of(LearnerJoined)[1].moments.model_copy(update={"position": 1})
    with pytest.raises(Differs, match="which is no such checkpoint"):
        retrain(run, changed(run.tape, LearnerJoined, with_fields(moments=moments), 1))
