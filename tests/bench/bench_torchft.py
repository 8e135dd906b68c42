"""Compares with torchft's DiLoCo under a straggler: 1 M parameters, sleeps as steps.

The stall after the kill is reported for decodiloco only. Torchft's learners wait over 5 s for the
straggler in every round, which hides what a kill costs them.

Torchft is installed once, by pip, into `.venv/bench`.
"""

from __future__ import annotations

import socket
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from statistics import median

from tests.bench.comparison import (
    KillPlan,
    StepTrace,
    environment,
    gaps,
    measure_kill,
    process_groups,
    run_decodiloco,
)
from tests.bench.figures import Figure, at_least, at_most

FAST = ("a", "b", "c")
STEP_SECONDS = {"a": 0.05, "b": 0.05, "c": 0.05, "d": 0.5}
STEPS_PER_SYNC = 12
VENV = Path(".venv/bench")
# torchft imports a class that newer releases of OpenTelemetry lack.
PACKAGES = ("torch==2.13.0", "torchft-nightly==2026.10.26", "opentelemetry-sdk<1.42", "numpy")
PACKAGES += ("safetensors", "matplotlib")  # for tests/bench/failures
PLAN = KillPlan(tuple(STEP_SECONDS), "a", warm_steps=24, before_seconds=30.0, after_seconds=40.0)
MODEL = {"layers": 5, "width": 128, "heads": 4, "context": 16}


def figures(quick: bool) -> Iterator[Figure]:
    """A stall of the full 40 s means that no survivor made a step."""
    if quick:
        return
    theirs = _torchft()
    ours = run_decodiloco(PLAN, STEP_SECONDS, model=MODEL, inner_steps=STEPS_PER_SYNC)
    our_rate, their_rate = _steps_per_second(ours), _steps_per_second(theirs)
    yield Figure(
        "torchft: steps/s of fast learners beside a straggler",
        our_rate / their_rate,
        "x torchft's",
        at_least(1.9),
        f"{our_rate:.3g} against {their_rate:.3g} steps/s of three",
    )
    survivors = FAST[1:]
    yield Figure(
        "torchft: decodiloco only: longest stall after a kill",
        ours.longest_after_seconds(*survivors) / median(gaps(ours.before("b"))),
        "steps",
        at_most(2.0),
        ours.stalls(*survivors),
    )


def _torchft() -> StepTrace:
    python = environment(VENV, *PACKAGES)
    with tempfile.TemporaryDirectory() as folder, process_groups(Path(folder)) as spawn:
        script = str(Path(__file__).with_name("torchft_learner.py"))
        bind, survivors = f"127.0.0.1:{_free_port()}", str(len(STEP_SECONDS) - 1)
        lighthouse = str(python.with_name("torchft_lighthouse"))
        spawn("lighthouse", lighthouse, "--bind", bind, "--min_replicas", survivors)

        def learner(name: str) -> subprocess.Popen[bytes]:
            seconds = str(STEP_SECONDS[name])
            return spawn(name, str(python), script, f"http://{bind}", name, seconds, folder)

        return measure_kill(Path(folder), learner, PLAN)


def _steps_per_second(trace: StepTrace) -> float:
    """The total of the fast learners, before the kill."""
    return sum(len(trace.before(name)) for name in FAST) / (trace.killed - trace.begun)


def _free_port() -> int:
    with socket.socket() as listening:
        listening.bind(("127.0.0.1", 0))
        port: int = listening.getsockname()[1]
        return port
