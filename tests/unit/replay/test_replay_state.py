"""`replay state`: any state of a run, rebuilt to the bit from the tape."""

from __future__ import annotations

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

import replay
from decodiloco.config import ModelConfig
from decodiloco.store.formats.tensors import encode_tensors, read_tensors
from decodiloco.store.keys import global_key
from replay.errors import NotReached
from replay.state.rebuild import state_at
from streams.events import FragmentMerged, RunClosed
from tests.support.forged_tapes import records_of
from tests.support.sample_run import SampleRun


def merges(run: SampleRun) -> list[tuple[int, FragmentMerged]]:
    return [(each.position, each.event) for each in records_of(run, FragmentMerged)]


def test_every_state_before_a_merge_has_the_digest_that_the_syncer_recorded(run, tape):
    for position, merge in merges(run):
        assert state_at(tape, position - 1).digest == merge.state_digest.hex()


def test_the_state_at_a_step_holds_the_bytes_of_that_merge(run, tape):
    for position, merge in merges(run):
        state = state_at(tape, step=merge.step)

        assert (state.position, state.step) == (position, merge.step)
        assert state.versions[merge.fragment] == merge.version
        parameters, momentum = state.parameters(), state.momentum()
        key = global_key(run.name, merge.fragment, merge.version, merge.parameters)
        for name, array in read_tensors(run.store, key, merge.parameters).items():
            assert np.array_equal(parameters[name], array)
        own = {x.name: momentum[x.name] for x in run.opening.layout.tensors_of(merge.fragment)}
        assert encode_tensors(own, "fp32").manifest == merge.momentum


def test_the_last_state_is_the_model_that_the_run_closed_with(run, tape):
    (closed,) = [each.event for each in run.tape if isinstance(each.event, RunClosed)]
    state = replay.state_at(tape)

    assert state.position == len(run.tape)
    assert (state.step, state.tokens, state.versions) == (
        closed.step,
        closed.tokens,
        closed.versions,
    )
    assert state.model_digest() == closed.digest.hex()


def test_step_zero_is_the_opening_with_momentum_zero(run, tape):
    state = state_at(tape, step=0)

    assert (state.position, state.tokens, state.versions) == (1, 0, (0, 0, 0))
    assert list(state.momentum()) == [tensor.name for tensor in run.opening.layout.tensors]
    assert not any(array.any() for array in state.momentum().values())
    assert all(array.any() for array in state.parameters().values())


def test_a_fragments_version_is_the_state_right_after_its_merge(run, tape):
    position, merge = merges(run)[3]

    state = state_at(tape, fragment=merge.fragment, version=merge.version)

    assert state.position == position


def test_the_model_file_holds_every_tensor_under_its_name(run, tape, tmp_path):
    state = state_at(tape, step=3)
    state.save(tmp_path / "model.safetensors")

    arrays = load_file(tmp_path / "model.safetensors")

    assert {name: array.shape for name, array in arrays.items()} == {
        tensor.name: tensor.shape for tensor in run.opening.layout.tensors
    }
    assert all(np.array_equal(arrays[name], array) for name, array in state.parameters().items())
    assert [path.name for path in tmp_path.iterdir()] == ["model.safetensors"]


def test_iterating_a_tape_gives_its_envelopes(run, tape):
    assert list(replay.open_tape(tape)) == run.tape


@pytest.mark.parametrize(
    ("moment", "message"),
    [
        ({"position": 10_000}, "position 10000 is not on this tape"),
        ({"step": 99}, "merge 99 is not on this tape"),
        ({"fragment": 7, "version": 1}, "version 1 of fragment 7"),
        ({"fragment": 1}, "both --fragment and --version"),
        ({"position": 3, "step": 1}, "one of them"),
    ],
)
def test_an_invalid_or_absent_moment_is_refused(tape, moment, message):
    with pytest.raises(NotReached, match=message):
        state_at(tape, **moment)


def test_the_tensors_of_a_layout_load_into_the_built_in_model(tmp_path):
    import torch  # slow to import, and only this test needs it

    from decodiloco.fragments.trained_tensors import trained_tensors
    from decodiloco.training import gpt

    model = gpt.build_gpt(ModelConfig(layers=1, width=8, heads=1, context=8))
    path = tmp_path / "model.safetensors"
    arrays = {
        name: tensor.detach().numpy() for name, tensor in trained_tensors(model).tensors.items()
    }

    save_file({name: array + 1 for name, array in arrays.items()}, path)
    model.load_state_dict(
        {name: torch.from_numpy(array) for name, array in load_file(path).items()}
    )

    assert all(
        np.array_equal(tensor.detach().numpy(), load_file(path)[name])
        for name, tensor in trained_tensors(model).tensors.items()
    )
