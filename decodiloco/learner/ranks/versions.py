"""A version for several ranks: rank 0 downloads, and each rank patches and keeps its own shards.

Patches pass between ranks in their codec. Only a whole version, as on joining, passes as float32.

`SharedDisks` reads from the disks of other ranks, which may be on other machines. Rank r has
written blob r of a checkpoint. But every rank needs the notes of rank 0, and a replica needs the
tensors of the first one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from threading import Lock
from typing import Any, assert_never

import numpy as np

from decodiloco.errors import BlobCorrupt, BlobMissing
from decodiloco.exact import Floats, checksum
from decodiloco.learner.device_link import HostTensors
from decodiloco.learner.disk import Disk
from decodiloco.learner.ranks import requests
from decodiloco.learner.ranks.requests import (
    PeerHandles,
    ReadDisk,
    RootHandles,
    on_all_ranks,
    reply,
    send_request,
)
from decodiloco.learner.ranks.sharding import Sharding
from decodiloco.learner.ranks.wire import Channel, Wire, decode_error
from decodiloco.learner.tensors import share
from decodiloco.learner.tensors.model import Bases, Handle, LearnerTensors
from decodiloco.learner.tensors.version_part import Version, read_slabs, whole_blocks
from decodiloco.store.blobs import Part
from decodiloco.store.byte_buffer import Bytes
from decodiloco.store.formats.codecs import byte_range, decode, encoded_bytes, tensor_codec
from decodiloco.store.formats.tensors import RangeReader
from streams.errors import Corrupt

UNSOUND = -1  # a peer's reply in place of a checksum, if its base or a patch is corrupt

Range = tuple[str, int, int]


class RootVersions:
    """Rank 0's side, for any thread; see the methods of these names in `LearnerTensors`.

    A version counts as fetched when every rank has staged its shards.
    """

    def __init__(
        self, wire: Wire, sharding: Sharding, tensors: LearnerTensors, handles: RootHandles
    ) -> None:
        self._wire, self._sharding, self._handles = wire, sharding, handles
        self._tensors, self._lock = tensors, Lock()

    def ages_on_disks(
        self, disk: Disk, fragment: int, by_age: Sequence[Version]
    ) -> list[int] | None:
        request = requests.FindAge(disk.name, fragment, list(by_age))
        with self._lock, on_all_ranks(self._wire, request) as ages:
            ages.append(self._tensors.parts[fragment].age_on(disk, by_age))
        return None if None in ages else ages

    def patch(
        self, disk: Disk, fragment: int, bases: Bases, version: Version
    ) -> Handle[HostTensors] | None:
        wire, staged = self._wire, self._handles.new(HostTensors())
        with self._lock:
            self._release_copies()
            for rank, (base, patches) in enumerate(bases[1:], 1):
                codecs = [patch.codec for patch in patches]
                request = requests.ApplyPatches(
                    staged.number, disk.name, fragment, base, codecs, version
                )
                send_request(wire, [rank], request)
                for patch in patches:
                    for name, at in _places(self._sharding, rank, patch.names, patch.codec).items():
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
        if None not in (wanted, *checksums) and checksum(checksums) != wanted:
            disk.report_bad_patch(BlobCorrupt(f"the patches to {version.key} give another sum"))
            return None
        staged.value = own
        return staged

    def download(
        self, store: RangeReader, fragment: int, version: Version, disk: Disk | None
    ) -> Handle[HostTensors]:
        wire, staged = self._wire, self._handles.new(HostTensors())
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
        request = requests.Release(self._handles.take_released_copies())
        send_request(self._wire, self._wire.peers, request)


class PeerVersions:
    """The side of another rank."""

    def __init__(
        self,
        wire: Wire,
        sharding: Sharding,
        tensors: LearnerTensors,
        handles: PeerHandles,
        disk_named: Callable[[str], Disk],
    ) -> None:
        self._wire, self._sharding, self._tensors = wire, sharding, tensors
        self._handles, self._disk_named = handles, disk_named

    def serve(self, request: requests.VersionRequest) -> None:
        handles, answer = self._handles, partial(reply, self._wire, Channel.VERSIONS)
        match request:
            case requests.Release(numbers):
                handles.release(numbers)
            case requests.FindAge(disk, fragment, by_age):
                answer(lambda: self._tensors.parts[fragment].age_on(self._disk_named(disk), by_age))
            case requests.ApplyPatches():
                answer(lambda: self._patch(request))
            case requests.BeginVersion(number, _, fragment, version):
                begin, cleared = self._tensors.begin_version, self._disk(request.disk)
                answer(lambda: handles.put(number, begin(fragment, version, cleared)))
            case requests.TakeSlab(number, name, start, stop):
                part, slab = handles.get(number), range(start, stop)
                size = len(part.shards[name].indices(slab))
                part.put(
                    name, slab, self._wire.receive_array(Channel.VERSIONS, 0, size, np.float32)
                )
            case requests.EndVersion(number):
                part, kept = handles.pop(number), self._disk(request.disk)
                answer(lambda: handles.put(number, part.finish(kept)))
            case _:
                assert_never(request)

    def _patch(self, request: requests.ApplyPatches) -> int | None:
        """The checksum of this rank's shards."""
        shapes, patches = self._tensors.shapes[request.fragment], []
        for codec in request.codecs:
            places = _places(self._sharding, self._sharding.rank, sorted(shapes), codec)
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
        return UNSOUND if own is None else own.checksum if own else 0

    def _disk(self, name: str | None) -> Disk | None:
        return None if name is None else self._disk_named(name)


def _places(sharding: Sharding, rank: int, names: Sequence[str], codec: str) -> dict[str, slice]:
    """The bytes that a rank needs of each tensor of a patch."""
    places = {}
    for name in sorted(names):
        if (each := sharding.of_rank[rank].get(name)) is not None:
            blocks = whole_blocks(each, range(each.part.elements))
            places[name] = byte_range(blocks, tensor_codec(codec, each.shape))
    return places


def _decode(
    shapes: Mapping[str, tuple[int, ...]],
    codec: str,
    encoded: Mapping[str, tuple[int, Bytes]],
    name: str,
    first: int,
    stop: int,
) -> Floats:
    """A `Patch`, from each tensor's bytes and their offset."""
    codec, (offset, payload) = tensor_codec(codec, shapes[name]), encoded[name]
    start, end = (encoded_bytes(at, codec) - offset for at in (first, stop))
    try:
        return decode(payload[start:end].data, codec, stop - first)
    except ValueError as error:
        raise BlobCorrupt(f"a patch of {name}: {error}") from None


class PeerDisk:
    """A peer's disk, for rank 0. Holds the channel for one range at a time."""

    def __init__(self, wire: Wire, lock: Lock, name: str, rank: int) -> None:
        self._wire, self._lock, self._name, self._rank = wire, lock, name, rank

    def read(self, key: str, start: int, stop: int, bypass_cache: bool = False) -> Part:
        """See `Disk.read`."""
        with self._lock:
            send_request(self._wire, [self._rank], ReadDisk(self._name, key, start, stop))
            [(error, payload)] = self._wire.receive(Channel.CHECKPOINTS, [self._rank])
        if error is not None:
            raise decode_error(error)
        return bytes(payload)


class SharedDisks:
    """The disks of all ranks as one reader. All ranks enter it together.

    Ranges that a rank lacks are exchanged in turns, through rank 0. In a turn every rank asks for
    one range or none, and answers for its own blob. A rank that is done takes part until all are.
    """

    def __init__(self, wire: Wire, disk: Disk, keys: Sequence[str]) -> None:
        self._wire = wire
        self._disk = disk
        self._own = keys[wire.group.rank : wire.group.rank + 1]

    def __enter__(self) -> SharedDisks:
        return self

    def __exit__(self, *_: object) -> None:
        while self._turn(None)[0]:
            pass

    def read(self, key: str, start: int, stop: int, bypass_cache: bool = False) -> Part:
        """See `Disk.read`."""
        if key in self._own or self._disk.has(key):
            return self._disk.read(key, start, stop)
        payload = self._turn((key, start, stop))[1]
        if payload is None:
            raise BlobMissing(f"blob {key} is not on the disk of the rank that wrote it")
        return payload

    def _turn(self, wanted: Range | None) -> tuple[bool, bytes | None]:
        """Whether any rank has asked for a range, and the answer for this one."""
        wire, channel = self._wire, Channel.CHECKPOINTS
        if wire.group.rank:
            wire.send(channel, [0], wanted)
            [ranges] = wire.receive(channel, [0])
            for each in ranges:
                wire.send(channel, [0], self._answer(each))
            return bool(ranges), wire.receive(channel, [0])[0][0] if wanted else None
        asked = [wanted, *(each for (each,) in wire.receive(channel, wire.peers))]
        ranges = list(dict.fromkeys(each for each in asked if each))
        wire.send(channel, wire.peers, *ranges)
        found: dict[Any, bytes | None] = {}
        for each in ranges:
            answers = [self._answer(each), *(one for (one,) in wire.receive(channel, wire.peers))]
            found[each] = next((one for one in answers if one is not None), None)
        for rank in wire.peers:
            if asked[rank]:
                wire.send(channel, [rank], found[asked[rank]])
        return bool(ranges), found.get(wanted)

    def _answer(self, wanted: Range) -> bytes | None:
        try:
            return bytes(self._disk.read(*wanted)) if wanted[0] in self._own else None
        except Corrupt:
            return None
