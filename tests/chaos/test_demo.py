"""Short runs of `decodiloco demo`, with real processes, a real server and real kills."""

from __future__ import annotations

import json
from datetime import datetime
from pathlib import Path

import psutil
import pytest

from replay import open_tape
from streams.events import RoundOpened
from tests.chaos.cluster import (
    DEMO_SECONDS_MAX,
    demo,
    demo_arguments,
    supervised_pids,
)
from tests.support.forked import ForkedProcess, json_output, replay
from tests.support.process_cluster import until

KILLED = ("--steps", "80", "--kill", "learner@4", "--kill", "syncer@40")
CALM = ("--steps", "30", "--kill", "none")
FRAGMENTS = 6

pytestmark = pytest.mark.long


def merges_at_end(steps: int) -> range:
    """Closing finishes the open rounds and then merges every fragment once more."""
    return range(steps + FRAGMENTS, steps + 2 * FRAGMENTS)


def first_log_time(folder: Path, role: str) -> float:
    """When a process wrote the first line of its log, in seconds since 1970."""
    line = json.loads((folder / "logs" / f"{role}.log").read_text().splitlines()[0])
    return datetime.fromisoformat(line["timestamp"]).timestamp()


def first_round(folder: Path) -> float:
    """When the first round was opened."""
    return next(
        envelope.time_seconds
        for envelope in open_tape(folder)
        if isinstance(envelope.event, RoundOpened)
    )


@pytest.mark.advice("decodiloco demo ...")
def test_a_demo_outlives_a_killed_learner_and_a_killed_syncer(tmp_path):
    folder = tmp_path / "demo"
    summary = json_output(demo(folder, *KILLED))
    assert summary["merges"] in merges_at_end(80)
    assert (summary["kills"], summary["learners"]) == (2, 2)
    assert summary["digests_equal"] is True
    assert summary["lives"] == {"a": 1, "b": 2}
    assert [kill["step"] for kill in summary["struck"]] == [4, 40]
    assert summary["takeover_seconds"] is not None  # `tests.chaos.failover` bounds the time
    assert all(n > 0 for outage in summary["outages"] for n in outage["learners_stepped"].values())
    assert summary["loss_last"] < summary["loss_first"]
    assert first_log_time(folder, "syncer-2") > first_round(folder)  # the standby starts later
    assert replay("verify", folder).returncode == 0
    again = demo(folder, *KILLED)
    assert json_output(again) == summary and "is already finished" in again.stderr
    # It repeats all steps of the demo: every delta, bit for bit, across both kills.
    assert replay("retrain", folder, timeout=DEMO_SECONDS_MAX).returncode == 0

    assert json_output(demo(folder, *KILLED)) == summary
    done = demo(folder, "--steps", 50)
    assert (done.returncode, done.stdout) == (2, "")
    assert "run.end.merges: 80 in the folder, 50 requested" in done.stderr


@pytest.mark.exhaustive
async def test_a_demo_that_is_stopped_leaves_nothing_running_and_is_continued(tmp_path):
    folder = tmp_path / "demo"
    out, err = tmp_path / "out", tmp_path / "err"
    first = ForkedProcess("decodiloco.cli", *demo_arguments(folder), *CALM, stdout=out, stderr=err)
    try:
        await until(lambda: "validation loss" in err.read_text(), "training has started", 200)
        running = supervised_pids(folder).values()
    finally:
        first.terminate()
    assert (first.wait(120), out.read_text()) == (130, "")
    assert "run the same command to continue" in err.read_text()
    assert not [pid for pid in running if psutil.pid_exists(pid)]

    done = demo(folder, *CALM)
    summary = json_output(done)
    assert "continuing run" in done.stderr
    assert summary["merges"] in merges_at_end(30)
    assert (summary["kills"], summary["digests_equal"]) == (0, True)
