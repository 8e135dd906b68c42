"""The arithmetic of error feedback, and residuals in the core and in checkpoints."""

import numpy as np
import pytest

from decodiloco.errors import BlobCorrupt
from decodiloco.learner.core import LearnerCore
from decodiloco.learner.jobs import FetchCheckpointJob
from decodiloco.learner.machine.residuals import (
    EncodedResidual,
    decode_residual,
    residuals_from_arrays,
    residuals_to_arrays,
)
from decodiloco.learner.tensors.anchors import Arrays
from decodiloco.learner.tensors.delta import encode_delta
from replay.retrain.merged_model import tensors_of
from streams.events import CheckpointStored, DeltaOffered
from tests.support.copies import copy_with_delta
from tests.support.merge_orders import numbers
from tests.support.stepped_run import SteppedRun, plain_run, small_model, train

SIZE = 5000
SHAPES = {"a": (SIZE,)}
CODECS = ("bf16", "int8", "int4", "q4", "q2")


def norm(array: np.ndarray) -> float:
    return float(np.linalg.norm(array.astype(np.float64)))


@pytest.mark.parametrize("codec", CODECS)
def test_with_feedback_the_total_error_stays_near_that_of_one_coding(codec):
    trained, coded, without_feedback = np.zeros((3, SIZE))
    residuals: list[EncodedResidual] = []
    once = 0.0
    for seed in range(30):
        delta: Arrays = {"a": numbers(SIZE, seed) + np.float32(0.02)}
        blob, residual = encode_delta(copy_with_delta(delta), codec, residuals)
        alone, _ = encode_delta(copy_with_delta(delta), codec, ())
        trained += delta["a"]
        coded += tensors_of(blob)["a"]
        without_feedback += tensors_of(alone)["a"]
        once = max(once, norm(tensors_of(alone)["a"] - delta["a"]))
        residuals = [residual]
    assert norm(trained - coded) < 1.5 * once
    assert norm(trained - without_feedback) > 3 * once, "without feedback errors pile up"


@pytest.mark.parametrize("codec", CODECS)
def test_a_residual_approximates_the_coding_error(codec):
    delta: Arrays = {"a": numbers(SIZE, 1)}
    blob, residual = encode_delta(copy_with_delta(delta), codec, ())
    lost = delta["a"] - tensors_of(blob)["a"]
    assert norm(decode_residual(residual["a"], codec, SIZE) - lost) < 0.12 * norm(lost)


def run_steps(steps: int, codec: str = "int4") -> tuple[SteppedRun, LearnerCore]:
    """One learner after so many steps, with one round per step."""
    model, codecs = small_model(), {"delta": codec, "feedback": True}
    run = SteppedRun(plain_run(training={"checkpoint_steps": 4}, codecs=codecs), model)
    core = run.join("a", model)
    for step in range(steps):
        run.open_round()
        train(model, core, step)
        run.exchange()
        run.merge()
        run.work(core)
    return run, core


def restored(run: SteppedRun, core: LearnerCore) -> dict[int, EncodedResidual]:
    """The residuals that a restarted learner finds in its own checkpoint."""
    stored = core.state.checkpoints["a"]
    return core.read_residuals(
        stored, FetchCheckpointJob(core.tensors, stored, True).run_on(run.store).value.extra
    )


@pytest.mark.parametrize("codec", CODECS)
def test_a_killed_learner_finds_the_residuals_of_its_checkpoint(codec):
    run, core = run_steps(8, codec)
    messages = run.events_of(CheckpointStored)
    assert messages[-1].residuals, "the checkpoint lists its residuals"

    restarted = run.load("a", core.tensors.model.module, core.optimizer)
    found = restored(run, restarted)
    still = {entry.position: entry for entry in core.state.residuals if entry.position in found}
    assert found and {entry.position for entry in restarted.state.residuals} >= still.keys()
    for position, residual in found.items():
        if position in still:
            (kept,) = core._residuals.get([still[position]])
            assert residual == kept


def test_a_checkpoint_with_a_missing_or_invalid_residual_is_corrupt():
    run, core = run_steps(8)
    restarted = run.load("a", core.tensors.model.module, core.optimizer)
    stored = restarted.state.checkpoints["a"]
    arrays = FetchCheckpointJob(core.tensors, stored, True).run_on(run.store).value.extra
    names = sorted(name for name in arrays if name.startswith("residual/"))
    wanted = [entry for entry in restarted.state.residuals if entry.position in stored.residuals]
    assert names and wanted
    target = next(name for name in names if int(name.split("/")[1]) == wanted[0].position)
    infinite = arrays[target].copy()
    infinite[:2] = (0xC0, 0x7F)
    strange = arrays[target].copy()
    strange[:2] = 0xFF
    for damaged in (None, arrays[target][:-1], infinite, strange):
        other = {name: array for name, array in arrays.items() if name != target}
        if damaged is not None:
            other[target] = damaged
        with pytest.raises(BlobCorrupt, match="without a sound residual/"):
            restarted.read_residuals(stored, other)


def test_residuals_come_back_from_a_checkpoint_as_they_were():
    run, core = run_steps(5)
    held = {entry.position: core._residuals.get([entry])[0] for entry in core.state.residuals}
    layout = run.opening.layout
    assert held
    assert (
        residuals_from_arrays(dict(residuals_to_arrays(held)), core.state.residuals, layout, "int4")
        == held
    )


def test_a_delta_holds_the_residual_of_the_one_before():
    run, _ = run_steps(6)
    offers = run.events_of(DeltaOffered)
    assert [bool(entry.residuals) for entry in offers] == [False, False, True, True, True, True]


def test_memory_holds_one_residual_a_fragment_when_all_is_merged():
    run, core = run_steps(20)
    assert len(core._residuals._residuals) <= 2 * run.opening.layout.fragments
