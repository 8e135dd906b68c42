"""Ranks with unequal shares of a batch take the step of one process."""

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor

from decodiloco.config import ModelConfig
from decodiloco.training.gpt import build_gpt
from decodiloco.training.ranks import Ranks
from decodiloco.training.trainer import train_on_share
from tests.support.ranks import run_ranks


def parameters_after_two_steps(parallel, count):
    """With SGD, which unlike Adam shows a wrong scale; the second gradient is clipped."""
    ranks = Ranks(torch.device("cpu"), dist.get_rank() if count > 1 else 0, count)
    gpt = ranks.distribute(build_gpt(ModelConfig(layers=1, width=16, context=8)), parallel)
    optimizer = torch.optim.SGD(gpt.parameters(), lr=0.1)
    windows, weight = ranks.share_of(torch.arange(27).view(3, 9))
    for clip in (100.0, 0.1):
        train_on_share(gpt, optimizer, windows, clip, weight)
    whole = [p.full_tensor() if isinstance(p, DTensor) else p for p in gpt.parameters()]
    return torch.nn.utils.parameters_to_vector(whole).detach().numpy()


@pytest.mark.long
@pytest.mark.parametrize("parallel", ["ddp", "fsdp"])
def test_two_ranks_on_three_sequences_train_as_one_process(parallel):
    for found in run_ranks(2, parameters_after_two_steps, parallel, 2):
        np.testing.assert_allclose(found, parameters_after_two_steps(parallel, 1), 0, 1e-6)
