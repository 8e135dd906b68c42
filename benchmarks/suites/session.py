"""What a session costs the training loop, with 25 M parameters in 24 fragments and H = 24.

Blocks of steps with and without `session.step` alternate on one torch thread. NATS and the syncer
are separate processes on the same cores.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median

import torch

import decodiloco
from benchmarks.figures import Figure
from decodiloco.config import Config
from decodiloco.training.gpt import build_gpt
from decodiloco.training.optimizer import build_optimizer
from decodiloco.training.trainer import train_one_step
from tests.support.process_cluster import ProcessCluster

FRAGMENTS = 24
MODEL = {"layers": 24, "width": 296, "heads": 8, "context": 32}
SEQUENCES = 4
BLOCK_STEPS = 12
BLOCK_PAIRS = 3


def figures() -> Iterator[Figure]:
    # An empty `training` stands for the default checkpoints, here of 200 MB.
    settings = {"fragments": FRAGMENTS, "inner_steps": FRAGMENTS, "model": MODEL, "training": {}}
    with (
        tempfile.TemporaryDirectory() as folder,
        ProcessCluster(Path(folder), **settings) as cluster,
    ):
        cluster.start("syncer", "syncer")
        with_session, without = _train(cluster.config)
    for statistic, name in ((median, "A usual step"), (max, "The longest step")):
        yield Figure(
            f"{name} of a model of 25 M parameters",
            1e3 * statistic(with_session),
            1e3 * statistic(without),
            "ms",
            "without `session.step`",
        )


def _train(config: Config) -> tuple[list[float], list[float]]:
    """The seconds of each step with `session.step`, and of each step without."""
    gpt = build_gpt(config.run.model)
    optimizer = build_optimizer(gpt, config.run.training)
    windows = torch.randint(0, 256, (SEQUENCES, MODEL["context"] + 1))

    def block(session) -> Iterator[float]:
        for _ in range(BLOCK_STEPS):
            begun = time.perf_counter()
            loss = train_one_step(gpt, optimizer, windows, 1.0)
            if session is not None:
                session.step(tokens=windows[:, 1:].numel(), loss=loss)
            yield time.perf_counter() - begun

    with_session: list[float] = []
    without: list[float] = []
    with decodiloco.join(config, "a", gpt, optimizer) as session:
        list(block(session))  # warms up
        for _ in range(BLOCK_PAIRS):
            with_session += block(session)
            first, *others = block(None)
            with_session.append(first)  # it waits for a checkpoint that the last step has begun
            without += others
    return with_session, without
