"""What the DDP peers do to their gradients: weigh them by rows, and compress them."""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

from benchmarks.failures.rates import PowerSgdRates
from benchmarks.failures.schedule import OWN_ROWS

FIRST_COMPRESSED_STEP = 2  # the least that torch accepts


class WeighedByRows(nn.Module):
    """Makes DDP's mean over ranks a mean over rows, for batches that differ.

    The rows travel as the gradient of `counter`, so they need no all-reduce of their own.
    """

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model
        self.counter = nn.Parameter(torch.zeros(1))

    def forward(self, batch: Tensor) -> Tensor:
        return (self.model(batch) + self.counter.sum()) * len(batch) / OWN_ROWS

    def normalize(self, ranks: int) -> int:
        """Call it after the all-reduce. Returns the rows of all ranks."""
        mean_weight = self.counter.grad.item()
        for parameter in self.model.parameters():
            parameter.grad /= mean_weight
        return round(mean_weight * OWN_ROWS * ranks)


def add_powersgd(
    module: nn.parallel.DistributedDataParallel, rates: PowerSgdRates, steps_done: int
) -> None:
    """Unlike torch's own count, this one lets a restarted rank compress its first two steps too."""
    start = FIRST_COMPRESSED_STEP + rates.start_step
    state = powerSGD_hook.PowerSGDState(None, rates.rank, start, orthogonalization_epsilon=1e-6)
    state.iter = first = FIRST_COMPRESSED_STEP + steps_done

    def compress(_, bucket):
        if state.iter == first + 1:  # DDP has reordered its bucket, so these no longer fit it
            state.error_dict.clear()
            state.p_memory_dict.clear()
            state.q_memory_dict.clear()
        return powerSGD_hook.powerSGD_hook(state, bucket)

    hook = default_hooks.fp16_compress_wrapper(compress) if rates.is_half else compress
    module.register_comm_hook(None, hook)
