"""Compares with hivemind's averager: the training pause per outer round, and after a kill.

python -m benchmarks.peers.compare_hivemind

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

from benchmarks.figures import Figure
from benchmarks.peers.kill_trial import (
    KillPlan,
    Line,
    StepTrace,
    environment,
    measure_kill,
    process_groups,
    run_decodiloco,
)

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


def figures() -> Iterator[Figure]:
    delayed = _hivemind("delays", replace(PLAN, after_seconds=0.0))
    blocking = _hivemind("waits", PLAN)
    ours = run_decodiloco(PLAN, dict.fromkeys(PLAN.learners, STEP_SECONDS), **SETTINGS)
    our_pause = _pause_ms(rounds_of(ours, FRAGMENTS))
    for mode, trace in (("blocking", blocking), ("delayed", delayed)):
        their_pause = _pause_ms(rounds_of(trace, 1))
        yield Figure("Training pause per round", our_pause, their_pause, "ms", f"hivemind, {mode}")
    stalls = ours.longest_after_seconds(FIRST), blocking.longest_after_seconds(FIRST)
    yield Figure("Longest step after a kill", *stalls, "s", "hivemind, blocking")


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


def _pause_ms(rounds: list[OuterRound]) -> float:
    return 1e3 * median(outer_round.paused_seconds for outer_round in rounds)


if __name__ == "__main__":
    print(*figures(), sep="\n")
