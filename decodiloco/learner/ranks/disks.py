"""Reads from the disks of other ranks, which may be on other machines.

Rank r has written blob r of a checkpoint. But every rank needs the notes of rank 0, and a replica
needs the tensors of the first one.
"""

from __future__ import annotations

from collections.abc import Sequence
from threading import Lock
from typing import Any

from decodiloco.errors import BlobMissing
from decodiloco.learner.disk import Disk
from decodiloco.learner.ranks.failures import decode_error
from decodiloco.learner.ranks.requests import ReadDisk, send_request
from decodiloco.learner.ranks.wire import Channel, Wire
from decodiloco.store.blobs import Part
from streams.errors import Corrupt

Range = tuple[str, int, int]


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
