"""`decodiloco doctor --device`, as a real command."""

import json
import os
import platform
import subprocess
import sys
from pathlib import Path

import pytest

from decodiloco.config.times import DEVICE_CHECK_SECONDS_MAX
from decodiloco.operate.device_check import anonymous
from tests.support import forked

pytestmark = pytest.mark.long


SIMULATED = {"PYTHONPATH": str(Path(__file__).with_name("machine"))}


def doctor(*options, **environment):
    command = [sys.executable, "-m", "decodiloco", "doctor", "--device", "--json", *options]
    done = subprocess.run(command, capture_output=True, text=True, env=os.environ | environment)
    assert "Traceback" not in done.stderr, done.stderr
    return done.returncode, {check["name"]: check for check in json.loads(done.stdout)["checks"]}


@pytest.mark.parametrize(
    "visible",
    [
        pytest.param("0", marks=pytest.mark.advice("decodiloco doctor --device")),
        pytest.param("0,1", marks=pytest.mark.exhaustive),
    ],
)
def test_every_device_passes_alone_and_with_the_others(pytestconfig, visible):
    is_real = pytestconfig.getoption("--real-devices")

    code, checks = doctor(**{} if is_real else SIMULATED | {"CUDA_VISIBLE_DEVICES": visible})

    assert code == 0, checks
    count = len(visible.split(","))
    runs = ["a learner on each device", *(["DDP", "FSDP2"] if count > 1 else [])]
    for name in () if is_real else runs:
        assert f"{count} of {count} restarted; `verify` agrees" in checks[name]["told"]


@pytest.mark.exhaustive
@pytest.mark.timeout(3 * DEVICE_CHECK_SECONDS_MAX)  # what the command allows its three runs
def test_five_faults_of_a_machine_are_named(tmp_path):
    (folder := tmp_path / "a b").mkdir()
    planted = {
        "early_events": ("sim:1 copies", "other values than on the CPU"),
        "little_pinned": ("pinned memory", "cannot pin 0.11 GB for 2 learner"),
        "gpu_ids": ("a learner on each device", "learner b trains on learner a's GPU"),
        "lost_gather": ("DDP", "hold different values of layers"),
        "lost_checkpoint": ("FSDP2", "state after a restart is not one from before"),
    }

    code, checks = doctor(
        "--model=9e6", **SIMULATED, TMPDIR=str(folder), PLANTED_FAULTS=" ".join(planted)
    )

    failed = {name: check["told"] for name, check in checks.items() if not check["ok"]}
    assert code == 3 and [*failed] == [name for name, _ in planted.values()]
    for name, words in planted.values():
        assert words in failed[name]


def test_the_report_names_no_host_folder_or_key(monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "hf_abcdefgh")
    monkeypatch.setattr(platform, "node", lambda: "gpu-7.example")
    private = "gpu-7.example 192.0.2.1 2001:db8::1 other<4711> /data/me/x s3://b/k hf_abcdefgh"

    found = anonymous(f"NCCL 2.27.3 on cuda:0 at 3 GB/s:\n{private}")

    assert found == "NCCL 2.27.3 on cuda:0 at 3 GB/s:" + 7 * " ***"


def test_it_takes_no_run():
    done = forked.decodiloco("doctor", "--device", "run.toml")

    assert done.returncode == 2 and "takes no run" in done.stderr
