"""A delta of several ranks: each encodes its own blocks, and rank 0 joins the encoded bytes.

Only blocks that no rank can encode alone pass between ranks as float32, and rank 0 encodes them:
those in which a shard ends, and all of a tensor that is sharded by columns. A residual stays where
its blocks were encoded.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from threading import Lock
from typing import Any, assert_never

import numpy as np
import torch

from decodiloco.exact import Floats
from decodiloco.learner.machine.residuals import EncodedResidual, residual_codec
from decodiloco.learner.ranks import requests
from decodiloco.learner.ranks.handles import PeerHandles, RootHandles
from decodiloco.learner.ranks.requests import send_request
from decodiloco.learner.ranks.sharding import Sharding
from decodiloco.learner.ranks.wire import Channel, Wire
from decodiloco.learner.tensors import share
from decodiloco.learner.tensors.anchors import HostCopy
from decodiloco.learner.tensors.delta import (
    Difference,
    Encoded,
    Growth,
    add_growth,
    delta_blob,
    encode_differences,
    measure_growth,
)
from decodiloco.learner.tensors.model import Handle, LearnerTensors
from decodiloco.store.blobs import Part
from decodiloco.store.byte_buffer import Bytes, allocate_bytes
from decodiloco.store.formats.codecs import byte_range, encoded_bytes, tensor_codec
from decodiloco.store.formats.tensors import PreparedBlob

Span = tuple[str, range]  # a tensor's name, and whole blocks by their flat positions in it
Residual = dict[Span, Part]  # of one rank


class _Encoder:
    """The encoding of a rank's own blocks, which rank 0 and its peers do alike."""

    def __init__(self, wire: Wire, sharding: Sharding, tensors: LearnerTensors) -> None:
        self._wire = wire
        self._sharding = sharding
        self._shapes = tensors.shapes
        self._threads = tensors.threads

    def _spans(self, rank: int, fragment: int) -> list[Span]:
        """The spans of a fragment that this rank encodes by itself."""
        shards = self._sharding.of_rank[rank]
        spans = ((name, shards[name].blocks) for name in self._shapes[fragment] if name in shards)
        return [span for span in spans if span[1]]

    def _codecs(self, fragment: int, codec: str) -> dict[str, str]:
        """The codec of each tensor of a fragment, under the run's `codec`."""
        return {name: tensor_codec(codec, shape) for name, shape in self._shapes[fragment].items()}

    def _encode_own(
        self, fragment: int, copy: HostCopy, codec: str, residuals: Sequence[Residual] | None
    ) -> dict[Span, Encoded]:
        """Encodes this rank's spans of a copy's delta, with these residuals added."""
        spans = self._spans(self._sharding.rank, fragment)
        codecs = self._codecs(fragment, codec)
        differences = [
            Difference(
                *self._own_elements(copy, span), codecs[span[0]], _bytes_of_span(residuals, span)
            )
            for span in spans
        ]
        return dict(zip(spans, encode_differences(differences, self._threads), strict=True))

    def _own_difference(self, copy: HostCopy, span: Span) -> tuple[Floats, Growth]:
        """Anchor minus live, in float32, for this rank's elements of a span; also their growth."""
        base, live = (tensor.float().numpy() for tensor in self._own_elements(copy, span))
        with np.errstate(all="ignore"):  # the merge detects and records non-finite values
            return base - live, measure_growth(base, live)

    def _own_elements(self, copy: HostCopy, span: Span) -> tuple[torch.Tensor, torch.Tensor]:
        """This rank's elements of a span, in the anchor and in the live copy."""
        name, positions = span
        indices = self._sharding.own[name].indices(positions)
        base, live = copy.flat(name)
        return base[indices.start : indices.stop], live[indices.start : indices.stop]


class ShardedResidual(Mapping[str, memoryview]):
    """An `EncodedResidual` that lies on all ranks. Reading a tensor gathers it."""

    def __init__(
        self, own: Handle[Residual], names: Sequence[str], gather: Callable[[str], memoryview]
    ) -> None:
        self.own = own
        self._names = names
        self._gather = gather

    def __getitem__(self, name: str) -> memoryview:
        return self._gather(name)

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)


class RootDeltas(_Encoder):
    """Rank 0's side, for any thread."""

    def __init__(
        self, wire: Wire, sharding: Sharding, tensors: LearnerTensors, handles: RootHandles
    ) -> None:
        super().__init__(wire, sharding, tensors)
        self._handles = handles
        self._lock = Lock()  # one exchange at a time on the channel of deltas

    def encode(
        self,
        fragment: int,
        copy: Handle[HostCopy],
        codec: str,
        residuals: Sequence[EncodedResidual] | None,
        with_activity: bool,
    ) -> tuple[PreparedBlob, EncodedResidual | None]:
        """Encodes a fragment's delta with all ranks; returns its blob and its new residual.

        The bytes are those that `tensors.delta.encode_delta` gives in one process.
        """
        new_residual: Handle[Residual] = self._handles.new({})
        codecs = self._codecs(fragment, codec)
        with self._lock:
            scattered = [self._scatter(fragment, codec, residual) for residual in residuals or ()]
            numbers = None if residuals is None else [handle.number for handle in scattered]
            held = None if residuals is None else [handle.value for handle in scattered]
            request = requests.EncodeDelta(
                new_residual.number, copy.number, fragment, codec, numbers
            )
            send_request(self._wire, self._wire.peers, request)
            encoded = self._encode_own(fragment, copy.value, codec, held)
            theirs = self._receive_encoded(fragment, codecs)
            for span in self._shared_spans(fragment):
                encoded[span] = self._encode_shared(
                    copy, span, codecs[span[0]], _bytes_of_span(held, span)
                )
        new_residual.value.update({span: piece.residual.data for span, piece in encoded.items()})
        pieces: dict[str, list[Encoded]] = {name: [] for name in codecs}
        spans = encoded | theirs
        for name, positions in sorted(spans, key=lambda span: span[1].start):
            pieces[name].append(spans[name, positions])
        blob = delta_blob(self._shapes[fragment], pieces, codec, with_activity)
        gather = partial(self._gather_residual, new_residual, fragment, codecs)
        return blob, None if residuals is None else ShardedResidual(
            new_residual, list(codecs), gather
        )

    def _receive_encoded(self, fragment: int, codecs: Mapping[str, str]) -> dict[Span, Encoded]:
        """Receives the spans that the peers have encoded. Their residuals stay with them."""
        wire = self._wire
        received = {}
        for rank in wire.peers:
            [sums] = wire.receive(Channel.DELTAS, [rank])
            for span, (squares, growth) in zip(self._spans(rank, fragment), sums, strict=True):
                size = encoded_bytes(len(span[1]), codecs[span[0]])
                payload = wire.receive_array(Channel.DELTAS, rank, size)
                received[span] = Encoded(
                    payload, np.frombuffer(squares), payload[:0], Growth(*growth)
                )
        return received

    def _shared_spans(self, fragment: int) -> Iterator[Span]:
        """Yields the spans that no rank encodes by itself, of at most SLAB_ELEMENTS each."""
        for name, shape in self._shapes[fragment].items():
            encoded = [shards[name].blocks for shards in self._sharding.of_rank if name in shards]
            done = 0
            end = math.prod(shape)
            bounds = sorted((blocks.start, blocks.stop) for blocks in encoded if blocks)
            for start, stop in [*bounds, (end, end)]:
                for slab in share.split_range(range(done, start), share.SLAB_ELEMENTS):
                    yield name, slab
                done = stop

    def _encode_shared(
        self, copy: Handle[HostCopy], span: Span, codec: str, residuals: Sequence[Part] | None
    ) -> Encoded:
        """Collects the float32 differences of a span from all its owners, and encodes them."""
        name, positions = span
        wire = self._wire
        own = self._sharding.own.get(name)
        owners = self._sharding.peers_with(name)
        peers = {rank: shard for rank, shard in owners.items() if shard.indices(positions)}
        request = requests.SendDifference(copy.number, name, positions.start, positions.stop)
        send_request(wire, peers, request)
        values = np.empty(len(positions), np.float32)
        growth = []
        if own is not None:
            taken, grown = self._own_difference(copy.value, span)
            own.put(values, positions.start, taken)
            growth.append(grown)
        for rank, theirs in peers.items():
            growth.append(Growth(*wire.receive(Channel.DELTAS, [rank])[0]))
            size = len(theirs.indices(positions))
            taken = wire.receive_array(Channel.DELTAS, rank, size, np.float32)
            theirs.put(values, positions.start, taken)
        # The values are already differences, so zeros are subtracted, and the growth is the ranks'
        # own.
        pair = torch.from_numpy(values), torch.from_numpy(np.zeros_like(values))
        [encoded] = encode_differences([Difference(*pair, codec, residuals)], self._threads)
        encoded.growth = add_growth(growth)
        return encoded

    def _scatter(self, fragment: int, codec: str, residual: EncodedResidual) -> Handle[Residual]:
        """Distributes a residual over the ranks, if it came whole from a checkpoint."""
        if isinstance(residual, ShardedResidual):
            return residual.own
        codecs = self._codecs(fragment, codec)

        def cut(span: Span) -> Bytes:
            whole = np.frombuffer(residual[span[0]], np.uint8)
            return whole[byte_range(span[1], residual_codec(codecs[span[0]]))]

        spans = *self._spans(0, fragment), *self._shared_spans(fragment)
        own: Handle[Residual] = self._handles.new({span: cut(span).data for span in spans})
        send_request(
            self._wire, self._wire.peers, requests.TakeResidual(own.number, fragment, codec)
        )
        for rank in self._wire.peers:
            for span in self._spans(rank, fragment):
                self._wire.send_array(Channel.DELTAS, rank, cut(span))
        return own

    def _gather_residual(
        self, own: Handle[Residual], fragment: int, codecs: Mapping[str, str], name: str
    ) -> memoryview:
        """One tensor's whole encoded residual, put together from the pieces of all ranks."""
        codec = residual_codec(codecs[name])
        whole = allocate_bytes(encoded_bytes(math.prod(self._shapes[fragment][name]), codec))
        for (tensor, positions), payload in own.value.items():
            if tensor == name:
                whole[byte_range(positions, codec)] = np.frombuffer(payload, np.uint8)
        places = {
            rank: torch.from_numpy(whole[byte_range(shard.blocks, codec)])
            for rank, shard in self._sharding.peers_with(name).items()
            if shard.blocks
        }
        with self._lock:
            send_request(self._wire, places, requests.SendResidual(own.number, name))
            self._wire.receive_tensors(Channel.DELTAS, places)
        return whole.data


class PeerDeltas(_Encoder):
    """A peer's side of `RootDeltas`."""

    def __init__(
        self, wire: Wire, sharding: Sharding, tensors: LearnerTensors, handles: PeerHandles
    ) -> None:
        super().__init__(wire, sharding, tensors)
        self._handles = handles

    def serve(self, request: requests.DeltaRequest) -> None:
        """Carries out one of rank 0's requests about deltas and residuals."""
        wire = self._wire
        handles = self._handles
        match request:
            case requests.EncodeDelta(number, copy, fragment, codec, residuals):
                held = None if residuals is None else [handles.get(kept) for kept in residuals]
                encoded = self._encode_own(fragment, handles.get(copy), codec, held)
                handles.put(number, {span: piece.residual.data for span, piece in encoded.items()})
                sums = (
                    (piece.squares.tobytes(), tuple(piece.growth)) for piece in encoded.values()
                )
                wire.send(Channel.DELTAS, [0], *sums)
                for piece in encoded.values():
                    wire.send_array(Channel.DELTAS, 0, piece.payload)
            case requests.SendDifference(copy, name, start, stop):
                values, growth = self._own_difference(handles.get(copy), (name, range(start, stop)))
                wire.send(Channel.DELTAS, [0], *growth)
                wire.send_array(Channel.DELTAS, 0, values)
            case requests.TakeResidual(number, fragment, codec):
                codecs = self._codecs(fragment, codec)
                residual = dict[Span, Any]()
                for name, positions in self._spans(self._sharding.rank, fragment):
                    size = encoded_bytes(len(positions), residual_codec(codecs[name]))
                    residual[name, positions] = wire.receive_array(Channel.DELTAS, 0, size).data
                handles.put(number, residual)
            case requests.SendResidual(number, name):
                payload = handles.get(number)[name, self._sharding.own[name].blocks]
                wire.send_array(Channel.DELTAS, 0, np.frombuffer(payload, np.uint8))
            case _:
                assert_never(request)


def _bytes_of_span(residuals: Sequence[Residual] | None, span: Span) -> list[Part] | None:
    """Each residual's bytes of one span; None without error feedback."""
    return None if residuals is None else [residual[span] for residual in residuals]
