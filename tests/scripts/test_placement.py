"""The GPUs and ports that the launcher gives, and other tools that would override them."""

import os
import runpy
import shlex
import socket
import subprocess
import sys

import pytest
import torch

from decodiloco.config import HereConfig
from decodiloco.launch import command_checks, placement
from tests.support.forked import decodiloco
from tests.tidy.repository import ROOT


@pytest.mark.parametrize(
    ("kind", "variable"),
    [
        ("cuda", "CUDA_VISIBLE_DEVICES"),
        ("cuda", "HIP_VISIBLE_DEVICES"),
        ("xpu", "ZE_AFFINITY_MASK"),
    ],
)
def test_gpus_are_divided_by_the_variable_that_their_backend_reads(monkeypatch, kind, variable):
    monkeypatch.setenv(variable, "6, GPU-ab")
    monkeypatch.setattr(getattr(torch, kind), "is_available", lambda: True)
    monkeypatch.setattr(getattr(torch, kind), "device_count", lambda: 2)

    given = placement.script_variables(HereConfig(store="memory://s", device=kind), 2, print)

    assert [each.get(variable) for each in given] == ["6", "GPU-ab"]


@pytest.mark.parametrize(
    ("shares", "gpus", "warnings"),
    [("01", "xy", 0), ("00", "xx", 0), ("01", "xx", 1), (("", ""), "xy", 2)],
)
def test_only_a_gpu_that_was_not_given_is_named(shares, gpus, warnings):
    notes = []
    watch = placement.GpuWatch(notes.append)

    for learner, share, gpu in 2 * [*zip("ab", shares, gpus, strict=True)]:
        watch.check(learner, {"CUDA_VISIBLE_DEVICES": share}, ["joined", f"gpu:{gpu}"])

    assert len(notes) == warnings


@pytest.mark.long
def test_a_fixed_port_is_refused_for_several_learners(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    command = sys.executable, "-m", "torch.distributed.run", "--master_port", "29501"

    done = decodiloco("up", "--learners", 2, "--", *command)

    assert done.returncode == 2 and "cannot share `--master_port 29501`" in done.stderr


@pytest.mark.parametrize(
    "command",
    [
        "torchrun --standalone --master-port 1234 train.py",
        "torchrun train.py --master-port 1234",
        "torchrun -m train --master-port 1234",
        "python train.py --master-port 1234",
    ],
)
def test_a_port_that_torchrun_does_not_take_is_allowed(command):
    assert command_checks.check_port(shlex.split(command), 2) is None


@pytest.mark.long
@pytest.mark.exhaustive
def test_a_port_that_the_script_fixes_is_named(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    script = (
        f"import runpy, socket; held = socket.create_server(('127.0.0.1', {port})); "
        "runpy.run_module('tests.scripts.tiny', run_name='__main__')"
    )

    up = sys.executable, "-m", "decodiloco", "up", "--learners=2", "--no-page", "--"
    command = [*up, sys.executable, "-c", script, "loop"]
    monkeypatch.setenv("PYTHONPATH", str(ROOT))

    done = subprocess.run(command, capture_output=True, text=True, timeout=300)

    assert "learner b found a port taken; set no port" in done.stdout, done.stdout


@pytest.mark.parametrize("name", ["scripts/train_dpo", "scripts/train_grpo", "lora_trl"])
@pytest.mark.parametrize(("rank", "left"), [({}, "2"), ({"LOCAL_RANK": "1"}, "2,3")])
def test_an_example_of_trl_takes_one_gpu_before_torch_loads(
    monkeypatch, tmp_path, name, rank, left
):
    monkeypatch.setattr(os, "environ", os.environ | {"CUDA_VISIBLE_DEVICES": "2,3", **rank})

    (head := tmp_path / "head.py").write_text(
        (ROOT / f"examples/{name}.py").read_text().partition("import torch")[0]
    )
    runpy.run_path(str(head))

    assert os.environ["CUDA_VISIBLE_DEVICES"] == left
