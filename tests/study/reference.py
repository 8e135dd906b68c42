"""The references: synchronous DiLoCo and data parallelism in a plain PyTorch loop.

They share model, batches and inner optimizer with the learners, and no code with the syncer.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from decodiloco.config import RunConfig
from decodiloco.config.rate_schedule import learning_rate
from decodiloco.training.evaluation import held_out_loss
from decodiloco.training.gpt import build_gpt
from decodiloco.training.optimizer import build_optimizer
from decodiloco.training.text.corpus import Corpus
from decodiloco.training.trainer import open_batches, train_one_step


@dataclass(frozen=True, slots=True)
class LoopOptions:
    """Variations of the loop, none of which the syncer has."""

    parallel_share: float = 0.0  # this share of the steps, at the end, is data parallel
    last_outer_lr: float | None = None  # the outer rate moves linearly to this value
    averaged_versions: int = 1  # the result is the mean of so many last versions


LOOPS = {
    "parallel": LoopOptions(parallel_share=1.0),
    "synchronous": LoopOptions(),
    "tail": LoopOptions(parallel_share=0.1),
    "rising": LoopOptions(last_outer_lr=1.0),
    "averaged": LoopOptions(averaged_versions=4),
}


def train_in_lock_step(run: RunConfig, corpus: Corpus, steps: int, options: LoopOptions) -> float:
    """Trains `run.learners_min` learners for `steps` steps, and returns the held-out loss."""
    training, context, count = run.training, run.model.context, run.learners_min
    merged, models = build_gpt(run.model), [build_gpt(run.model) for _ in range(count)]
    optimizers = [build_optimizer(model, training) for model in models]
    readers = [open_batches(training, context, corpus, slot, count) for slot in range(count)]
    first_lr, momentum = run.outer.lr_and_momentum
    last_lr = options.last_outer_lr or first_lr
    outer = torch.optim.SGD(merged.parameters(), first_lr, momentum, nesterov=momentum > 0)
    versions: deque[Tensor] = deque(maxlen=options.averaged_versions)
    local_steps = round(steps * (1 - options.parallel_share))
    for step in range(1, steps + 1):
        rate = learning_rate(run, 0, (step - 1) * count * training.batch_sequences * context)
        batches = [torch.from_numpy(reader.next_batch()) for reader in readers]
        if step > local_steps:
            batches = [torch.cat(batches)]  # the first model trains on all of them
        for model, optimizer, batch in zip(models, optimizers, batches, strict=False):
            for group in optimizer.param_groups:
                group["lr"] = rate
            train_one_step(model, optimizer, batch, training.clip)
        if step == local_steps or (step < local_steps and step % run.inner_steps == 0):
            outer.param_groups[0]["lr"] = first_lr + (last_lr - first_lr) * step / steps
            _merge(run, merged, models, outer)
            versions.append(parameters_to_vector(merged.parameters()).detach())
    if options.averaged_versions > 1:
        vector_to_parameters(torch.stack(list(versions)).mean(0), models[0].parameters())
    return held_out_loss(models[0], corpus, training.evaluate_tokens)


@torch.no_grad()
def _merge(
    run: RunConfig, merged: nn.Module, models: Sequence[nn.Module], outer: torch.optim.SGD
) -> None:
    """One outer step on the whole model, which every learner adopts at once."""
    for name, parameter in merged.named_parameters():
        is_embedding = isinstance(merged.get_submodule(name.rpartition(".")[0]), nn.Embedding)
        rule = run.merge.embedding_rule if is_embedding else run.merge.rule
        deltas = torch.stack([parameter - model.get_parameter(name) for model in models]).flatten(1)
        gradient = _radial(deltas) if rule == "radial" else deltas.mean(0)
        parameter.grad = gradient.view_as(parameter)
    outer.step()
    for model in models:
        model.load_state_dict(merged.state_dict())


def _radial(deltas: Tensor) -> Tensor:
    """The mean direction of the rows, at their mean length."""
    direction = nn.functional.normalize(deltas, dim=1).mean(0)
    length: Tensor = deltas.norm(dim=1).mean()
    return nn.functional.normalize(direction, dim=0) * length
