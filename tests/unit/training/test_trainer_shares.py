"""Ranks with unequal shares of a batch take the step of one process."""

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor

from decodiloco.config import ModelConfig, TrainingConfig
from decodiloco.training.gpt import build_gpt
from decodiloco.training.ranks import Ranks
from decodiloco.training.trainer import apply_options, train_on_batch
from tests.support.ranks import run_ranks


def parameters_after_two_steps(parallel, count, options=None):
    """With SGD, which unlike Adam shows a wrong scale; the second gradient is clipped."""
    ranks = Ranks(torch.device("cpu"), dist.get_rank() if count > 1 else 0, count)
    options = options or {}
    gpt = build_gpt(ModelConfig(layers=1, width=16, context=8))
    gpt = ranks.distribute(apply_options(gpt, TrainingConfig(**options)), parallel)
    optimizer = torch.optim.SGD(gpt.parameters(), lr=0.1)
    batch = torch.arange(27).view(3, 9)
    for clip in (100.0, 0.1):
        train_on_batch(gpt, optimizer, batch, TrainingConfig(clip=clip, **options), ranks)
    whole = [p.full_tensor() if isinstance(p, DTensor) else p for p in gpt.parameters()]
    return torch.nn.utils.parameters_to_vector(whole).detach().numpy()


@pytest.mark.long
@pytest.mark.parametrize("parallel", ["ddp", "fsdp"])
@pytest.mark.parametrize(
    "options", [{}, {"micro_batch_sequences": 1, "activation_checkpointing": True}]
)
def test_two_ranks_on_three_sequences_train_as_one_process(parallel, options):
    for found in run_ranks(2, parameters_after_two_steps, parallel, 2, options):
        np.testing.assert_allclose(found, parameters_after_two_steps(parallel, 1), 0, 1e-6)


@pytest.mark.parametrize(
    ("options", "low", "high"),
    [
        ({"activation_checkpointing": True}, 0, 0),
        ({"micro_batch_sequences": 2}, 0, 1e-6),
        ({"precision": "bf16"}, 1e-6, 1e-2),
    ],
)
def test_an_option_changes_a_step_only_by_rounding(options, low, high):
    plain = parameters_after_two_steps("ddp", 1)

    assert low <= abs(parameters_after_two_steps("ddp", 1, options) - plain).max() <= high
