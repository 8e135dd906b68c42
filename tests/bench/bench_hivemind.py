"""Compares with hivemind's averager: the training pause per outer round, and after a kill.

Two learners of 10 M parameters sleep in place of steps and send float32. Hivemind's average all
parameters every H steps, blocking or delayed by a round; ours call `session.step` after each step.
Hivemind is installed once, by pip, into `.venv/bench-hivemind`.
"""

from __future__ import annotations

import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import groupby, pairwise
from pathlib import Path
from statistics import median

from tests.bench.comparison import (
    KillPlan,
    Line,
    StepTrace,
    environment,
    gaps,
    measure_kill,
    process_groups,
    run_decodiloco,
)
from tests.bench.figures import Figure, at_least, at_most

FIRST, OTHER = "a", "b"
STEP_SECONDS = 0.05
STEPS_PER_ROUND = 12
FRAGMENTS = 4
VENV = Path(".venv/bench-hivemind")
PACKAGES = ("torch==2.13.0", "hivemind==1.1.12")
PLAN = KillPlan((FIRST, OTHER), OTHER, warm_steps=24, before_seconds=7.0, after_seconds=7.0)
MODEL = {"layers": 5, "width": 408, "heads": 8, "context": 16}  # 10.1 M
SETTINGS = {
    "model": MODEL,
    "fragments": FRAGMENTS,
    "inner_steps": STEPS_PER_ROUND,
    "codecs": {"delta": "fp32"},
}


@dataclass(frozen=True, slots=True)
class OuterRound:
    """From one version of the whole model to the next; paused in averaging or session calls."""

    steps: int
    wall_seconds: float
    paused_seconds: float


def figures(quick: bool) -> Iterator[Figure]:
    if quick:
        return
    delayed = rounds_of(_hivemind("delays", replace(PLAN, after_seconds=0.0)), 1)
    theirs, ours = (
        _hivemind("waits", PLAN),
        run_decodiloco(PLAN, dict.fromkeys(PLAN.learners, STEP_SECONDS), **SETTINGS),
    )
    waited, our_rounds = rounds_of(theirs, 1), rounds_of(ours, FRAGMENTS)
    name = "hivemind: training pause per outer round"
    yield Figure(
        name, _pause(waited) / _pause(our_rounds), "x decodiloco", at_least(4.0),
        f"decodiloco {_describe(our_rounds)}; hivemind {_describe(waited)}",
    )  # fmt: skip
    yield Figure(
        f"{name}, delayed", _pause(delayed) / _pause(our_rounds), "x decodiloco", None,
        f"hivemind {_describe(delayed)}",
    )  # fmt: skip
    yield Figure(
        "hivemind: longest stall of the survivor of a kill",
        ours.longest_after_seconds(FIRST) / median(gaps(ours.before(FIRST))),
        "steps",
        at_most(2.0),
        f"decodiloco {ours.stalls(FIRST)}; hivemind {theirs.stalls(FIRST)}",
    )


def _hivemind(mode: str, plan: KillPlan) -> StepTrace:
    """`mode`: whether a learner `waits` for the average or `delays` it to the next round."""
    python = environment(VENV, *PACKAGES)
    with tempfile.TemporaryDirectory() as folder, process_groups(Path(folder)) as spawn:
        script = str(Path(__file__).with_name("hivemind_learner.py"))

        def learner(name: str) -> subprocess.Popen[bytes]:
            return spawn(name, str(python), script, name, FIRST, str(STEP_SECONDS), folder, mode)

        return measure_kill(Path(folder), learner, plan)


def rounds_of(trace: StepTrace, fragments: int) -> list[OuterRound]:
    """The complete rounds of both learners before the kill; a round is `fragments` merges."""
    found = []
    for name in PLAN.learners:
        by_version = groupby(trace.before(name), lambda line: line[1] // fragments)
        parts = [list(lines) for _, lines in by_version]
        found += [_round(before[-1], lines) for before, lines in pairwise(parts[:-1])]
    if not found:
        raise RuntimeError("no learner had a whole round during the measurement")
    return found


def _round(before: Line, lines: list[Line]) -> OuterRound:
    return OuterRound(len(lines), lines[-1][0] - before[0], sum(line[2] for line in lines))


def _pause(rounds: list[OuterRound]) -> float:
    return median(each.paused_seconds for each in rounds)


def _describe(rounds: list[OuterRound]) -> str:
    wall = median(each.wall_seconds for each in rounds)
    steps = median(each.steps for each in rounds)
    longest = max(each.paused_seconds for each in rounds)
    return (
        f"{1e3 * _pause(rounds):.0f} ms (longest {1e3 * longest:.0f}) of a round of {steps:g} "
        f"steps and {wall:.2f} s, {len(rounds)} rounds"
    )
