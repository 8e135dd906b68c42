"""The ranks of the built-in trainer under torchrun: process group, devices, DDP or FSDP2."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor, nn

from decodiloco.config.times import GPU_COLLECTIVE_SECONDS_MAX, RANK_LOAD_SECONDS_MAX
from decodiloco.errors import ConfigInvalid, RankFailed
from decodiloco.learner.device_link import first_line, is_gpu
from decodiloco.training.devices import usable_device
from decodiloco.training.gpt import Gpt
from streams.errors import Failure, UsageError

# Gloo raises a plain RuntimeError for a lost peer.
_LOST_PEER = re.compile(r"gloo/transport|by peer|Timed out waiting")
_BACKENDS = {"cuda": "cpu:gloo,cuda:nccl", "xpu": "cpu:gloo,xpu:xccl"}


@dataclass(frozen=True, slots=True)
class Ranks:
    """This process as rank `rank` of the `count` ranks of its learner."""

    device: torch.device
    rank: int = 0
    count: int = 1
    waiting: dist.ProcessGroup | None = None  # gloo, for waits that may outlast NCCL's time-out

    def share_of(self, batch: Tensor) -> Tensor:
        """This rank's rows of the learner's batch, on its device."""
        rows = batch[self.rank :: self.count]
        if is_gpu(self.device):  # a copy from pageable memory waits for the device
            with suppress(RuntimeError):  # nothing is left to pin, of which the learner warns
                rows = rows.contiguous().pin_memory()
        return rows.to(self.device, non_blocking=is_gpu(self.device))

    def distribute(
        self, model: nn.Module, parallel: Literal["ddp", "fsdp"], precision: str = "fp32"
    ) -> nn.Module:
        """The model to train, on this rank's device."""
        if self.count == 1:
            return model.to(self.device)
        if parallel == "ddp":
            may_skip = not isinstance(model, Gpt)  # such as an expert that gets no token
            return nn.parallel.DistributedDataParallel(
                model.to(self.device), find_unused_parameters=may_skip
            )
        from torch.distributed import fsdp
        from torch.distributed.device_mesh import init_device_mesh

        if any(getattr(module, "layerdrop", 0) for module in model.modules()):
            raise ConfigInvalid(
                "here.parallel 'fsdp' cannot train a model with layerdrop, since its ranks would "
                "skip different layers; use 'ddp', or a model with layerdrop 0 in its config.json"
            )
        policy = fsdp.MixedPrecisionPolicy()
        if precision == "bf16" and is_gpu(self.device):  # gathers half the bytes
            policy = fsdp.MixedPrecisionPolicy(torch.bfloat16, reduce_dtype=torch.float32)
        mesh = init_device_mesh(self.device.type, (self.count,))
        for module in (*blocks_of(model), model):  # moves one block at a time to the device
            fsdp.fully_shard(module, mesh=mesh, mp_policy=policy)
        return model

    def from_first[Value](self, compute: Callable[[], Value]) -> Value:
        """Calls `compute` on rank 0. All ranks return its result, or raise its Failure."""
        if self.count == 1:
            return compute()
        outcome: list[Any] = [None, None]
        if self.rank == 0:
            try:
                outcome = [compute(), None]
            except Failure as error:
                outcome = [None, error]
        dist.broadcast_object_list(outcome, src=0, group=self.waiting)
        if outcome[1]:
            raise outcome[1]
        value: Value = outcome[0]
        return value

    def check_same(self, what: str, value: str) -> None:
        """Raises UsageError on all ranks unless they have the same value."""
        values = _gather(value, self.waiting) if self.count > 1 else [value]
        for rank, other in enumerate(values):
            if other != values[0]:
                raise UsageError(
                    f"{what} is {values[0]} on rank 0 and {other} on rank {rank}; "
                    "give all ranks of a learner the same"
                )


def blocks_of(model: nn.Module) -> list[nn.Module]:
    """A model's transformer blocks: the members of its module list with the most parameters."""
    lists = [module for module in model.modules() if isinstance(module, nn.ModuleList)]
    lists.sort(key=lambda each: -sum(parameter.numel() for parameter in each.parameters()))
    return list(lists[0]) if lists else []


@contextmanager
def process_group(device_name: str, learner: str) -> Iterator[Ranks]:
    """Joins torchrun's process group, if there is one. Raises RankFailed when a rank is lost.

    Ranks whose ids all differ are learners of their own.
    """
    if not (dist.is_available() and dist.is_torchelastic_launched()):
        yield Ranks(usable_device(device_name))
        return
    device = usable_device(device_name, dist.get_node_local_rank(0))
    limit = timedelta(seconds=GPU_COLLECTIVE_SECONDS_MAX) if is_gpu(device) else None
    try:
        dist.init_process_group(_BACKENDS.get(device.type, "gloo"), timeout=limit)
        waiting = dist.new_group(backend="gloo", timeout=timedelta(seconds=RANK_LOAD_SECONDS_MAX))
        assert isinstance(waiting, dist.ProcessGroup)  # every rank is a member
        ranks = Ranks(device, dist.get_rank(), dist.get_world_size(), waiting)
        if len(set(_gather(learner, waiting))) == ranks.count:
            dist.destroy_process_group()
            ranks = Ranks(device)
        ranks.check_same("--id", learner)
        yield ranks
    except RuntimeError as error:
        if not isinstance(error, dist.DistError) and not _LOST_PEER.search(str(error)):
            raise
        raise RankFailed(
            f"learner {learner} lost contact with one of its ranks ({first_line(error)}); the "
            "launcher's log names the rank that ended first; the same command joins again"
        ) from None


def _gather(value: str, group: dist.ProcessGroup | None) -> list[str]:
    values: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(values, value, group)
    return values
