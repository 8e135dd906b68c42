"""A session's overhead on the training thread: 25 M parameters, 24 fragments, H = 24, bf16.

Blocks of steps with and without `session.step` alternate on one torch thread; NATS and the syncer
are separate processes. Reports wall time, and the thread's CPU time, which other load affects less.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from operator import attrgetter
from pathlib import Path
from statistics import median

import psutil
import torch

import decodiloco
from decodiloco.learner.session import Session
from decodiloco.training.gpt import Gpt, build_gpt
from decodiloco.training.trainer import build_adamw, train_one_step
from tests.bench.figures import Figure, at_most
from tests.support.process_cluster import ProcessCluster

FRAGMENTS = 24
BLOCK_STEPS = 12
WARM_STEPS = 6
MODEL = {"layers": 24, "width": 296, "heads": 8, "context": 32}
SEQUENCES = 4
FULL_SECONDS, QUICK_SECONDS = 150.0, 12.0


@dataclass(frozen=True, slots=True)
class StepTimes:
    """Seconds of one step: wall time, the thread's CPU time, and the `session.step` call."""

    wall: float
    own: float
    call: float


Clock = Callable[[StepTimes], float]
_wall: Clock = attrgetter("wall")
_own: Clock = attrgetter("own")


def figures(quick: bool) -> Iterator[Figure]:
    seconds = QUICK_SECONDS if quick else FULL_SECONDS
    with tempfile.TemporaryDirectory() as folder:
        settings = {
            "fragments": FRAGMENTS,
            "inner_steps": FRAGMENTS,
            "model": MODEL,
            "training": {},  # a checkpoint of the 200 MB of moments each H steps, as by default
        }
        with ProcessCluster(Path(folder), **settings) as cluster:
            cluster.start("syncer", "syncer")
            run = cluster.config.run
            torch.set_num_threads(1)
            gpt = build_gpt(run.model)
            optimizer = build_adamw(gpt, run.training)
            with decodiloco.join(Path(folder) / "run.toml", "a", gpt, optimizer) as session:
                blocks = _measure(session, gpt, optimizer, seconds)
                merges = session.clock.step
    load = f"load {psutil.getloadavg()[0]:.0f}"
    detail = f"{len(blocks)} blocks of {BLOCK_STEPS} steps, {merges} merges; {load}"
    yield _ratio("burden: median step, session on / off", blocks, _wall, detail)
    yield _ratio("burden: the same, training thread's own time", blocks, _own)
    on, off = _side(blocks, 0), _side(blocks, 1)
    usual = median(step.wall for step in off)
    calls = sorted(step.call for step in on)
    yield Figure(
        "burden: longest session call / median step", calls[-1] / usual, "x", at_most(0.5),
        f"{1e3 * calls[-1]:.0f} ms; median {1e3 * median(calls):.1f} ms, "
        f"1 of 12 over {1e3 * calls[-len(calls) // 12]:.0f}",
    )  # fmt: skip
    yield Figure(
        "burden: longest step on / median off", max(map(_wall, on)) / usual, "x", at_most(1.5),
        f"longest off {max(map(_wall, off)) / usual:.2f} x",
    )  # fmt: skip


def _measure(
    session: Session, gpt: Gpt, optimizer: torch.optim.Optimizer, seconds: float
) -> list[list[StepTimes]]:
    """Alternating blocks of steps, with the session first."""
    draw = torch.Generator().manual_seed(0)
    windows = torch.randint(0, 256, (SEQUENCES, MODEL["context"] + 1), generator=draw)
    for _ in range(WARM_STEPS):
        loss = train_one_step(gpt, optimizer, windows, 1.0)
        session.step(tokens=windows[:, 1:].numel(), loss=loss)
    blocks: list[list[StepTimes]] = []
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline or len(blocks) % 2:
        is_on = len(blocks) % 2 == 0
        steps = []
        for _ in range(BLOCK_STEPS):
            begun, own_begun = time.perf_counter(), time.thread_time()
            loss = train_one_step(gpt, optimizer, windows, 1.0)
            trained = time.perf_counter()
            if is_on:
                session.step(tokens=windows[:, 1:].numel(), loss=loss)
            ended = time.perf_counter()
            steps.append(StepTimes(ended - begun, time.thread_time() - own_begun, ended - trained))
        blocks.append(steps)
    return blocks


def _ratio(name: str, blocks: list[list[StepTimes]], clock: Clock, more: str = "") -> Figure:
    """The median ratio of adjacent blocks, which cancels drift in the machine's speed."""
    medians = [median(map(clock, block)) for block in blocks]
    pairs = sorted(on / off for on, off in zip(medians[::2], medians[1::2], strict=True))
    spread = f"pairs {pairs[0]:.2f} to {pairs[-1]:.2f}, " if len(pairs) > 1 else ""
    detail = (
        f"{spread}{1e3 * median(medians[::2]):.0f} against {1e3 * median(medians[1::2]):.0f} ms"
    )
    return Figure(name, median(pairs), "x", at_most(1.02), f"{detail}; {more}".rstrip("; "))


def _side(blocks: list[list[StepTimes]], first: int) -> list[StepTimes]:
    return [step for block in blocks[first::2] for step in block]
