"""The ranks of the built-in trainer under torchrun: process group, devices, DDP or FSDP2."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Literal, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor, nn

from decodiloco.errors import ConfigInvalid, RankFailed
from decodiloco.training.gpt import Gpt
from streams.errors import AskedWrongly, Failure

Value = TypeVar("Value")

# Gloo raises a plain RuntimeError for a lost peer.
_LOST_PEER = re.compile(r"gloo/transport|by peer|Timed out waiting")


@dataclass(frozen=True, slots=True)
class Ranks:
    """This process as rank `rank` of the `count` ranks of its learner."""

    device: torch.device
    rank: int = 0
    count: int = 1

    def share_of(self, batch: Tensor) -> tuple[Tensor, float]:
        """This rank's rows of the learner's batch, and the weight of their mean loss.

        Gradients are averaged over ranks; with the weight, unequal shares give the batch's mean.
        """
        rows = batch[self.rank :: self.count]
        if self.device.type == "cuda":  # a copy from pageable memory waits for the device
            rows = rows.contiguous().pin_memory()
        rows = rows.to(self.device, non_blocking=self.device.type == "cuda")
        return rows, len(rows) * self.count / len(batch)

    def distribute(self, model: nn.Module, parallel: Literal["ddp", "fsdp"]) -> nn.Module:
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

        if not hasattr(fsdp, "fully_shard"):
            raise ConfigInvalid("here.parallel 'fsdp' needs torch 2.6; upgrade it, or use 'ddp'")
        mesh = init_device_mesh(self.device.type, (self.count,))
        for module in (*blocks_of(model), model):
            fsdp.fully_shard(module, mesh=mesh)  # moves one block at a time to the device
        return model

    def from_first(self, compute: Callable[[], Value]) -> Value:
        """Calls `compute` on rank 0. All ranks return its result, or raise its Failure."""
        if self.count == 1:
            return compute()
        outcome: list[Any] = [None, 0]
        if self.rank == 0:
            try:
                outcome = [compute(), 0]
            except Failure as error:
                outcome = [str(error), error.exit_code]
        dist.broadcast_object_list(outcome, src=0)
        if outcome[1]:
            failure = Failure(outcome[0])
            failure.exit_code = outcome[1]
            raise failure
        value: Value = outcome[0]
        return value

    def check_same(self, what: str, value: str) -> None:
        """Raises AskedWrongly on all ranks unless they have the same value."""
        values = _gather(value) if self.count > 1 else [value]
        for rank, other in enumerate(values):
            if other != values[0]:
                raise AskedWrongly(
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
    device = rank_device(device_name, dist.get_node_local_rank(0))
    if device.type == "cuda":
        torch.cuda.set_device(device)
    try:
        dist.init_process_group("cpu:gloo,cuda:nccl" if device.type == "cuda" else "gloo")
        ranks = Ranks(device, dist.get_rank(), dist.get_world_size())
        if len(set(_gather(learner))) == ranks.count:
            dist.destroy_process_group()
            ranks = Ranks(device)
        ranks.check_same("--id", learner)
        yield ranks
    except RuntimeError as error:
        if not isinstance(error, dist.DistError) and not _LOST_PEER.search(str(error)):
            raise
        raise RankFailed(
            f"learner {learner} lost contact with one of its ranks ({_first_line(error)}); the "
            "launcher's log names the rank that ended first; the same command joins again"
        ) from None


def rank_device(name: str, local_rank: int) -> torch.device:
    """The device of a rank: `cuda` without a number is the GPU of its local rank."""
    return usable_device(f"cuda:{local_rank}" if name == "cuda" else name)


def usable_device(name: str) -> torch.device:
    """Tests the device with a small operation. Raises ConfigInvalid if that fails.

    Torch raises RuntimeError for an unknown name or a missing driver, AssertionError for a build
    without the backend, and NotImplementedError for a missing operation.
    """
    try:
        device = torch.device(name)
        torch.zeros(1, device=device).add_(1).cpu()
    except (RuntimeError, AssertionError, NotImplementedError) as error:
        raise ConfigInvalid(
            f"here.device {name!r} cannot be used on this machine ({_first_line(error)}); "
            "use 'cpu', or an available device such as 'cuda'"
        ) from None
    return device


def _gather(value: str) -> list[str]:
    values: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return values


def _first_line(error: Exception) -> str:
    return str(error).strip().partition("\n")[0][:160]
