"""A session's overhead on the training thread: 25 M parameters, 24 fragments, H = 24.

Blocks of steps with and without `session.step` alternate on one torch thread; NATS and the syncer
are separate processes. Reports wall time, and the thread's CPU time, which other load affects less.
Several ranks train under FSDP2, and rank 0 is measured.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from operator import attrgetter
from pathlib import Path
from statistics import median

import numpy as np
import psutil
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

import decodiloco
from decodiloco.config import Config
from decodiloco.session.session import Session
from decodiloco.training.gpt import Gpt, build_gpt
from decodiloco.training.optimizer import build_optimizer
from decodiloco.training.trainer import train_one_step
from tests.bench.figures import Figure, at_most
from tests.support.process_cluster import ProcessCluster
from tests.support.ranks import started_ranks

FRAGMENTS = 24
BLOCK_STEPS = 12
WARM_STEPS = 6
MODEL = {"layers": 24, "width": 296, "heads": 8, "context": 32}
SEQUENCES = 4
TARGET_RANKS_MAX = 2  # more ranks than cores measure the scheduler
FULL_SECONDS, QUICK_SECONDS = 70.0, 12.0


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
    for ranks in (1,) if quick else (1, 2, 4):
        for figure in _figures_of(ranks, QUICK_SECONDS if quick else FULL_SECONDS):
            name = f"burden: {ranks} rank{'s' * (ranks > 1)}: {figure.name}"
            target = figure.target if ranks <= TARGET_RANKS_MAX else None
            yield replace(figure, name=name, target=target)


def _figures_of(ranks: int, seconds: float) -> Iterator[Figure]:
    with tempfile.TemporaryDirectory() as folder:
        settings = {
            "fragments": FRAGMENTS,
            "inner_steps": FRAGMENTS,
            "model": MODEL,
            "training": {},  # the default checkpoints, of 200 MB of moments
        }
        with ProcessCluster(Path(folder), **settings) as cluster:
            cluster.start("syncer", "syncer")
            with started_ranks(ranks, _train, cluster.config, seconds) as running:
                blocks, merges = running.result(0, 5 * FULL_SECONDS)
    load = f"load {psutil.getloadavg()[0]:.0f}"
    detail = f"{len(blocks)} blocks of {BLOCK_STEPS} steps, {merges} merges; {load}"
    yield _ratio("median step, session on / off", blocks, _wall, detail)
    yield _ratio("the same, training thread's own time", blocks, _own)
    on, off = _side(blocks, 0), _side(blocks, 1)
    usual = median(step.wall for step in off)
    calls = sorted(step.call for step in on)
    yield Figure(
        "longest session call / median step", calls[-1] / usual, "x", at_most(0.5),
        f"{1e3 * calls[-1]:.0f} ms; median {1e3 * median(calls):.1f} ms, "
        f"1 of 12 over {1e3 * calls[-len(calls) // 12]:.0f}",
    )  # fmt: skip
    slow_on, slow_off = (np.percentile(list(map(_wall, side)), 99).item() for side in (on, off))
    yield Figure(
        "99th percentile of the step, on / off", slow_on / slow_off, "x", at_most(1.5),
        f"{1e3 * slow_on:.0f} against {1e3 * slow_off:.0f} ms, {len(on)} steps each",
    )  # fmt: skip


def _train(config: Config, seconds: float) -> tuple[list[list[StepTimes]], int]:
    gpt = build_gpt(config.run.model)
    if dist.get_world_size() > 1:
        for module in (*gpt.blocks, gpt):
            fully_shard(module)
    optimizer = build_optimizer(gpt, config.run.training)
    with decodiloco.join(config, "a", gpt, optimizer) as session:
        return _measure(session, gpt, optimizer, seconds), session.clock.step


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
    while not session.leave_reason or len(blocks) % 2:
        is_on = len(blocks) % 2 == 0
        steps = []
        for _ in range(BLOCK_STEPS):
            begun, own_begun = time.perf_counter(), time.thread_time()
            loss = train_one_step(gpt, optimizer, windows, 1.0)
            trained = time.perf_counter()
            if is_on:
                leave = "asked" if time.monotonic() > deadline else None
                session.step(tokens=windows[:, 1:].numel(), loss=loss, leave=leave)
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
