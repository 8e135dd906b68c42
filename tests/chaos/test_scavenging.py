"""Spot learners as real processes: the time that they save, and how they leave."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from decodiloco.config import load_config
from streams.events import LearnerJoined, LearnerLeft
from tests.chaos.cluster import (
    up,
    watch,
)
from tests.chaos.scavenging.__main__ import WITHIN
from tests.chaos.scavenging.trial import TrialOptions, scavenge
from tests.support.forked import SupervisedFork
from tests.support.process_cluster import until

LIMIT_SECONDS = 240.0
NOTICE_SECONDS = 30.0
FULL_TRIAL = TrialOptions(base=2, budget_seconds=400.0, nights=2, pace_seconds=1.0)
SHORT_TRIAL = TrialOptions(base=2, budget_seconds=70.0, nights=2, pace_seconds=0.5)
STEPPING_MIN = 0.97  # below this, the machine was too busy for a measurement

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


async def test_spot_learners_shorten_a_run_and_leave_within_their_notice(
    tmp_path, full_size, monkeypatch
):
    monkeypatch.setattr(asyncio, "create_subprocess_exec", SupervisedFork.start)
    trial = FULL_TRIAL if full_size else SHORT_TRIAL
    alone, more = await asyncio.gather(
        scavenge(tmp_path / "alone", trial, 0), scavenge(tmp_path / "more", trial, 2, verify=True)
    )

    assert more.ideal == 0.75  # twice the learners for half of the work
    assert more.seconds < alone.seconds
    if full_size:  # the exact ratio needs a long run on a quiet machine
        assert min(alone.stepping_share, more.stepping_share) > STEPPING_MIN
        assert more.seconds / alone.seconds == pytest.approx(0.75, rel=WITHIN)
    assert 2 <= more.preempted <= len(more.left_seconds)
    assert max(more.left_seconds) < NOTICE_SECONDS


async def test_up_starts_and_preempts_learners_according_to_a_trace(tmp_path):
    trace = tmp_path / "trace.csv"
    trace.write_text("seconds,learners\n0,1\n20,0\n23,1\n")
    with up(tmp_path, "--spot", trace) as folder:
        await until(
            (folder / "logs" / "evaluator.log").exists, "the run was created", LIMIT_SECONDS
        )
        async with watch(load_config(folder / "run.toml")) as follower:
            wait_for = partial(follower.wait_for, seconds=LIMIT_SECONDS, learner="spot-1")
            first = await wait_for(LearnerJoined)
            second = await wait_for(LearnerJoined, first.position)
            left = await wait_for(LearnerLeft)

    assert first.position < left.position < second.position
    assert left.event.reason == "preempted"
