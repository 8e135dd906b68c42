"""A script that hangs is named with its stack and restarted; one that only pauses is left alone."""

import asyncio
import os
import re
import signal
from pathlib import Path

import pytest

from streams.events import LearnerJoined, LearnerLeft
from tests.chaos.cluster import supervised_pids
from tests.scripts.supervised import SCRIPT, Up, events_of
from tests.support.cases import sampled
from tests.support.forked import decodiloco, json_output
from tests.support.served_page import next_update, served

pytestmark = pytest.mark.long

SHORT = *SCRIPT, "--epochs", 2


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("place", "ranks", "frame"),
    sampled(
        [
            ("loader", 1, "in _try_get_data"),
            ("step", 1, "in hang_once"),
            ("collective", 2, "in backward"),
        ],
        ("collective", 2, "in backward"),
    ),
)
def test_a_hang_is_named_and_restarted_and_the_run_finishes(place, ranks, frame):
    script = *SHORT, "--hang", place, "--ranks", ranks
    up = Up(script, learners=1, settings=["here.hang_seconds=4"])

    up.finish()

    assert "may hang: no progress for" in up.output and frame in up.output
    assert "learner a hung; restarting" in up.output
    log = re.findall(r"the script of learner a hung; see (\S+)", up.output)[0]
    assert frame in Path(log).read_text()
    assert events_of(LearnerLeft)[-1].reason == "finished"


async def dashboard_problems():
    async with served("run") as (client, _, _), client.get("/updates") as response:
        while True:
            if problems := (await next_update(response, "live"))["moment"]["problems"]:
                return problems


def test_status_and_the_dashboard_show_a_hang_and_the_runs_end_limits_the_wait():
    # a trains on until it is hurried. By then b is so far behind that the run ends without it.
    script = *SCRIPT, "--epochs", 40, "--hang", "step", "--hanging", "b", "--workers", 0
    settings = "times.orphan_seconds_max=12", "times.lost_seconds=4", "here.hang_seconds=100"
    with Up(script, settings=settings).running() as up:
        up.wait_for(lambda: "[b] decodiloco warning: the script may hang" in up.output)

        report = json_output(decodiloco("status", "run", "--json"))
        shown = asyncio.run(asyncio.wait_for(dashboard_problems(), 60))
        Path("hurry").touch()

        assert up.process.wait(120) == 0, up.output
    assert report["learners"][1]["state"] == "hung"
    for [problem] in (report["problems"], shown):
        assert "learner b has made no progress" in problem["text"]
        assert "in hang_once, from with_workers.py" in problem["text"]
    assert "learner b hung; restarting" in up.output
    assert "raise here.hang_seconds and times.orphan_seconds_max" in up.output
    assert up.notes.count("b cleans up") == 1


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("place", "words"),
    [("gil", ["blocked all its Python threads", "in hang_once"]), ("start", ["not called `join`"])],
)
def test_the_launcher_notices_the_hangs_that_a_script_cannot(place, words):
    up = Up((*SHORT, "--hang", place, "--hanging", "b"), settings=["here.hang_seconds=2"])

    up.finish()

    assert [each for each in [*words, "learner b hung; restarting"] if each not in up.output] == []


@pytest.mark.exhaustive
def test_a_validation_of_a_hundred_steps_and_a_paused_process_are_left_alone():
    script = *SCRIPT, "--epochs", 3, "--validation-seconds", 3.0, "--workers", 0
    with Up(script, learners=1, settings=["here.hang_seconds=8"]).running() as up:
        up.wait_until_all("trains")
        os.kill(pid := supervised_pids(Path("run"))["learner-a"], signal.SIGSTOP)
        up.wait_for(lambda: "was silent for" in up.output)  # after 10 s
        os.kill(pid, signal.SIGCONT)

        assert up.process.wait(120) == 0, up.output
    assert "hang" not in up.output and len(events_of(LearnerJoined)) == 1
