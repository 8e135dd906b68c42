"""deploy/slurm/learners.sbatch under a real SLURM of one node. `make slurm-test` runs it."""

import json
import os
import re
import sys
from pathlib import Path

import pytest

from streams.nats.server import find_binary
from tests.containers.cluster import ENDLESS, SMALL
from tests.schedulers.namespaces import Node, isolated_node, require, until
from tests.tidy.repository import ROOT

PROGRAMS = ("munged", "mungekey", "slurmctld", "slurmd", "sbatch")
ADVICE = "On Debian: apt-get install iproute2 munge slurmctld slurmd slurm-client"
RUN = f"""
[run]
name = "slurm"
fragments = 4
inner_steps = 48
learners_min = 2
end.merges = {ENDLESS}
{SMALL}
[here]
nats = "nats://127.0.0.1:4222"
"""


@pytest.fixture
def node(tmp_path):
    """A node with an open run and its syncer."""
    require(PROGRAMS, ADVICE)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    variables = {"SLURM_CONF": str(tmp_path / "slurm.conf"), "PATH": path, "PYTHONPATH": str(ROOT)}
    (tmp_path / "run.toml").write_text(f'{RUN}store = "file://{tmp_path}/store"\n')
    with isolated_node("slurm_node.sh", tmp_path, variables) as node:
        node.start("nats", find_binary(), "-js", "--addr=127.0.0.1", "--store_dir=nats")
        node.run("decodiloco", "open", "run.toml")
        node.start("syncer", "decodiloco", "syncer", "run.toml", "--id", "syncer")
        until("the node is idle", lambda: "idle" in node.run("sinfo", check=False))
        yield node


def task(node: Node, name: str) -> dict[str, str]:
    words = node.run("scontrol", "--oneliner", "show", "job", name).split()
    return dict(word.split("=", 1) for word in words if "=" in word)


def joins(node: Node, index: int) -> list[int]:
    """The learner's step at each time that it joined."""
    log = (node.folder / f"learner-{index}.log").read_text()
    return [int(step) for step in re.findall(r"joined.*learner_step\W+(\d+)", log)]


def merges(node: Node) -> int:
    return json.loads(node.run("decodiloco", "status", "--json").splitlines()[-1])["step"]


@pytest.mark.long
@pytest.mark.timeout(1800)  # only against a run without end: the waits follow progress
def test_tasks_come_back_after_their_time_limit_and_after_a_kill(node):
    script = str(ROOT / "deploy/slurm/learners.sbatch")
    job = node.run("sbatch", "--parsable", "--array=0-1", "-c1", "--mem=2G", script, "run.toml")
    tasks = [f"{job.strip()}_{index}" for index in range(2)]
    until("twelve merges are made", lambda: merges(node), lambda count: count >= 12)

    node.run("scancel", "--batch", "--signal=USR1", tasks[0])
    # The process ids are those of the node's namespace, where `kill` runs too.
    listed = node.run("scontrol", "listpids", f"{task(node, tasks[1])['JobId']}.0").splitlines()
    (learner,) = [line.split()[0] for line in listed[1:] if line.split()[3] == "0"]
    node.run("sh", "-c", f"kill -KILL {learner}")
    for index, name in enumerate(tasks):
        until(f"task {index} has joined again", lambda index=index: joins(node, index)[1:])
        assert joins(node, index)[1] > 0, "it continues from its checkpoint"
        assert task(node, name)["Restarts"] == "1"
    before = merges(node)
    until("eight more merges are made", lambda: merges(node), lambda count: count >= before + 8)
    node.run("decodiloco", "close", "run.toml")
    until("the queue is empty", lambda: node.run("squeue", "--noheader", "-o%T"), lambda x: not x)

    ends = [task(node, name) for name in tasks]
    assert [(end["JobState"], end["Restarts"]) for end in ends] == [("COMPLETED", "1")] * 2
    verify = node.run("replay", "verify", "run.toml", "--invariants", "--json")
    report = json.loads(verify.splitlines()[-1])
    assert report["ok"] and report["merges_checked"] == report["merges"] >= before + 8
    print(f"{report['events']} events, {report['merges']} merges, all verified")
