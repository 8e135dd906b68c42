"""A learner on a device makes the blobs that it makes on the CPU, and its steps never wait."""

import warnings
from itertools import product

import pytest
import torch

from decodiloco.learner.ranks import sharding
from tests.devices import scenario
from tests.devices.processes import sim_log
from tests.devices.scenario import SETTINGS, play
from tests.support.cases import sampled

pytestmark = pytest.mark.long

CPU = torch.device("cpu")
CASES = sampled(
    product(SETTINGS, (torch.float32, torch.bfloat16)),
    ("overwrite", torch.float32),
    ("alpha", torch.bfloat16),
    ("carry", torch.float32),
    ("patches", torch.bfloat16),
)


def play_here_and_on_cpu(device, *arguments):
    return play(device, *arguments), play(CPU, *arguments[:3])


@pytest.mark.parametrize(("name", "dtype"), CASES, ids=str)
def test_one_device_gives_the_bits_of_the_cpu_without_a_stall(on_devices, tmp_path, name, dtype):
    found, expected = on_devices(play_here_and_on_cpu, name, dtype, tmp_path)

    assert found == expected
    assert not found.stalls
    assert found.pinnings <= 12  # only when more copies are held than ever before
    assert found.seen["healings"] == found.seen["moments from own"] == 1
    assert found.seen["checkpoints"] >= 6 and found.seen["merges"] >= 40


@pytest.mark.parametrize(
    ("kind", "name", "dtype"),
    sampled(
        [
            ("ddp", "carry", torch.float32),
            ("ddp", "patches", torch.float32),
            ("ddp", "overwrite", torch.bfloat16),
            ("fsdp", "patches", torch.bfloat16),
            ("fsdp", "alpha", torch.float32),
        ],
        ("ddp", "patches", torch.float32),
        ("fsdp", "patches", torch.bfloat16),
    ),
    ids=str,
)
def test_two_ranks_give_the_bits_of_one_cpu(on_devices, tmp_path, kind, name, dtype):
    scale = 47 if name == "patches" else 1  # replicas divide tensors, and ranks keep residuals
    found, _ = on_devices(play, name, dtype, tmp_path, kind, scale, ranks=2)

    assert found == play(CPU, name, dtype, tmp_path, scale=scale)
    # Replicas are compared at the 1st and the 16th copy of an incarnation.
    assert {key.partition(":")[0].rpartition(".")[2] for key in found.stalls} <= {"sample_of"}
    assert found.stalls.total() <= (4 if kind == "ddp" else 0)


def play_divided(device, *arguments):
    sharding.SHARD_ELEMENTS_MIN = 8
    return play(device, *arguments)


@pytest.mark.parametrize(
    ("kind", "ranks"),
    sampled(
        [("ddp", 3), ("ddp", 4), ("hsdp", 4), ("two meshes", 4)],
        ("ddp", 3),
        ("hsdp", 4),
        ("two meshes", 4),
    ),
)
def test_replicas_with_uneven_shares_give_the_bits_of_one_cpu(on_devices, tmp_path, kind, ranks):
    found, *_ = on_devices(play_divided, "patches", torch.float32, tmp_path, kind, ranks=ranks)

    assert found == play(CPU, "patches", torch.float32, tmp_path)


def play_with_lack(device, lack, *arguments):
    log, step = sim_log(), scenario._Script._step

    def no_stream(*_):
        raise RuntimeError("sim: out of resources")

    def step_without_room(script, core):
        if core.state.learner_step >= 9:  # with copies under way
            log.device_bytes_max = torch.sim.memory_allocated() + lack
        step(script, core)
        log.device_bytes_max = float("inf")

    if lack == "pinned":
        log.pinned_bytes_max = 0
    elif lack == "streams":
        torch.sim.Stream = no_stream
    else:
        scenario._Script._step = step_without_room
    with warnings.catch_warnings(record=True, action="always") as caught:
        return play(device, *arguments), [str(each.message) for each in caught]


@pytest.mark.parametrize(
    ("lack", "words", "name", "dtype"),
    [
        ("pinned", "pinned host memory", "patches", torch.bfloat16),
        ("streams", "further streams", "alpha", torch.float32),
        (0, "room on the device", "overwrite", torch.float32),
        (1100, "room on the device", "carry", torch.bfloat16),
    ],
    ids=str,
)
def test_a_lack_costs_one_warning_and_no_bit(on_sim, tmp_path, lack, words, name, dtype):
    found, warned = on_sim(play_with_lack, lack, name, dtype, tmp_path)

    assert found == play(CPU, name, dtype, tmp_path)
    assert [words in each for each in warned] == [True, True]  # one for each incarnation
