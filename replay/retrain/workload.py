"""What is retrained: the interfaces of a model and its loop, and the built-in trainer's."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

import torch
from torch import nn

from decodiloco.config import RunConfig
from decodiloco.training.evaluation import held_out_loss
from decodiloco.training.gpt import Gpt, build_gpt
from decodiloco.training.optimizer import build_optimizer
from decodiloco.training.text.corpus import Corpus
from decodiloco.training.text.shards import Cursor
from decodiloco.training.trainer import open_batches, train_one_step


class InnerLoop(Protocol):
    """The training loop of one learner."""

    model: nn.Module
    optimizer: torch.optim.Optimizer

    @property
    def cursor(self) -> Cursor:
        """Where the next batch begins."""

    def resume(self, cursor: Cursor) -> None:
        """Raises UsageError for a cursor of other data."""

    def step(self, sequences: int, rate: float) -> None:
        """Trains on the first `sequences` of the next batch."""


class Workload(Protocol):
    """What is trained under a tape: the model, its optimizer and its data.

    `replay retrain` has the built-in one; the study has further models.
    """

    def model(self) -> nn.Module: ...

    def loop(self, slot: int) -> InnerLoop: ...

    def held_out_loss(self, model: nn.Module) -> float: ...


@dataclass(frozen=True, slots=True)
class BuiltInWorkload:
    """The built-in GPT, as the built-in trainer trains it."""

    run: RunConfig
    corpus: Corpus

    def model(self) -> nn.Module:
        return build_gpt(self.run.model)

    def loop(self, slot: int) -> InnerLoop:
        return _BuiltInLoop(self.run, self.corpus, slot)

    def held_out_loss(self, model: nn.Module) -> float:
        """In nats per byte."""
        assert isinstance(model, Gpt)
        return held_out_loss(model, self.corpus, self.run.training.evaluate_tokens)


class _BuiltInLoop:
    def __init__(self, run: RunConfig, corpus: Corpus, slot: int) -> None:
        self.model: nn.Module = build_gpt(run.model).train()
        self.optimizer = build_optimizer(self.model, run.training)
        self._batches = open_batches(
            run.training, run.model.context, corpus, slot, run.first_learners
        )
        self._clip = run.training.clip

    @property
    def cursor(self) -> Cursor:
        return self._batches.cursor

    def resume(self, cursor: Cursor) -> None:
        self._batches.resume(cursor)

    def step(self, sequences: int, rate: float) -> None:
        for group in self.optimizer.param_groups:
            group["lr"] = rate
        windows = torch.from_numpy(self._batches.next_batch()[:sequences])
        train_one_step(self.model, self.optimizer, windows, self._clip)
