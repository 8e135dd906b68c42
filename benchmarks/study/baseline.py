"""The data-parallel baseline: the learners' model, text and optimizer in a single job."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from decodiloco.config import RunConfig
from decodiloco.config.rate_schedule import learning_rate
from decodiloco.training.evaluation import held_out_loss
from decodiloco.training.gpt import build_gpt
from decodiloco.training.optimizer import build_optimizer
from decodiloco.training.text.corpus import Corpus
from decodiloco.training.trainer import open_batches, train_one_step


def train_data_parallel(
    run: RunConfig, corpus: Corpus, sequences: Sequence[int], evaluations: int
) -> list[tuple[int, float]]:
    """Trains one step per batch size in `sequences`. Returns (tokens, held-out loss) pairs."""
    gpt = build_gpt(run.model)
    optimizer = build_optimizer(gpt, run.training)
    training = run.training.model_copy(update={"batch_sequences": max(sequences)})
    batches = open_batches(training, run.model.context, corpus, 0)
    gpt.train()
    every = max(1, len(sequences) // evaluations)
    losses: list[tuple[int, float]] = []
    tokens = 0
    for step, count in enumerate(sequences):
        if step % every == 0:
            losses.append((tokens, held_out_loss(gpt, corpus, run.training.evaluate_tokens)))
        for group in optimizer.param_groups:
            group["lr"] = learning_rate(run, 0, tokens)
        windows = torch.from_numpy(batches.next_batch()[:count])
        train_one_step(gpt, optimizer, windows, run.training.clip)
        tokens += count * run.model.context
    losses.append((tokens, held_out_loss(gpt, corpus, run.training.evaluate_tokens)))
    return losses
