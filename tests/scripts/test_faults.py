"""`up --faults`: a run that was struck from outside is repeated from its tape."""

import os
import signal
import sys
from pathlib import Path

import pytest

from decodiloco.config import load_config
from replay import open_tape
from replay.state.faults import faults_of
from streams.events import (
    DeltaOffered,
    FragmentMerged,
    LearnerJoined,
    LearnerLost,
    RunClosed,
    SyncerTookOver,
)
from tests.chaos.cluster import processes_of, supervised_pids, watch
from tests.support.forked import ForkedProcess, decodiloco, json_output, replay
from tests.support.process_cluster import until

pytestmark = pytest.mark.long

SCRIPT = "--", sys.executable, "-m", "tests.scripts.repeatable", "loop"
PACED = *SCRIPT, "--epochs", 12, "--row-seconds", 0.016
OPTIONS = "--learners", 3, "--no-page", "--json"
STRIKES = ("kill", "b"), ("pause", "c"), ("kill", "syncer"), ("leave", "a"), ("kill", "c")
STRIKES += ("leave", "b"), ("kill", "syncer")
SIGNALS = {"kill": signal.SIGKILL, "leave": signal.SIGTERM, "pause": signal.SIGSTOP}


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


async def strike(folder):
    """Yields each fault as it happens, including the returns."""
    await until((folder / "run.tape").exists, "the run was created")
    async with watch(load_config(folder / "run.toml")) as run:
        last = await run.wait_for(FragmentMerged, step=4)
        for kind, target in STRIKES:
            if target != "syncer":
                # A tape places this fault at the learner's last message, which must follow the
                # fault before. Three merges of waiting deltas can pass without one.
                await run.wait_for(DeltaOffered, last.position, learner=target)
            for _ in range(3):
                last = await run.wait_for(FragmentMerged, last.position)
            pid = supervised_pids(folder)["syncer-1" if target == "syncer" else f"learner-{target}"]
            os.kill(pid, SIGNALS[kind])
            yield kind, target
            if target == "syncer":
                last = await run.wait_for(SyncerTookOver, last.position)
            elif kind == "pause":
                last = await run.wait_for(LearnerLost, last.position, learner=target)
                os.kill(pid, signal.SIGCONT)
                yield "resume", target
            else:
                last = await run.wait_for(LearnerJoined, last.position, learner=target)
                yield "join", target


@pytest.mark.anyio
async def test_twelve_faults_of_four_kinds_are_repeated_in_order_and_in_place(tmp_path):
    words = "up", "--dir", "first", *OPTIONS, *PACED
    first = ForkedProcess("decodiloco.cli", *words, stdout=tmp_path / "first.log")
    try:
        struck = [each async for each in strike(tmp_path / "first")]
        assert first.wait(400) == 0
    finally:
        first.terminate()

    done = decodiloco("up", "--dir", "again", "--faults", "first", *OPTIONS, *PACED, timeout=400)

    summary = json_output(done)
    recorded, repeated = (faults_of(each, print).faults for each in ("first", "again"))
    for faults in (recorded, repeated):
        assert [(each.kind, each.target) for each in faults] == struck
    [cycles] = (max(x.event.versions) for x in open_tape("first") if isinstance(x.event, RunClosed))
    offsets = [cycles * (y.fraction - x.fraction) for x, y in zip(recorded, repeated, strict=True)]
    print("offsets in cycles:", [round(each, 2) for each in offsets])
    assert max(map(abs, offsets)) <= 1
    assert summary["lives"] == {"a": 2, "b": 3, "c": 2} and len(summary["outages"]) == 2
    assert (summary["missed_faults"], summary["digests_equal"]) == (0, True)
    assert 0.5 < summary["goodput"] < 0.97
    assert summary["lost_steps"] > 0 and summary["longest_merge_gap_seconds"] > 1
    assert not processes_of(tmp_path / "again")


@pytest.mark.advice("decodiloco up --faults --learners --", "replay goodput --tape ...")
def test_a_single_learner_returns_from_the_failures_of_a_synthetic_tape():
    rate = "--learners", 1, "--chips", 1, "--set", "failures.mtbi_years=0.00005"
    lives = json_output(replay("goodput", *rate, "--tape", "made", "--json"))["lives"]
    options = "--learners", 1, "--faults", "made", "--no-page", "--json"

    done = decodiloco("up", *options, *SCRIPT, "--row-seconds", 0.001, timeout=300)

    assert json_output(done)["lives"] == {"a": lives} and lives > 2


@pytest.mark.exhaustive
def test_a_script_gets_spot_learners_and_kills():
    Path("spot.csv").write_text("seconds,learners\n0,1\n9999,1\n")
    options = "--learners", 2, "--spot", "spot.csv", "--kill", "b@8", "--no-page", "--json"

    summary = json_output(decodiloco("up", *options, *PACED, timeout=400))

    assert summary["faults"] == {"join": 1, "kill": 1}
    assert summary["lives"] == {"a": 1, "b": 2, "spot-1": 1}
    assert summary["digests_equal"]


def test_a_tape_that_does_not_fit_is_refused_before_anything_starts():
    json_output(replay("goodput", "--learners", 2, "--tape", "made", "--json"))
    damaged = bytearray(Path("made/run.tape").read_bytes())
    damaged[len(damaged) // 2] ^= 1
    Path("damaged.tape").write_bytes(damaged)

    too_many = decodiloco("up", "--faults", "made", *SCRIPT)
    broken = decodiloco("up", "--learners", 2, "--faults", "damaged.tape", *SCRIPT)

    assert too_many.returncode == 2 and "has 2 learners" in too_many.stderr
    assert broken.returncode == 1 and "position" in broken.stderr
    assert not Path("runs").exists()
    assert {each.kind for each in faults_of("made", print).faults} == {"pause", "resume"}
