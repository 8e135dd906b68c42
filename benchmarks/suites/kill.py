"""How long the other learners stand still when one of three is killed. Steps are sleeps."""

from __future__ import annotations

from collections.abc import Iterator
from statistics import median

from benchmarks.figures import Figure
from benchmarks.peers.kill_trial import KillPlan, gaps, run_decodiloco

STEP_SECONDS = 0.1
PLAN = KillPlan(("a", "b", "c"), "a", warm_steps=24, before_seconds=3.0, after_seconds=12.0)
MODEL = {"layers": 5, "width": 128, "heads": 4, "context": 16}  # 1 M parameters


def figures() -> Iterator[Figure]:
    step_seconds = dict.fromkeys(PLAN.learners, STEP_SECONDS)
    trace = run_decodiloco(PLAN, step_seconds, model=MODEL, inner_steps=12)
    longest = trace.longest_after_seconds("b", "c")
    usual = median(gaps(trace.before("b")))
    name = "Longest step of the others after a learner is killed"
    yield Figure(name, 1e3 * longest, 1e3 * usual, "ms", "a step before")
