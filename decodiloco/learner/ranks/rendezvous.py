"""Finds out which ranks form this learner, through the key-value store of their process group.

A collective would hang if a rank does not call `join`. The store shows which rank is missing.
"""

from __future__ import annotations

from collections.abc import Iterable
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any

import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from decodiloco.config.times import RANK_POLL_SECONDS, RANKS_JOIN_SECONDS_MAX
from decodiloco.errors import ModelUnfit
from decodiloco.fragments.part import is_dtensor
from decodiloco.fragments.trained_tensors import reshard
from decodiloco.process.host import Host
from streams.codec import pack, unpack
from streams.errors import AskedWrongly
from streams.event_parts import PARTS_MAX

RANKS_MAX = PARTS_MAX  # each has a blob in the learner's checkpoint
ARRIVAL_BYTES_MAX = 4096
PLAIN, DDP, SHARDED = "an unwrapped model", "a DDP model", "a sharded model"


@dataclass(frozen=True, slots=True)
class RankGroup:
    """The ranks of one learner. `rank` counts within it; messages use `global_ranks`."""

    rank: int
    global_ranks: tuple[int, ...]
    store: Any  # a torch.distributed.Store
    label: str

    def describe(self, ranks: Iterable[int]) -> str:
        """Such as "rank 2" or "ranks 1, 3"."""
        return _describe([self.global_ranks[rank] for rank in ranks])


def find_group(
    call: str, label: str, model: nn.Module, group: dist.ProcessGroup | None, host: Host
) -> RankGroup | None:
    """Meets the other ranks in the function `call`; None if this process is a learner by itself.

    It is if its model is not distributed and no other rank comes with the same `label`.
    """
    if not (dist.is_available() and dist.is_initialized()):
        return None
    members = dist.group.WORLD if group is None else group
    if not isinstance(members, dist.ProcessGroup):
        raise AskedWrongly(f"{call}: rank {dist.get_rank()} is not in the `group` that it passed")
    global_ranks = tuple(dist.get_process_group_ranks(members))
    kind, training_ranks = distribution_of(model)
    if outside := sorted(training_ranks.difference(global_ranks)):
        raise AskedWrongly(f"{call}: `group` lacks {_describe(outside)}, where this model is too")
    if len(global_ranks) == 1:
        return None
    found = RankGroup(members.rank(), global_ranks, _store_of_call(call, members), label)
    found.store.set(f"arrived/{found.rank}", pack([label, kind]))
    arrivals = _await_arrivals(found, host)
    missing = [rank for rank in range(len(global_ranks)) if rank not in arrivals]
    absence = (
        f"{found.describe(missing)} did not call `{call}` within {RANKS_JOIN_SECONDS_MAX:.0f} s; "
        "call it on every rank, or pass this learner's ranks as `group`"
    )
    labels = [label for label, _ in arrivals.values()]
    if group is None and len(training_ranks) < 2 and len(set(labels)) == len(labels):
        if missing:
            host.logger("learner").warning(f"{label} is this process alone", reason=absence)
        return None
    if missing:
        raise AskedWrongly(f"{label}: {absence}")
    _check_arrivals(found, arrivals)
    return found


def distribution_of(model: nn.Module) -> tuple[str, frozenset[int]]:
    """How a model is distributed, and the global ranks that visibly train it with this one."""
    reshard(model)
    meshes = {each.device_mesh for each in model.parameters() if is_dtensor(each)}
    ranks = {rank for mesh in meshes for rank in mesh.mesh.flatten().tolist()}
    for module in model.modules():
        if isinstance(module, DistributedDataParallel):
            ranks.update(dist.get_process_group_ranks(module.process_group))
    return SHARDED if meshes else DDP if ranks else PLAIN, frozenset(ranks)


def prefixed(prefix: str, store: Any) -> Any:
    """The keys of a store below a prefix."""
    return dist.PrefixStore(prefix, store)  # type: ignore[attr-defined]  # implicit export


def _store_of_call(call: str, members: dist.ProcessGroup) -> Any:
    """Keys of their own for the nth call of every rank."""
    store = dist.distributed_c10d._get_process_group_store(members)
    number = store.add(f"decodiloco/{call}/calls/{members.rank()}", 1)
    return prefixed(f"decodiloco/{call}/{number}", store)


def _await_arrivals(group: RankGroup, host: Host) -> dict[int, tuple[str, str]]:
    keys = [f"arrived/{rank}" for rank in range(len(group.global_ranks))]
    deadline_seconds = host.monotonic() + RANKS_JOIN_SECONDS_MAX
    while not group.store.check(keys) and host.monotonic() < deadline_seconds:
        host.wait(Future(), RANK_POLL_SECONDS)
    return {
        rank: unpack(group.store.get(key), ARRIVAL_BYTES_MAX)
        for rank, key in enumerate(keys)
        if group.store.check([key])
    }


def _check_arrivals(group: RankGroup, arrivals: dict[int, tuple[str, str]]) -> None:
    root, (root_label, root_kind) = group.describe([0]), arrivals[0]
    for rank, (label, kind) in arrivals.items():
        if label != root_label:
            raise AskedWrongly(
                f"{root} is {root_label}, but {group.describe([rank])} is {label}; give all ranks "
                "of a learner one id, and pass them as `group` if the job has several learners"
            )
        if kind != root_kind:
            raise ModelUnfit(
                f"{label}: {root} passed {root_kind}, but {group.describe([rank])} {kind}; "
                "wrap the model in the same way on every rank"
            )
    if len(arrivals) > RANKS_MAX:
        raise AskedWrongly(
            f"{group.label} has {len(arrivals)} ranks, and the limit is {RANKS_MAX}; "
            "split it into several learners"
        )


def _describe(global_ranks: list[int]) -> str:
    return f"rank{'s' * (len(global_ranks) > 1)} {', '.join(map(str, global_ranks))}"
