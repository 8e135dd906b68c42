"""Runs a plain loop as DDP would train it: `torchrun data_parallel.py SCRIPT [ARGUMENTS]`.

Each rank takes its rows of every batch, and the ranks average their gradients. The script needs no
change, since `join` is given its model and its loader.
"""

from __future__ import annotations

import io
import runpy
import sys
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, default_collate

import decodiloco


def join_as_rank(join: Any, *, model: torch.nn.Module, data: DataLoader, **others: Any) -> Any:
    """`join`, for a model whose gradients are averaged and a loader of this rank's rows."""
    dist.init_process_group("gloo")
    rank, ranks = dist.get_rank(), dist.get_world_size()
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    waiting: list[torch.Tensor] = []

    def average_after_last(parameter: torch.Tensor) -> None:
        waiting.append(parameter.grad)
        if len(waiting) < len(trained):
            return
        flat = torch.nn.utils.parameters_to_vector(waiting) / ranks
        dist.all_reduce(flat)
        torch.nn.utils.vector_to_parameters(flat, waiting)
        waiting.clear()

    for parameter in trained:
        parameter.register_post_accumulate_grad_hook(average_after_last)
    seed = torch.initial_seed()
    loader = DataLoader(
        data.dataset,
        data.batch_size,
        shuffle=True,
        collate_fn=lambda rows: default_collate(rows[rank::ranks]),
        generator=torch.Generator().manual_seed(seed),
    )
    torch.manual_seed(seed + 1000 * (rank + 1))  # for noise and dropout
    if rank:  # as under DDP, the running statistics of rank 0 count
        sys.stdout = io.StringIO()
    return join(model=model, data=loader, **others)


if __name__ == "__main__":
    decodiloco.join = partial(join_as_rank, decodiloco.join)
    del sys.argv[0]
    sys.path[0] = str(Path(sys.argv[0]).parent)
    runpy.run_path(sys.argv[0], run_name="__main__")
    dist.destroy_process_group()
