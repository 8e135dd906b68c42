"""Which rank holds which part of each tensor, and how parts are gathered and scattered.

To open a run, rank 0 reads a sharded model one whole tensor at a time.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace

import numpy as np
import torch

from decodiloco.config.times import RANK_LOAD_SECONDS_MAX
from decodiloco.errors import BlobCorrupt, ModelUnfit
from decodiloco.fragments.layout import LayoutTensor, UntrainedTensor
from decodiloco.fragments.part import Part, is_tiling, local_tensor, part_in_piece, part_of
from decodiloco.fragments.trained_tensors import TrainedTensors
from decodiloco.fragments.untrained import add_shards, untrained_shards
from decodiloco.learner.ranks.wire import Channel, Wire
from decodiloco.learner.tensors.active_elements import Growth, measure_growth
from decodiloco.learner.tensors.anchors import HostCopy
from decodiloco.store.byte_buffer import allocate_floats
from decodiloco.store.formats.codecs import LOSSLESS, encoded_bytes
from decodiloco.store.formats.tensors import Floats, TensorBlob

SLAB_ELEMENTS = 2**20  # rank 0 holds about so much of a tensor that is not its own part


class RootSharding:
    """The parts of all ranks, on rank 0. Constructed together with each `PeerSharding`.

    It knows the model's tensors, and the pieces among `entries`, by name. Raises ModelUnfit unless
    the distinct parts of every tensor cover it exactly once.
    """

    def __init__(
        self,
        wire: Wire,
        parameters: Mapping[str, torch.Tensor],
        entries: Sequence[LayoutTensor] = (),
    ) -> None:
        self._wire = wire
        self.shapes = {name: tuple(parameter.shape) for name, parameter in parameters.items()}
        self.parts = [_own_parts(parameters)]
        for rank, table in enumerate(wire.receive(Channel.STEP, wire.peers), 1):
            self.parts.append({name: Part(start, shape) for name, start, shape in table})
            if different := self.parts[rank].keys() ^ parameters.keys():
                raise ModelUnfit(
                    f"only one of {wire.group.describe([0, rank])} has {min(different)}; every "
                    "rank needs the same parameters, so pipeline stages are not supported"
                )
        self.parts = [_with_pieces(parts, entries) for parts in self.parts]
        self.shapes |= {entry.name: entry.shape for entry in entries}
        self._sources = {name: self._find_sources(name) for name in self.shapes}
        for rank in wire.peers:
            wire.send(Channel.STEP, [rank], *(n for n in self.shapes if rank in self._sources[n]))

    def senders(self, name: str) -> list[int]:
        """The peers that must send their part of a tensor. Of replicas only the first does."""
        return [rank for rank in self._sources[name] if rank]

    def gather(self, channel: Channel, name: str, own: Floats) -> Floats:
        """A whole tensor, from rank 0's part and the parts that `senders` send."""
        if not self.senders(name):
            return own
        whole = torch.empty(self.shapes[name], dtype=torch.float32, device="cpu")
        whole[self.parts[0][name].slices] = torch.from_numpy(own)
        del own
        for rank in self.senders(name):
            _receive_into(self._wire, channel, rank, whole[self.parts[rank][name].slices])
        return whole.numpy()

    def gather_slab(self, name: str, slab: Part, number: int, copy: HostCopy) -> Floats:
        """Some rows of the delta of a copy, which the peers know by its number."""
        shares = {
            rank: shared
            for rank in self._sources[name]
            if (shared := slab.overlap(self.parts[rank][name])) is not None
        }
        request = "gather", number, name, slab.start, slab.shape
        self._wire.send(Channel.FRAGMENTS, [rank for rank in shares if rank], *request)
        if shares.get(0) == slab:
            return copy.difference(name, slab.within(self.parts[0][name]).slices)
        values = allocate_floats(slab.shape)
        for rank, shared in shares.items():
            index = shared.within(slab).slices
            if rank:
                _receive_into(self._wire, Channel.FRAGMENTS, rank, torch.from_numpy(values)[index])
            else:
                values[index] = copy.difference(name, shared.within(self.parts[0][name]).slices)
        return values

    def gather_growth(self, name: str, number: int, copy: HostCopy) -> list[Growth]:
        """That of each distinct part of a tensor in a copy."""
        peers = self.senders(name)
        self._wire.send(Channel.FRAGMENTS, peers, "growth", number, name)
        own = measure_growth(copy, name)
        return [own, *(Growth(*each) for each in self._wire.receive(Channel.FRAGMENTS, peers))]

    def scatter(self, name: str, slab: Part, values: Floats, own: Floats) -> None:
        """Writes some rows of a tensor into rank 0's part, and sends the peers their share."""
        pieces = {}
        for rank, parts in enumerate(self.parts):
            if (shared := slab.overlap(parts[name])) is None:
                continue
            piece = torch.from_numpy(values)[shared.within(slab).slices]
            if rank:
                pieces[rank] = piece.contiguous()
            else:
                own[shared.within(parts[name]).slices] = piece.numpy()
        self._wire.send_tensors(Channel.FRAGMENTS, pieces)

    def _find_sources(self, name: str) -> list[int]:
        first: dict[Part, int] = {}
        for rank, parts in enumerate(self.parts):
            if parts[name].elements:
                first.setdefault(parts[name], rank)
        if not is_tiling(list(first), self.shapes[name]):
            raise ModelUnfit(
                f"the ranks' parts of {name} overlap or leave a gap; shard the model in the same "
                "way on every rank"
            )
        return list(first.values())


class PeerSharding:
    """The parts of a rank other than 0. It sends those in `sent`; lower ranks have the others."""

    def __init__(
        self,
        wire: Wire,
        parameters: Mapping[str, torch.Tensor],
        entries: Sequence[LayoutTensor] = (),
    ) -> None:
        self._wire = wire
        own = _own_parts(parameters)
        self.parts = _with_pieces(own, entries)
        table = [(name, part.start, part.shape) for name, part in own.items()]
        wire.send(Channel.STEP, [0], *table)
        self.sent: frozenset[str] = frozenset(wire.receive(Channel.STEP, [0])[0])

    def send(self, channel: Channel, own: Floats) -> None:
        """The other side of `RootSharding.gather`."""
        self._wire.send_tensors(channel, {0: torch.from_numpy(own).contiguous()})

    def send_slab(self, name: str, slab: Part, copy: HostCopy) -> None:
        """The other side of `RootSharding.gather_slab`."""
        shared = slab.overlap(self.parts[name])
        assert shared is not None, "only ranks that hold some of a slab are asked"
        self.send(Channel.FRAGMENTS, copy.difference(name, shared.within(self.parts[name]).slices))

    def receive(self, name: str, slab: Part, own: Floats) -> None:
        """The other side of `RootSharding.scatter`."""
        if (shared := slab.overlap(self.parts[name])) is not None:
            target = torch.from_numpy(own)[shared.within(self.parts[name]).slices]
            _receive_into(self._wire, Channel.FRAGMENTS, 0, target)


def slabs_of(shape: tuple[int, ...]) -> list[Part]:
    """Consecutive parts of a tensor, each of a few whole rows."""
    if not shape:
        return [Part((), ())]
    rows, zeros = max(1, SLAB_ELEMENTS // math.prod(shape[1:])), (0,) * (len(shape) - 1)
    return [
        Part((first, *zeros), (min(rows, shape[0] - first), *shape[1:]))
        for first in range(0, shape[0], rows)
    ]


def read_slabs(blob: TensorBlob, name: str) -> Iterator[tuple[Part, Floats]]:
    """A tensor of a merged version, one slab at a time."""
    if blob.codec != LOSSLESS:
        raise BlobCorrupt(f"blob {blob.key}: a merged version in {blob.codec}")
    stop = 0
    for slab in slabs_of(blob.shape(name)):
        start, stop = stop, stop + encoded_bytes(slab.elements, LOSSLESS)
        yield slab, blob.read_bytes(name, start, stop).view(np.float32).reshape(slab.shape)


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


def _with_pieces(parts: dict[str, Part], entries: Sequence[LayoutTensor]) -> dict[str, Part]:
    return parts | {each.name: part_in_piece(parts[each.model_name], each) for each in entries}


def _receive_into(wire: Wire, channel: Channel, rank: int, target: torch.Tensor) -> None:
    buffer = target if target.is_contiguous() else target.new_empty(target.shape)
    wire.receive_tensors(channel, {rank: buffer})
    if buffer is not target:
        target.copy_(buffer)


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
    """Call it on all ranks. They return when rank 0 has run `open_run`, or raise its error."""
    with wire.collective("open_run", RANK_LOAD_SECONDS_MAX):
        if wire.group.rank:
            peer = PeerSharding(wire, trained.tensors)
            while request := wire.receive(Channel.STEP, [0])[0]:
                if request[0] is None:
                    send_untrained(wire, trained.module, unchecked)
                else:
                    peer.send(Channel.STEP, trained.read(*request))
        else:
            root = RootSharding(wire, trained.tensors)

            def gather(name: str) -> Floats:
                wire.send(Channel.STEP, root.senders(name), name)
                return root.gather(Channel.STEP, name, trained.read(name))

            def untrained() -> tuple[UntrainedTensor, ...]:
                wire.send(Channel.STEP, wire.peers, None)
                return gather_untrained(wire, trained.module, unchecked)

            open_run(replace(trained, read=gather, untrained=untrained))
            wire.send(Channel.STEP, wire.peers)
    wire.finish()
