"""Which rank has which share of each tensor, and how shares are gathered and spread.

Ranks that hold the same part, as under DDP or HSDP, divide it by rows. So every element has one
anchor in the whole learner, and is coded and patched once.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from itertools import pairwise
from operator import attrgetter
from typing import NamedTuple

import numpy as np
import torch
import torch.distributed as dist

from decodiloco.config.times import RANK_LOAD_SECONDS_MAX
from decodiloco.errors import ModelUnfit
from decodiloco.exact import BLOCK_ELEMENTS, Floats
from decodiloco.fragments.layout import LayoutTensor, UntrainedTensor
from decodiloco.fragments.part import Part, is_tiling, local_tensor, part_in_piece, part_of
from decodiloco.fragments.trained_tensors import TrainedTensors
from decodiloco.fragments.untrained import add_shards, untrained_shards
from decodiloco.learner.ranks.wire import Channel, Wire
from decodiloco.learner.tensors.share import Share

SHARE_ELEMENTS_MIN = 2**16  # of a replica; fewer are not worth a message


class _Replicated(NamedTuple):
    """A share that other ranks hold too. `slices` select it from the part that they hold."""

    owner: int
    others: list[int]
    slices: tuple[slice, ...]
    shape: tuple[int, ...]


class Sharding:
    """The shares of all ranks, which construct it together.

    It has the layout's `entries`. Without those it has the model's tensors, and the first replica
    has all. Raises ModelUnfit unless the distinct parts of every tensor cover it exactly once.
    """

    def __init__(
        self,
        wire: Wire,
        parameters: Mapping[str, torch.Tensor],
        entries: Sequence[LayoutTensor] = (),
    ) -> None:
        self._wire = wire
        self.rank, self.ranks = wire.group.rank, 1 + len(wire.peers)
        self.of_rank: list[dict[str, Share]] = [{} for _ in range(self.ranks)]
        self._replicated: dict[str, list[_Replicated]] = {}
        self._load: Counter[int] = Counter()
        held = _exchange_parts(wire, parameters)
        for entry in sorted(entries, key=attrgetter("fragment")):  # so that each fragment is even
            parts = [part_in_piece(each[entry.model_name], entry) for each in held]
            self._assign(entry.name, entry.shape, parts, self.ranks)
        for name, tensor in () if entries else parameters.items():
            self._assign(name, tuple(tensor.shape), [each[name] for each in held], 1)
        self.own = self.of_rank[self.rank]

    def peers_with(self, name: str) -> dict[int, Share]:
        peers = self._wire.peers
        return {rank: self.of_rank[rank][name] for rank in peers if name in self.of_rank[rank]}

    def gather(self, name: str, read_own: Callable[[str], Floats]) -> Floats:
        """A whole tensor, from rank 0's share and those that `peers_with` it send."""
        if not (peers := self.peers_with(name)):
            return read_own(name)
        whole = np.empty(next(iter(peers.values())).shape, np.float32)
        if name in self.own:
            whole[self.own[name].part.slices] = read_own(name)
        for rank, share in peers.items():
            values = self._wire.receive_array(Channel.STEP, rank, share.part.elements, np.float32)
            whole[share.part.slices] = values.reshape(share.part.shape)
        return whole

    def spread(self, held: Mapping[str, torch.Tensor]) -> None:
        """Gives replicas each other's shares of these tensors. All ranks call it.

        Between devices that takes the process group of the training, which is as fast as its
        gradients' exchange, and for which the host does not wait.
        """
        wire, group = self._wire, self._wire.group
        for name, tensor in held.items():
            for owner, others, slices, shape in self._replicated.get(name, ()):
                is_holder, is_host = self.rank in (owner, *others), tensor.device.type == "cpu"
                if is_host and not is_holder:
                    continue
                target = tensor[slices] if is_holder else tensor.new_empty(shape)
                buffer = target.contiguous()
                if not is_host:
                    dist.broadcast(buffer, group.global_ranks[owner], group.members)
                elif self.rank == owner:
                    wire.send_tensors(Channel.STEP, dict.fromkeys(others, buffer))
                else:
                    wire.receive_tensors(Channel.STEP, {owner: buffer})
                if buffer is not target:
                    target.copy_(buffer)

    def _assign(self, name: str, shape: tuple[int, ...], held: list[Part], count_max: int) -> None:
        if not math.prod(shape):
            self.of_rank[0][name] = Share.whole(shape)
        for part, replicas in _holders(held).items():
            owners = sorted(replicas, key=self._load.__getitem__) if count_max > 1 else replicas
            pieces = _divide(part, min(count_max, len(replicas)))
            for owner, piece in zip(sorted(owners[: len(pieces)]), pieces, strict=True):
                self.of_rank[owner][name] = Share(shape, piece)
                self._load[owner] += piece.elements
                if others := [rank for rank in replicas if rank != owner]:
                    shared = _Replicated(owner, others, piece.within(part).slices, piece.shape)
                    self._replicated.setdefault(name, []).append(shared)


def _divide(part: Part, count_max: int) -> list[Part]:
    """Nearly equal ranges of rows, which end with a block where that is near."""
    count = min(count_max, part.elements // SHARE_ELEMENTS_MIN, *part.shape[:1])
    if count < 2:
        return [part]
    rows = part.shape[0]
    unit = BLOCK_ELEMENTS // math.gcd(BLOCK_ELEMENTS, part.elements // rows)
    unit = unit if 8 * unit * count <= rows else 1
    borders = [*(rows * index // count // unit * unit for index in range(count)), rows]
    return [
        Part((part.start[0] + first, *part.start[1:]), (stop - first, *part.shape[1:]))
        for first, stop in pairwise(borders)
    ]


def _holders(parts: Sequence[Part]) -> dict[Part, list[int]]:
    """The ranks of each distinct part that is not empty."""
    found: dict[Part, list[int]] = {}
    for rank, part in enumerate(parts):
        if part.elements:
            found.setdefault(part, []).append(rank)
    return found


def _exchange_parts(wire: Wire, parameters: Mapping[str, torch.Tensor]) -> list[dict[str, Part]]:
    """What each rank holds, once rank 0 has checked it."""
    own = [(name, part.start, part.shape) for name, part in _own_parts(parameters).items()]
    if wire.group.rank:
        wire.send(Channel.STEP, [0], *own)
        [tables] = wire.receive(Channel.STEP, [0])
    else:
        tables = [own, *wire.receive(Channel.STEP, wire.peers)]
    held = [{name: Part(start, shape) for name, start, shape in table} for table in tables]
    if not wire.group.rank:
        _check_parts(wire, parameters, held)
        wire.send(Channel.STEP, wire.peers, *tables)
    return held


def _check_parts(
    wire: Wire, parameters: Mapping[str, torch.Tensor], held: list[dict[str, Part]]
) -> None:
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
    """A peer's side of `gather_untrained`."""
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
    """Call it on all ranks. They return when rank 0 has run `open_run`, or raise its error.

    Rank 0 reads a sharded model one whole tensor at a time.
    """
    with wire.collective("open_run", RANK_LOAD_SECONDS_MAX):
        sharding = Sharding(wire, trained.tensors)
        if wire.group.rank:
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
