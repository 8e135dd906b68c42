"""Which rank has which shard of each tensor, and how shards are gathered and spread.

Ranks that train the same part of a tensor, as under DDP or HSDP, divide it by rows into one shard
each. So every element has one anchor in the whole learner, and is encoded and patched once.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from itertools import pairwise
from operator import attrgetter
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist

from decodiloco.config.times import RANK_LOAD_SECONDS_MAX
from decodiloco.errors import ModelUnfit
from decodiloco.exact import BLOCK_ELEMENTS, Floats
from decodiloco.fragments.layout import LayoutTensor, UntrainedTensor
from decodiloco.fragments.part import (
    Part,
    is_dtensor,
    is_tiling,
    local_tensor,
    part_in_piece,
    part_of,
)
from decodiloco.fragments.trained_tensors import TrainedTensors
from decodiloco.fragments.untrained import add_shards, untrained_shards
from decodiloco.learner.ranks.wire import Channel, RankGroup, Wire
from decodiloco.learner.tensors.share import Share

# Replicas divide a tensor only if each gets this many elements. Fewer are not worth a message.
SHARD_ELEMENTS_MIN = 2**16


class _Replicated(NamedTuple):
    """A part that several ranks hold, and its shards by owner, counted from its start."""

    holders: tuple[int, ...]
    shards: dict[int, Part]


class Sharding:
    """The shards of all ranks, which construct it together.

    It divides the layout's `entries`. Without those, as at run creation, it describes the model's
    tensors, and the first replica owns all. Raises ModelUnfit unless the distinct parts of every
    tensor cover it exactly once.

    A rank holds the part of a tensor that it trains, and owns the shard of that part for which it
    computes deltas.
    """

    def __init__(
        self,
        wire: Wire,
        parameters: Mapping[str, torch.Tensor],
        entries: Sequence[LayoutTensor] = (),
    ) -> None:
        self._wire = wire
        self.rank = wire.group.rank
        self.ranks = 1 + len(wire.peers)
        # Each rank's shards, by name.
        self.of_rank: list[dict[str, Share]] = [{} for _ in range(self.ranks)]
        self._replicated: dict[str, list[_Replicated]] = {}  # by name, the parts that have replicas
        self._load: Counter[int] = Counter()  # the elements that each rank owns so far
        self._groups = _process_groups(wire.group, parameters)
        # `_grouped` has the sets of ranks that form a process group, as any rank knows them.
        held, self._grouped = _exchange_parts(wire, parameters, [*self._groups])
        for entry in sorted(entries, key=attrgetter("fragment")):  # so that each fragment is even
            parts = [part_in_piece(of_rank[entry.model_name], entry) for of_rank in held]
            self._assign(entry.name, entry.shape, parts, may_divide=True)
        if not entries:
            for name, tensor in parameters.items():
                parts = [of_rank[name] for of_rank in held]
                self._assign(name, tuple(tensor.shape), parts, may_divide=False)
        self.own = self.of_rank[self.rank]

    def peers_with(self, name: str) -> dict[int, Share]:
        """The shards of this tensor that ranks other than 0 own, by rank."""
        peers = self._wire.peers
        return {rank: self.of_rank[rank][name] for rank in peers if name in self.of_rank[rank]}

    def gather(self, name: str, read_own: Callable[[str], Floats]) -> Floats:
        """A whole tensor, from rank 0's shard and those that `peers_with` it send."""
        peers = self.peers_with(name)
        if not peers:
            return read_own(name)
        whole = np.empty(next(iter(peers.values())).shape, np.float32)
        if name in self.own:
            whole[self.own[name].part.slices] = read_own(name)
        for rank, shard in peers.items():
            values = self._wire.receive_array(Channel.STEP, rank, shard.part.elements, np.float32)
            whole[shard.part.slices] = values.reshape(shard.part.shape)
        return whole

    def spread(self, held: Mapping[str, torch.Tensor]) -> None:
        """Gives replicas each other's shards of these tensors. All ranks call it.

        Between devices that takes the process groups of the training, which are as fast as its
        gradients' exchange, and for which the host does not wait.
        """
        for name, tensor in held.items():
            for part in self._replicated.get(name, ()):
                buffer = tensor.contiguous()
                if tensor.device.type == "cpu":
                    self._send_shards(buffer, part)
                elif part.holders not in self._grouped:
                    self._broadcast_shards(buffer, part)
                elif self.rank in part.holders:
                    self._gather_shards(buffer, part)
                if buffer is not tensor:
                    tensor.copy_(buffer)

    def _gather_shards(self, tensor: torch.Tensor, part: _Replicated) -> None:
        """Gathers a part's shards on its holders, through their process group.

        In place: the equal shards in one call, and the last owner's further rows in another.
        """
        group = self._groups[part.holders]
        rest = tensor
        if len(part.shards) > 1:
            rows = part.shards[part.holders[0]].shape[0]
            equal = tensor[: rows * len(part.shards)]
            rest = tensor[rows * len(part.shards) :]
            dist.all_gather_single(equal, tensor[part.shards[self.rank].slices][:rows], group)
        if rest.numel():
            dist.broadcast(rest, self._wire.group.global_ranks[max(part.shards)], group)

    def _broadcast_shards(self, tensor: torch.Tensor, part: _Replicated) -> None:
        """Broadcasts to all ranks, if the holders form no process group, as along two mesh axes."""
        group = self._wire.group
        is_holder = self.rank in part.holders
        for owner, shard in part.shards.items():
            target = tensor[shard.slices] if is_holder else tensor.new_empty(shard.shape)
            dist.broadcast(target, group.global_ranks[owner], group.members)

    def _send_shards(self, tensor: torch.Tensor, part: _Replicated) -> None:
        """Exchanges CPU tensors over our own gloo connections, since NCCL does not take them."""
        if self.rank not in part.holders:
            return
        others = [rank for rank in part.holders if rank != self.rank]
        for owner, shard in part.shards.items():
            if self.rank == owner:
                self._wire.send_tensors(Channel.STEP, dict.fromkeys(others, tensor[shard.slices]))
            else:
                self._wire.receive_tensors(Channel.STEP, {owner: tensor[shard.slices]})

    def _assign(
        self, name: str, shape: tuple[int, ...], held: list[Part], may_divide: bool
    ) -> None:
        """Gives every element of a tensor one owner, among the ranks that hold it.

        `held` has each rank's part. With `may_divide`, replicas divide a large part, and the least
        loaded owns a small one. Otherwise the first replica owns it.
        """
        # No rank holds any element of an empty tensor, but deltas and versions must still list it.
        if not math.prod(shape):
            self.of_rank[0][name] = Share.whole(shape)
        for part, replicas in _holders(held).items():
            pieces = _divide(part, len(replicas)) if may_divide else [part]
            owners = replicas
            if len(pieces) == 1:
                owners = [min(replicas, key=self._load.__getitem__) if may_divide else replicas[0]]
            shards = {}
            for owner, piece in zip(owners, pieces, strict=True):
                self.of_rank[owner][name] = Share(shape, piece)
                shards[owner] = piece.within(part)
                self._load[owner] += piece.elements
            if len(replicas) > 1:
                self._replicated.setdefault(name, []).append(_Replicated(tuple(replicas), shards))


def _divide(part: Part, count: int) -> list[Part]:
    """Divides a part into `count` equal ranges of rows; the last also takes the rest.

    A part stays whole if it is small, or if that rest would be more than a range.
    """
    rows = part.shape[0] if part.shape else 0
    if part.elements < count * SHARD_ELEMENTS_MIN or rows % count > rows // count:
        return [part]
    # A shard of a multiple of `unit` rows ends with a block, so no float32 has to go to rank 0 for
    # it. That is given up if it would make the last shard over a quarter larger.
    unit = BLOCK_ELEMENTS // math.gcd(BLOCK_ELEMENTS, part.elements // rows)
    unit = unit if 4 * (rows % (unit * count)) <= rows // count else 1
    borders = [*(rows // count // unit * unit * index for index in range(count)), rows]
    return [
        Part((part.start[0] + first, *part.start[1:]), (stop - first, *part.shape[1:]))
        for first, stop in pairwise(borders)
    ]


def _holders(parts: Sequence[Part]) -> dict[Part, list[int]]:
    """The ranks of each distinct part that is not empty."""
    holders: dict[Part, list[int]] = {}
    for rank, part in enumerate(parts):
        if part.elements:
            holders.setdefault(part, []).append(rank)
    return holders


def _process_groups(
    learner: RankGroup, parameters: Mapping[str, torch.Tensor]
) -> dict[tuple[int, ...], Any]:
    """This rank's existing process groups, keyed by their ranks within the learner.

    Creating a new group would need every rank of the job, including those of other learners.
    """
    groups = {tuple(range(len(learner.global_ranks))): learner.members}
    meshes = (parameter.device_mesh for parameter in parameters.values() if is_dtensor(parameter))
    for mesh in dict.fromkeys(meshes):
        for group in mesh.get_all_groups():
            ranks = map(learner.global_ranks.index, dist.get_process_group_ranks(group))
            groups[tuple(ranks)] = group
    return groups


def _exchange_parts(
    wire: Wire, parameters: Mapping[str, torch.Tensor], groups: list[tuple[int, ...]]
) -> tuple[list[dict[str, Part]], set[tuple[int, ...]]]:
    """What each rank holds, once rank 0 has checked it, and the process groups of all."""
    own = [
        groups,
        *((name, part.start, part.shape) for name, part in _own_parts(parameters).items()),
    ]
    if wire.group.rank:
        wire.send(Channel.STEP, [0], *own)
        [tables] = wire.receive(Channel.STEP, [0])
    else:
        tables = [own, *wire.receive(Channel.STEP, wire.peers)]
    held = [{name: Part(start, shape) for name, start, shape in table} for _, *table in tables]
    if not wire.group.rank:
        _check_parts(wire, parameters, held)
        wire.send(Channel.STEP, wire.peers, *tables)
    return held, {ranks for theirs, *_ in tables for ranks in theirs}


def _check_parts(
    wire: Wire, parameters: Mapping[str, torch.Tensor], held: list[dict[str, Part]]
) -> None:
    """Raises ModelUnfit unless all ranks have the same tensors, and their parts cover each once."""
    for rank, parts in enumerate(held):
        if different := parts.keys() ^ parameters.keys():
            raise ModelUnfit(
                f"only one of {wire.group.describe([0, rank])} has {min(different)}; every "
                "rank needs the same parameters, so pipeline stages are not supported"
            )
    covers = lru_cache(is_tiling)  # layers repeat
    for name, tensor in parameters.items():
        if not covers(tuple(_holders([parts[name] for parts in held])), tuple(tensor.shape)):
            raise ModelUnfit(
                f"the ranks' parts of {name} overlap or leave a gap; shard the model in the same "
                "way on every rank"
            )


def _own_parts(parameters: Mapping[str, torch.Tensor]) -> dict[str, Part]:
    """This rank's part of each parameter. Raises ModelUnfit if a local shape is not as placed."""
    parts = {name: part_of(parameter) for name, parameter in parameters.items()}
    for name, part in parts.items():
        shape = tuple(local_tensor(parameters[name]).shape)
        if shape != part.shape:
            raise ModelUnfit(
                f"parameter {name} has a local shape of {shape}, but its placements say "
                f"{part.shape}; use sizes that the mesh divides"
            )
    return parts


def send_untrained(wire: Wire, model: torch.nn.Module, unchecked: Sequence[str]) -> None:
    """Sends rank 0 the checksums of this peer's untrained tensors; see `gather_untrained`."""
    shards = untrained_shards(model, unchecked)
    wire.send(Channel.STEP, [0], [(start, *tensor) for start, tensor in shards])


def gather_untrained(
    wire: Wire, model: torch.nn.Module, unchecked: Sequence[str]
) -> tuple[UntrainedTensor, ...]:
    """The checksums of the whole frozen parameters and buffers, on rank 0."""
    ranks = [untrained_shards(model, unchecked)]
    for (shards,) in wire.receive(Channel.STEP, wire.peers):
        ranks.append([(start, UntrainedTensor(*fields)) for start, *fields in shards])
    return add_shards(ranks)


def open_on_root(
    wire: Wire,
    trained: TrainedTensors,
    unchecked: Sequence[str],
    open_run: Callable[[TrainedTensors], None],
) -> None:
    """Runs `open_run` on rank 0, with tensors from all ranks. Call it on all of them.

    They return when it is done, or raise its error. Rank 0 reads a sharded model one whole tensor
    at a time.
    """
    with wire.collective("open_run", RANK_LOAD_SECONDS_MAX):
        sharding = Sharding(wire, trained.tensors)
        if wire.group.rank:
            # Rank 0 sends a tensor's name, None for the untrained tensors, or nothing when it is
            # done.
            while request := wire.receive(Channel.STEP, [0])[0]:
                if request[0] is None:
                    send_untrained(wire, trained.module, unchecked)
                else:
                    wire.send_array(Channel.STEP, 0, trained.read(*request))
        else:

            def gather(name: str) -> Floats:
                wire.send(Channel.STEP, sharding.peers_with(name), name)
                return sharding.gather(name, trained.read)

            def untrained() -> tuple[UntrainedTensor, ...]:
                wire.send(Channel.STEP, wire.peers, None)
                return gather_untrained(wire, trained.module, unchecked)

            open_run(replace(trained, read=gather, untrained=untrained))
            wire.send(Channel.STEP, wire.peers)
    wire.finish()
