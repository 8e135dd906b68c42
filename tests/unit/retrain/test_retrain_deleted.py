"""Retraining a run whose old checkpoints were deleted."""

from dataclasses import replace

import pytest

from decodiloco.retention.checkpoints import checkpoint_keys
from replay.errors import BeyondHorizon
from replay.retrain.retraining import retrain_tape
from streams.events import CheckpointStored
from tests.support.trained_run import CORPUS, TrainedRun, small_run


def test_a_deleted_checkpoint_is_needed_only_if_it_cannot_be_recomputed():
    """The last checkpoint before the kill follows an adoption that is not on the tape."""
    run = TrainedRun(small_run(retention={"keep_checkpoints": 0}))
    run.begin("a")
    run.begin("b")
    run.go(4)
    for _ in range(4):
        run.learners["b"].step(run.run)
        run.exchange()
    *earlier, last = checkpoint_keys("trial", run.events_of(CheckpointStored))
    run.begin("b")
    run.go(6)
    opening = replace(run.opening, run=small_run(retention={"keep_checkpoints": 2}))

    for key in earlier:
        run.store.delete(key)
    assert retrain_tape(run.tape, opening, run.store, CORPUS).ok

    run.store.delete(last)
    with pytest.raises(BeyondHorizon, match="checkpoint of b at its step 12, which was deleted"):
        retrain_tape(run.tape, opening, run.store, CORPUS)
