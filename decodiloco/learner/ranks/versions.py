"""A version for several ranks: rank 0 downloads, and each rank patches and keeps its own shards.

Patches pass between ranks in their codec. Only a whole version, as on joining, passes as float32.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from threading import Lock
from typing import assert_never

import numpy as np

from decodiloco.errors import BlobCorrupt
from decodiloco.exact import Floats, checksum
from decodiloco.learner.device_link import HostTensors
from decodiloco.learner.disk import Disk
from decodiloco.learner.ranks import requests
from decodiloco.learner.ranks.handles import PeerHandles, RootHandles
from decodiloco.learner.ranks.requests import on_all_ranks, reply, send_request
from decodiloco.learner.ranks.sharding import Sharding
from decodiloco.learner.ranks.wire import Channel, Wire
from decodiloco.learner.tensors import share
from decodiloco.learner.tensors.model import Bases, Handle, LearnerTensors
from decodiloco.learner.tensors.version_part import Version, read_slabs, whole_blocks
from decodiloco.store.byte_buffer import Bytes
from decodiloco.store.formats.codecs import byte_range, decode, encoded_bytes, tensor_codec
from decodiloco.store.formats.tensors import RangeReader

UNSOUND = -1  # a peer's reply in place of a checksum, if its base or a patch is corrupt


class RootVersions:
    """Rank 0's side, for any thread; see the methods of these names in `LearnerTensors`.

    A version counts as fetched when every rank has staged its shards: they are in host memory,
    ready to be applied.
    """

    def __init__(
        self, wire: Wire, sharding: Sharding, tensors: LearnerTensors, handles: RootHandles
    ) -> None:
        self._wire = wire
        self._sharding = sharding
        self._handles = handles
        self._tensors = tensors
        self._lock = Lock()  # one exchange at a time on the channel of versions

    def ages_on_disks(
        self, disk: Disk, fragment: int, by_age: Sequence[Version]
    ) -> list[int] | None:
        """For each rank, the index of the first of these versions on its disk.

        None if a rank has none of them.
        """
        request = requests.FindAge(disk.name, fragment, list(by_age))
        with self._lock, on_all_ranks(self._wire, request) as ages:
            ages.append(self._tensors.parts[fragment].age_on(disk, by_age))
        return None if None in ages else ages

    def patch(
        self, disk: Disk, fragment: int, bases: Bases, version: Version
    ) -> Handle[HostTensors] | None:
        """Sends each peer its bytes of the patches, and has every rank stage its shards.

        Returns None if a base or a patch is bad, or the ranks' checksums do not add up to the
        patch's.
        """
        wire = self._wire
        staged = self._handles.new(HostTensors())
        with self._lock:
            self._release_copies()
            for rank, (base, patches) in enumerate(bases[1:], 1):
                codecs = [patch.codec for patch in patches]
                request = requests.ApplyPatches(
                    staged.number, disk.name, fragment, base, codecs, version
                )
                send_request(wire, [rank], request)
                for patch in patches:
                    for name, at in _byte_ranges(
                        self._sharding, rank, patch.names, patch.codec
                    ).items():
                        encoded = patch.read_bytes(name, at.start, at.stop)
                        wire.send_array(Channel.VERSIONS, rank, encoded)
            base, patches = bases[0]
            with requests.awaiting_replies(wire, Channel.VERSIONS) as checksums:
                steps = [patch.read_elements for patch in patches]
                own = self._tensors.patch_own(disk, fragment, base, steps, version)
        if own is None or UNSOUND in checksums:
            return None
        checksums.append(own.checksum if own else 0)
        # A rank that had the version already has no checksum, nor has a patch before rules 4.
        wanted = next((since[-1].checksum for _, since in bases if since), None)
        can_compare = None not in (wanted, *checksums)
        if can_compare and checksum(checksums) != wanted:
            disk.report_bad_patch(BlobCorrupt(f"the patches to {version.key} give another sum"))
            return None
        staged.value = own
        return staged

    def download(
        self, store: RangeReader, fragment: int, version: Version, disk: Disk | None
    ) -> Handle[HostTensors]:
        """Downloads a whole version slab by slab, and sends each peer its elements to stage."""
        wire = self._wire
        staged = self._handles.new(HostTensors())
        disk_name = None if disk is None else disk.name
        begin = requests.BeginVersion(staged.number, disk_name, fragment, version)
        with self._lock:
            self._release_copies()
            with on_all_ranks(wire, begin):
                part = self._tensors.begin_version(fragment, version, disk)
        slabs = read_slabs(store, version, self._tensors.shapes[fragment], share.SLAB_ELEMENTS)
        for name, slab, values in slabs:
            if name in part.shards:
                part.put(name, slab, part.shards[name].take(values, slab.start))
            request = requests.TakeSlab(staged.number, name, slab.start, slab.stop)
            for rank, theirs in self._sharding.peers_with(name).items():
                if theirs.indices(slab):
                    with self._lock:
                        send_request(wire, [rank], request)
                        wire.send_array(Channel.VERSIONS, rank, theirs.take(values, slab.start))
        with self._lock, on_all_ranks(wire, requests.EndVersion(staged.number, disk_name)):
            staged.value = part.finish(disk)
        return staged

    def _release_copies(self) -> None:
        """Lets the peers free the copies that rank 0 has dropped, to make room for a version."""
        request = requests.Release(self._handles.take_released_copies())
        send_request(self._wire, self._wire.peers, request)


class PeerVersions:
    """A peer's side of `RootVersions`."""

    def __init__(
        self,
        wire: Wire,
        sharding: Sharding,
        tensors: LearnerTensors,
        handles: PeerHandles,
        disk_named: Callable[[str], Disk],
    ) -> None:
        self._wire = wire
        self._sharding = sharding
        self._tensors = tensors
        self._handles = handles
        self._disk_named = disk_named

    def serve(self, request: requests.VersionRequest) -> None:
        """Carries out one of rank 0's requests about versions."""
        handles = self._handles
        answer = partial(reply, self._wire, Channel.VERSIONS)
        match request:
            case requests.Release(numbers):
                handles.release(numbers)
            case requests.FindAge(disk, fragment, by_age):
                answer(lambda: self._tensors.parts[fragment].age_on(self._disk_named(disk), by_age))
            case requests.ApplyPatches():
                answer(lambda: self._patch(request))
            case requests.BeginVersion(number, _, fragment, version):
                begin = self._tensors.begin_version
                cleared = self._disk(request.disk)
                answer(lambda: handles.put(number, begin(fragment, version, cleared)))
            case requests.TakeSlab(number, name, start, stop):
                part = handles.get(number)
                slab = range(start, stop)
                size = len(part.shards[name].indices(slab))
                part.put(
                    name, slab, self._wire.receive_array(Channel.VERSIONS, 0, size, np.float32)
                )
            case requests.EndVersion(number):
                part = handles.pop(number)
                kept = self._disk(request.disk)
                answer(lambda: handles.put(number, part.finish(kept)))
            case _:
                assert_never(request)

    def _patch(self, request: requests.ApplyPatches) -> int | None:
        """Receives the patches and stages its shards; returns their checksum or `UNSOUND`."""
        shapes = self._tensors.shapes[request.fragment]
        patches = []
        for codec in request.codecs:
            places = _byte_ranges(self._sharding, self._sharding.rank, sorted(shapes), codec)
            encoded = {
                name: (at.start, self._wire.receive_array(Channel.VERSIONS, 0, at.stop - at.start))
                for name, at in places.items()
            }
            patches.append(partial(_decode, shapes, codec, encoded))
        disk = self._disk_named(request.disk)
        own = self._tensors.patch_own(
            disk, request.fragment, request.base, patches, request.version
        )
        self._handles.put(request.number, own)
        if own is None:
            return UNSOUND
        return own.checksum if own else 0  # 0 if it has no shard of this fragment

    def _disk(self, name: str | None) -> Disk | None:
        return None if name is None else self._disk_named(name)


def _byte_ranges(
    sharding: Sharding, rank: int, names: Sequence[str], codec: str
) -> dict[str, slice]:
    """The bytes that a rank needs of each tensor of a patch."""
    places = {}
    for name in sorted(names):
        shard = sharding.of_rank[rank].get(name)
        if shard is not None:
            blocks = whole_blocks(shard, range(shard.part.elements))
            places[name] = byte_range(blocks, tensor_codec(codec, shard.shape))
    return places


def _decode(
    shapes: Mapping[str, tuple[int, ...]],
    codec: str,
    encoded: Mapping[str, tuple[int, Bytes]],
    name: str,
    first: int,
    stop: int,
) -> Floats:
    """Decodes a tensor of a patch from position `first` to `stop`.

    `encoded` has the bytes that this rank got of each tensor, and their offset in the tensor's.
    """
    codec = tensor_codec(codec, shapes[name])
    offset, payload = encoded[name]
    start, end = (encoded_bytes(at, codec) - offset for at in (first, stop))
    try:
        return decode(payload[start:end].data, codec, stop - first)
    except ValueError as error:
        raise BlobCorrupt(f"a patch of {name}: {error}") from None
