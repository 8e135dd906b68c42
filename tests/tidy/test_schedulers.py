"""deploy/slurm, systemd and skypilot: valid commands, and restarts after preemption."""

import configparser
import os
import re
import shlex
import subprocess
from typing import Any

import pytest
import yaml

from tests.tidy.programs import parse_command, run_wrapper, write_stub
from tests.tidy.repository import ROOT, text_of

SBATCH = "deploy/slurm/learners.sbatch"
UNITS = sorted(path.name for path in (ROOT / "deploy" / "systemd").glob("*.service"))
SKYPILOT = "deploy/skypilot/learner.yaml"


def parsed(line: str) -> Any:
    """Parse a shell line that calls decodiloco, with 7 for every variable."""
    arguments = shlex.split(line.split("decodiloco ", 1)[1])
    plain = [re.sub(r"\$\{?\w+\}?|%i", "7", argument) for argument in arguments]
    return parse_command("decodiloco", *plain)


def test_slurm_runs_a_valid_command():
    text = text_of(SBATCH).replace("\\\n", " ")
    (line,) = re.findall(r"srun (.*) & early", text)
    context = parsed(line)
    assert context.info_name == "learner"
    assert context.params["id_"] == "learner-7"
    assert context.params["settings"] == ["here.threads=7"]
    subprocess.run(["bash", "-n", str(ROOT / SBATCH)], check=True)


@pytest.mark.parametrize(("code", "requeues"), [(0, False), (2, False), (3, True), (None, True)])
def test_slurm_requeues_after_a_failure_or_sigterm(tmp_path, code, requeues):
    write_stub(tmp_path / "srun", code)
    write_stub(tmp_path / "scontrol", 0)
    command, stop = ["bash", ROOT / SBATCH, "run.toml"], os.kill if code is None else None
    _, lines = run_wrapper(command, tmp_path, stop, SLURM_ARRAY_TASK_ID="3", SLURM_JOB_ID="71")
    assert lines[1:] == (["requeue 71"] if requeues else [])


@pytest.mark.parametrize("unit", UNITS)
def test_a_unit_runs_a_valid_command(unit):
    settings = configparser.ConfigParser(interpolation=None, strict=False)
    settings.optionxform = str  # type: ignore[assignment, method-assign]
    settings.read(ROOT / "deploy" / "systemd" / unit)
    service = settings["Service"]
    context = parsed(service["ExecStart"].replace("/opt/decodiloco/bin/", ""))
    assert context.info_name in unit and context.params["id_"] == "7"
    assert str(context.params["config"]) == "/etc/decodiloco/run.toml"
    assert service["RestartPreventExitStatus"] == "2"
    assert int(service["TimeoutStopSec"]) >= 30


def test_there_is_a_unit_for_learners_for_mergers_and_for_syncers():
    assert [f"decodiloco-{role}@.service" for role in ("learner", "merger", "syncer")] == UNITS


def test_skypilot_runs_a_valid_command():
    task = yaml.safe_load(text_of(SKYPILOT))
    lines = task["run"].replace("\\\n", " ").splitlines()
    (line,) = [line for line in lines if "bin/decodiloco" in line]
    context = parsed(line.split("bin/", 1)[1])
    assert context.info_name == "learner"
    assert context.params["settings"] == ["here.device=cuda", "here.threads=8"]
    assert "LEARNER" in task["envs"] and '"$LEARNER"' in line
    assert task["workdir"] == "." and task["resources"]["use_spot"] is True
    assert 143 in task["resources"]["job_recovery"]["recover_on_exit_codes"]


@pytest.mark.parametrize(("code", "expected"), [(0, 0), (3, 3), (None, 143)])
def test_a_preempted_skypilot_task_does_not_count_as_complete(tmp_path, code, expected):
    write_stub(tmp_path / "decodiloco" / "bin" / "decodiloco", code)
    command = ["bash", "-c", yaml.safe_load(text_of(SKYPILOT))["run"]]
    stop = os.killpg if code is None else None  # a shutdown signals every process
    assert run_wrapper(command, tmp_path, stop, HOME=str(tmp_path), LEARNER="a")[0] == expected
