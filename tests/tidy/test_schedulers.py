"""deploy/slurm, systemd and skypilot: valid commands, and restarts after preemption."""

import configparser
import os
import re
import shlex
import signal
import subprocess
import sys
from typing import Any

import pytest
import yaml

from tests.tidy.programs import (
    parse_command,
    parse_torchrun,
    run_wrapper,
    write_script,
    write_stub,
    write_torchrun,
)
from tests.tidy.repository import ROOT, text_of

SBATCH = "deploy/slurm/learners.sbatch"
UNITS = sorted(path.name for path in (ROOT / "deploy" / "systemd").rglob("*.service"))
SKYPILOT = "deploy/skypilot/learner.yaml"

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="they run Linux's bash and cp")


def parsed(line: str) -> Any:
    """Parse a shell line that calls decodiloco, with 7 for every variable."""
    arguments = shlex.split(line.split("decodiloco ", 1)[1])
    plain = [re.sub(r"\$\{?\w+\}?|%i", "7", argument) for argument in arguments]
    return parse_command("decodiloco", *plain)


def write_decodiloco(path, code):
    """A stub whose `status` exits with the variable STATUS."""
    write_stub(path, code)
    write_script(path, f'[ "$1" != status ] || exit "$STATUS"\n{path.read_text()}')


def run_sbatch(stubs, code=0, stop=None, torchrun_code=0, command="", **variables):
    """The lines that task 3 of array 70 prints: the command's arguments, and a requeue."""
    write_decodiloco(stubs / "decodiloco", code)
    write_stub(stubs / "scontrol", 0)
    write_torchrun(stubs, torchrun_code)
    write_script(stubs / "srun", '[ "$1" = --cpus-per-task=8 ] && shift 3 && exec "$@"')
    forward = f'[ "$*" = "--signal=TERM 70_3" ] && kill "$(cat {stubs}/decodiloco.pid)"'
    write_script(stubs / "scancel", forward)
    job = {
        "ARRAY_TASK_MIN": 0,
        "ARRAY_JOB_ID": 70,
        "ARRAY_TASK_ID": 3,
        "JOB_ID": 70,
        "JOB_NUM_NODES": 1,
        "CPUS_PER_TASK": 8,
    }
    variables = {f"SLURM_{name}": str(value) for name, value in job.items()} | variables
    return run_wrapper(
        ["bash", ROOT / SBATCH, "run.toml", *command.split()], stubs, stop, **variables
    )[1]


def test_slurm_runs_a_valid_command(tmp_path):
    (line,) = run_sbatch(tmp_path)
    context = parse_command("decodiloco", *line.split())
    assert context.info_name == "learner"
    threads, disk = context.params["settings"]
    assert (context.params["id_"], threads) == ("learner-3", "here.threads=8")
    assert re.fullmatch(r"here\.disk=/.*/disk", disk)


@pytest.mark.parametrize(
    ("nodes", "gpus", "threads"), [("1", "4", 2), ("2", "1", 8), ("2", "16", 1)]
)
def test_slurm_runs_several_gpus_or_nodes_under_torchrun(tmp_path, nodes, gpus, threads):
    (line,) = run_sbatch(tmp_path, SLURM_JOB_NUM_NODES=nodes, SLURM_GPUS_ON_NODE=gpus)
    options, params = parse_torchrun(line)
    assert (options.nnodes, options.nproc_per_node) == (nodes, gpus)
    assert (params["id_"], params["settings"][0]) == ("learner-3", f"here.threads={threads}")


@pytest.mark.parametrize(
    ("code", "seconds", "requeues"),
    [(0, 900, False), (1, 0, False), (1, 900, True), (2, 900, False), (3, 0, True), (137, 0, True)],
)
def test_slurm_requeues_after_a_failure_that_may_pass(tmp_path, code, seconds, requeues):
    lines = run_sbatch(tmp_path, code, SECONDS=str(seconds))
    assert lines[1:] == (["requeue 70_3"] if requeues else [])


@pytest.mark.parametrize("doctor_code", [0, 1, 3])
def test_slurm_requeues_ranks_that_started_during_an_outage(tmp_path, doctor_code):
    _, doctor, *rest = run_sbatch(tmp_path, doctor_code, torchrun_code=1, SLURM_GPUS_ON_NODE="2")
    assert parse_command("decodiloco", *doctor.split()).info_name == "doctor"
    assert rest == (["requeue 70_3"] if doctor_code == 3 else [])


def test_slurm_requeues_at_the_time_limit_but_not_after_scancel(tmp_path):
    warned = run_sbatch(tmp_path, None, lambda pid, _: os.kill(pid, signal.SIGUSR1))
    cancelled = run_sbatch(tmp_path, None, os.killpg)
    assert (warned[1:], cancelled[1:]) == (["requeue 70_3"], [])


@pytest.mark.parametrize(
    ("code", "status", "requeues"),
    [(0, 3, False), (2, 3, False), (3, 0, False), (1, 0, False), (3, 3, True), (137, 0, True)],
)
def test_slurm_requeues_a_script_only_if_it_is_not_the_cause(tmp_path, code, status, requeues):
    variables = {"STATUS": str(status), "SECONDS": "900"}

    line, *rest = run_sbatch(tmp_path, code, command="-- python train.py", **variables)

    assert parse_command("decodiloco", *line.split()).meta["command"] == ["python", "train.py"]
    assert rest == (["requeue 70_3"] if requeues else [])


@pytest.mark.parametrize(("nodes", "start"), [(1, "learner .* -- torchrun "), (2, "")])
def test_a_scripts_torchrun_gets_the_shape_of_its_job(tmp_path, nodes, start):
    shape = {"SLURM_JOB_NUM_NODES": str(nodes), "SLURM_GPUS_ON_NODE": "8"}
    (slurm,) = run_sbatch(tmp_path, command="-- torchrun train.py", **shape)
    (home := tmp_path / "home").mkdir()
    _, (sky,) = run_skypilot(home, nodes=nodes, gpus=8, command="torchrun train.py")

    for line in (slurm, sky):
        assert re.fullmatch(f"{start}--nnodes {nodes} --nproc-per-node 8 .* train.py", line)


def service_of(unit):
    settings = configparser.ConfigParser(interpolation=None, strict=False)
    settings.optionxform = str  # type: ignore[assignment, method-assign]
    settings.read_string(text_of(f"deploy/systemd/{unit}").replace("\\\n", " "))
    return settings["Service"]


@pytest.mark.parametrize(
    ("command", "code", "status", "expected"),
    [("python t.py", 3, 0, 2), ("python t.py", 3, 3, 3), ("python t.py", 0, 0, 0), ("", 3, 0, 3)],
)
def test_systemd_gives_up_on_a_failing_script_only(tmp_path, command, code, status, expected):
    write_decodiloco(tmp_path / "decodiloco", code)
    start = service_of("decodiloco-learner@.service")["ExecStart"]
    start = start.replace(" $COMMAND", f" {command}").replace("$$", "$")
    words = shlex.split(start.replace("/opt/decodiloco/bin", str(tmp_path)))

    exit_code, (line,) = run_wrapper(words, tmp_path, None, COMMAND=command, STATUS=str(status))

    assert (exit_code, line.partition(" -- ")[2]) == (expected, command)


@pytest.mark.parametrize("unit", UNITS)
def test_a_unit_runs_a_valid_command(unit):
    service = service_of(unit)
    context = parsed(service["ExecStart"].replace("/opt/decodiloco/bin/", ""))
    assert context.info_name in unit and context.params["id_"] == "7"
    assert str(context.params["run"]) == "/etc/decodiloco/run.toml"
    assert service["RestartPreventExitStatus"] == "1 2"
    assert int(service["TimeoutStopSec"]) >= 30


def test_the_learners_unit_prepares_what_a_gpu_needs_after_a_reboot():
    lines = text_of("deploy/systemd/decodiloco-learner@.service").splitlines()

    assert {
        "ExecStartPre=-+/usr/bin/nvidia-modprobe -u -c0",  # optional, and privileged
        "CacheDirectory=decodiloco",
        "Environment=HOME=/var/cache/decodiloco",
        "Environment=TORCH_DISABLE_NATIVE_JIT=1",
    } <= {*lines}


def test_there_is_a_unit_for_learners_for_mergers_and_for_syncers():
    assert [f"decodiloco-{role}@.service" for role in ("learner", "merger", "syncer")] == UNITS


def run_skypilot(home, code=0, stop=None, nodes=1, gpus=1, command=""):
    """Exit code and output of the task's last node."""
    write_stub(home / "decodiloco" / "bin" / "decodiloco", code)
    write_torchrun(home / "decodiloco" / "bin")
    task = yaml.safe_load(text_of(SKYPILOT))
    hosts = "\n".join(f"host-{index}" for index in range(nodes))
    node = {
        "NUM_NODES": nodes,
        "NUM_GPUS_PER_NODE": gpus,
        "NODE_RANK": nodes - 1,
        "NODE_IPS": hosts,
    }
    variables = {f"SKYPILOT_{name}": str(value) for name, value in node.items()} | task["envs"]
    if command:
        for folder in ("project", "output"):
            (home / folder).mkdir(exist_ok=True)
        variables |= {"COMMAND": command, "PROJECT": f"{home}/project", "OUTPUT": f"{home}/output"}
    return run_wrapper(["bash", "-c", task["run"]], home, stop, HOME=str(home), **variables)


@pytest.mark.parametrize(("nodes", "is_host"), [(1, 1), (2, 0)])
def test_skypilot_runs_several_gpus_under_torchrun(tmp_path, nodes, is_host):
    _, (line,) = run_skypilot(tmp_path, nodes=nodes, gpus=8)
    options, params = parse_torchrun(line)
    assert (options.nnodes, options.nproc_per_node, params["id_"]) == (str(nodes), "8", "a")
    assert (options.rdzv_endpoint, options.rdzv_conf) == ("host-0:29400", f"is_host={is_host}")
    assert options.local_addr == f"host-{nodes - 1}"


def test_skypilot_runs_a_valid_command(tmp_path):
    task = yaml.safe_load(text_of(SKYPILOT))
    _, (line,) = run_skypilot(tmp_path)
    context = parse_command("decodiloco", *line.split())
    assert (context.info_name, context.params["id_"]) == ("learner", "a")
    assert context.params["settings"] == ["here.device=cuda", "here.threads=8"]
    (python,) = re.findall(r'requires-python = ">=([0-9.]+)', text_of("pyproject.toml"))
    assert f"--python {python} " in task["setup"]
    assert task["workdir"] == "." and task["resources"]["use_spot"] is True
    assert 143 in task["resources"]["job_recovery"]["recover_on_exit_codes"]


@pytest.mark.parametrize(("code", "expected"), [(0, 0), (3, 3), (None, 143)])
def test_a_preempted_skypilot_task_does_not_count_as_complete(tmp_path, code, expected):
    stop = os.killpg if code is None else None  # a shutdown signals every process
    assert run_skypilot(tmp_path, code, stop)[0] == expected


@pytest.mark.parametrize("has_bucket", [True, False])
def test_skypilot_keeps_what_a_script_saves_or_refuses_to_start(tmp_path, has_bucket):
    saves = "mkdir out && touch -d tomorrow out/model"
    write_script(tmp_path / "project/train.py", saves)
    runs = 'while [ "$1" != -- ]; do shift; done; shift; "$@"'
    write_script(tmp_path / "decodiloco/bin/decodiloco", runs)
    output = tmp_path / "output"
    if has_bucket:
        output.mkdir()
    task = yaml.safe_load(text_of(SKYPILOT))
    variables = {**os.environ, **task["envs"], "HOME": str(tmp_path), "SKYPILOT_NUM_NODES": "1"}
    variables |= {"COMMAND": "./train.py", "PROJECT": "project", "OUTPUT": str(output)}

    done = subprocess.run(["bash", "-c", task["run"]], cwd=tmp_path, env=variables)

    kept = [str(path.relative_to(output)) for path in output.rglob("*") if path.is_file()]
    assert (done.returncode, kept) == ((0, ["a/out/model"]) if has_bucket else (2, []))
