"""`replay export` and `replay state -o`: files, shards, dtypes and folders."""

import json
import tracemalloc

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import load_file
from torch import nn

from decodiloco.config import ModelConfig
from decodiloco.training.export.transformers_model import portable_config
from decodiloco.training.gpt import build_gpt
from replay import state_at
from replay.export.folder import STAGING, staged_folder
from tests.support.exported_runs import opened_tape
from tests.support.forged_tapes import flip_byte

MODEL = {"layers": 1, "width": 16, "heads": 2, "context": 8}


@pytest.fixture
def out(tmp_path):
    return tmp_path / "new" / "model"


@pytest.fixture
def export(replay, tmp_path, out):
    tape = opened_tape(tmp_path, build_gpt(ModelConfig(**MODEL)), model=MODEL)
    return lambda *options: replay("export", tape, "-o", out, "--json", *options)


@pytest.mark.parametrize("dtype", ["float32", "bfloat16", "float16"])
def test_shards_hold_each_tensor_once_rounded_as_by_torch(export, out, tmp_path, dtype):
    export("-o", tmp_path / "whole")
    whole = load_file(tmp_path / "whole/model.safetensors")

    done = export("--dtype", dtype, "--max-shard-size", "3KB").json()

    shards = {path.name: load_file(path) for path in out.glob("*.safetensors")}
    index = json.loads((out / "model.safetensors.index.json").read_text())
    assert sorted(name for shard in shards.values() for name in shard) == sorted(whole)
    for name, tensor in whole.items():
        assert shards[index["weight_map"][name]][name].equal(tensor.to(getattr(torch, dtype)))
    sizes = [[each.nbytes for each in shard.values()] for shard in shards.values()]
    assert all(len(each) == 1 or sum(each) <= 3000 for each in sizes)
    assert sum(map(sum, sizes)) == index["metadata"]["total_size"] == done["bytes"]
    assert done["files"] == sorted(path.name for path in out.iterdir())
    assert json.loads((out / "config.json").read_text())["dtype"] == dtype


def test_weights_that_overflow_float16_are_refused(replay, tmp_path, out):
    gpt = build_gpt(ModelConfig(**MODEL))
    gpt.norm.weight.data[0] = 1e5

    done = replay("export", opened_tape(tmp_path, gpt, model=MODEL), "-o", out, "--dtype=float16")

    assert done.returncode == 2 and "transformer.ln_f.weight" in done.stderr
    assert not out.exists()


def test_a_folder_with_files_is_left_alone(export, out):
    export()
    before = {path: path.read_bytes() for path in out.iterdir()}

    done = export("--dtype", "float16")

    assert done.returncode == 2 and "is not empty" in done.stderr
    assert {path: path.read_bytes() for path in out.iterdir()} == before


def test_the_files_of_a_killed_export_are_deleted(export, out):
    (out / STAGING).mkdir(parents=True)
    (out / STAGING / "model-00001-of-00009.safetensors").touch()

    assert export().json()["files"] == sorted(path.name for path in out.iterdir())


def test_a_running_export_is_not_disturbed(export, out):
    with staged_folder(out) as staging:
        done = export()

        assert done.returncode == 3 and "another export" in done.stderr
        assert staging.is_dir()


def test_a_corrupt_blob_leaves_no_folder(export, out, tmp_path):
    flip_byte(max((tmp_path / "store").rglob("*"), key=lambda path: path.stat().st_size))

    assert export().returncode == 1
    assert not out.exists()


@pytest.mark.parametrize("option", ["--max-shard-size=0", "--max-shard-size=big", "--step=9"])
def test_a_wrong_option_is_refused_in_one_line(export, out, option):
    done = export(option)

    assert (done.returncode, done.stderr.count("\n"), out.exists()) == (2, 1, False)


def test_a_run_of_an_unknown_model_asks_for_its_name(replay, tape, out):
    done = replay("export", tape, "-o", out)

    assert done.returncode == 2 and "--like" in done.stderr


def test_a_state_file_has_the_format_and_every_tied_name(replay, tmp_path, out):
    model = nn.Sequential(nn.Embedding(4, 2), nn.Linear(2, 4))
    model[1].weight = model[0].weight
    model.scale = nn.Parameter(torch.tensor(2.0))

    replay("state", opened_tape(tmp_path, model), "-o", out)

    torch.testing.assert_close(load_file(out), model.state_dict(), rtol=0, atol=0)
    with safe_open(out, "pt") as file:
        origin = '{"run": "trial", "position": 1, "step": 0}'
        assert file.metadata() == {"format": "pt", "decodiloco": origin}


def test_memory_does_not_grow_with_the_model(tmp_path, out):
    model = nn.ParameterList(torch.zeros(2**16) for _ in range(24))
    state = state_at(opened_tape(tmp_path, model, fragments=24))

    tracemalloc.start()
    try:
        state.save(out)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak_bytes < out.stat().st_size / 4


def test_rotary_settings_also_get_the_keys_of_transformers_4():
    scaling = {"rope_type": "linear", "factor": 2.0}
    config = {"rope_parameters": {"rope_theta": 50.0, **scaling}}

    portable = portable_config({"text_config": config}, pytest.fail)

    assert portable == {"text_config": {**config, "rope_theta": 50.0, "rope_scaling": scaling}}
