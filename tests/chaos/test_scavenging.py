"""Spot learners as real processes: the work that they take, and how they leave."""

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
from tests.chaos.scavenging.trial import TrialOptions, scavenge
from tests.support.forked import SupervisedFork
from tests.support.process_cluster import until

LIMIT_SECONDS = 240.0
TRIAL = TrialOptions(base=2, budget_seconds=70.0, nights=2, pace_seconds=0.5)

pytestmark = pytest.mark.long


async def test_spot_learners_take_a_part_of_the_work_and_leave_as_preempted(tmp_path, monkeypatch):
    """`python -m tests.chaos.scavenging` measures the time that this saves."""
    monkeypatch.setattr(asyncio, "create_subprocess_exec", SupervisedFork.start)

    result = await scavenge(tmp_path / "run", TRIAL, 2, verify=True)

    assert result.ideal == 0.75  # twice the learners for half of the work
    assert 0 < result.base_tokens < TRIAL.budget_tokens
    assert 2 <= result.preempted <= len(result.left_seconds)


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
