"""Finds out which ranks form this learner, through the key-value store of their process group.

A collective would hang if a rank does not call `join`. The store shows which rank is missing.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any

import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from decodiloco.config.times import (
    RANK_POLL_SECONDS,
    RANK_WAIT_LOG_SECONDS,
    RANKS_JOIN_SECONDS_MAX,
    RANKS_MEET_SECONDS_MAX,
)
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
    members: dist.ProcessGroup | None = None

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
    found = RankGroup(members.rank(), global_ranks, _store_of_call(call, members), label, members)
    found.store.set(f"arrived/{found.rank}", pack([label, kind]))
    log, began_seconds = host.logger("learner"), host.monotonic()
    may_be_alone = group is None and len(training_ranks) < 2
    first_seconds = RANKS_JOIN_SECONDS_MAX if may_be_alone else RANK_WAIT_LOG_SECONDS
    first_seconds = min(first_seconds, RANKS_MEET_SECONDS_MAX)
    arrivals = _await_arrivals(found, host, began_seconds + first_seconds)
    if may_be_alone and len({label for label, _ in arrivals.values()}) == len(arrivals):
        if absence := _absence(found, arrivals, call, first_seconds):
            log.warning(f"{label} is this process alone", reason=absence)
        return None
    if absence := _absence(found, arrivals, call, first_seconds):
        log.warning(f"{label} waits", reason=absence, seconds_max=RANKS_MEET_SECONDS_MAX)
        arrivals = _await_arrivals(found, host, began_seconds + RANKS_MEET_SECONDS_MAX)
    if absence := _absence(found, arrivals, call, RANKS_MEET_SECONDS_MAX):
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


def _await_arrivals(
    group: RankGroup, host: Host, deadline_seconds: float
) -> dict[int, tuple[str, str]]:
    keys = [f"arrived/{rank}" for rank in range(len(group.global_ranks))]
    while not group.store.check(keys) and host.monotonic() < deadline_seconds:
        host.wait(Future(), RANK_POLL_SECONDS)
    return {
        rank: unpack(group.store.get(key), ARRIVAL_BYTES_MAX)
        for rank, key in enumerate(keys)
        if group.store.check([key])
    }


def _absence(group: RankGroup, arrived: Container[int], call: str, seconds: float) -> str:
    """A message that names the missing ranks; empty if there are none."""
    missing = [rank for rank in range(len(group.global_ranks)) if rank not in arrived]
    if not missing:
        return ""
    return (
        f"{group.describe(missing)} did not call `{call}` within {seconds:.0f} s; "
        "call it on every rank, or pass this learner's ranks as `group`"
    )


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
