"""A `SteppedRun` whose learners train like the built-in trainer, so its tape can be retrained."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import torch

from decodiloco.config import RunConfig
from decodiloco.config.rate_schedule import learning_rate
from decodiloco.learner import joining
from decodiloco.learner.core import LearnerCore
from decodiloco.learner.fingerprint import fingerprint as fingerprint_of
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.training.gpt import Gpt, build_gpt
from decodiloco.training.optimizer import build_optimizer
from decodiloco.training.text.corpus import Corpus
from decodiloco.training.text.shards import Batches
from decodiloco.training.trainer import (
    open_batches,
    seed_random_states,
    train_one_step,
)
from streams.codec import pack, unpack
from streams.event_parts import CURSOR_BYTES_MAX
from tests.support.stepped_run import SteppedRun

CONTEXT = 8
TEXT = (np.arange(9 * 64) * 7 % 251).astype(np.uint8)
CORPUS = Corpus(TEXT, TEXT[:90], b"d" * 32)


def small_run(**settings: object) -> RunConfig:
    """Two fragments, a version every other step, a checkpoint every third."""
    return RunConfig.model_validate(
        {
            "name": "trial",
            "fragments": 2,
            "inner_steps": 4,
            "outer": {"method": "nesterov", "lr": 0.7, "momentum": 0.9},
            "model": {"layers": 1, "width": 16, "heads": 2, "context": CONTEXT},
            "training": {"shards": 3, "batch_sequences": 2, "checkpoint_steps": 3},
            "end": {"steps": 40},
            "retention": {"keep_checkpoints": 0},
            **settings,
        }
    )


@dataclass
class GptLearner:
    """One incarnation with its model and data."""

    core: LearnerCore
    gpt: Gpt
    batches: Batches

    def step(self, run: RunConfig) -> None:
        """One step at the rate of the run's clock, as `decodiloco learner` makes it."""
        clock, optimizer = self.core.state.clock, self.core.optimizer
        for group in optimizer.param_groups:
            group["lr"] = learning_rate(run, clock.step, clock.tokens)
        windows = torch.from_numpy(self.batches.next_batch())
        loss = train_one_step(self.gpt, optimizer, windows, run.training.clip)
        cursor = pack(self.batches.cursor)
        self.core.step(windows[:, 1:].numel(), loss, cursor, step_seconds=1.0)


class TrainedRun(SteppedRun):
    """Keeps its learners by name."""

    def __init__(self, run: RunConfig, corpus: Corpus = CORPUS) -> None:
        super().__init__(run, build_gpt(run.model), MemoryStore("trained"))
        self.run = run
        self.corpus = corpus
        self.learners: dict[str, GptLearner] = {}

    def begin(self, learner: str) -> None:
        """Starts or restarts a learner, restoring its moments as a session does."""
        self.kill(learner)
        gpt = build_gpt(self.run.model)
        optimizer = build_optimizer(gpt, self.run.training)
        core = self.load(learner, gpt, optimizer)
        moments = joining.load_optimizer_state(core, lambda job: job.run_on(self.store))
        assert not moments.passed_over
        self.cores.append(core)
        fingerprint = fingerprint_of(torch.device("cpu"))
        assert self.admit(core.join_message("home", fingerprint, moments)), self.complaints
        assert core.state.joined is not None
        settings = self.run.training
        batches = open_batches(
            settings, self.run.model.context, self.corpus, core.state.joined.slot
        )
        if core.state.cursor:
            batches.resume(unpack(core.state.cursor, CURSOR_BYTES_MAX))
        self.learners[learner] = GptLearner(core, gpt, batches)

    def kill(self, learner: str) -> None:
        """Ends an incarnation without a message."""
        trainer = self.learners.pop(learner, None)
        if trainer is not None:
            self.cores.remove(trainer.core)

    def go(self, rounds: int) -> None:
        """In each round all learners train two steps and offer; the merge is adopted later."""
        for _ in range(rounds):
            self.open_round()
            for _ in range(2):
                for learner, trainer in self.learners.items():
                    seed_random_states(self.run, learner)  # each has a process of its own
                    trainer.step(self.run)
                self.exchange()
            self.merge()
            for core in self.cores:
                self.work(core)


def sample_trained_run(**settings: object) -> TrainedRun:
    """Three learners; one is killed and comes back, another joins late on borrowed moments."""
    run = TrainedRun(small_run(**settings))
    run.begin("a")
    run.begin("b")
    run.go(5)
    run.kill("b")
    run.go(3)
    run.begin("b")
    run.begin("c")
    run.go(4)
    run.close()
    return run
