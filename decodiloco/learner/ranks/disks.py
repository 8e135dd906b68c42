"""Reads the blobs of a checkpoint from the disks of other ranks, which may be on other machines.

Rank r has written blob r of a checkpoint. But every rank needs the notes of rank 0, and a replica
needs the tensors of the first one: `SharedDisks` serves that. `PeerDisk` lets rank 0 read another
rank's blob, to upload it.
"""

from __future__ import annotations

from collections.abc import Sequence
from threading import Lock
from typing import Any

from decodiloco.errors import BlobMissing
from decodiloco.learner.disk import Disk
from decodiloco.learner.ranks.requests import ReadDisk, send_request
from decodiloco.learner.ranks.wire import Channel, Wire, decode_error
from decodiloco.store.blobs import Part
from streams.errors import Corrupt

Range = tuple[str, int, int]


class PeerDisk:
    """A peer's disk, for rank 0. Holds the channel for one range at a time."""

    def __init__(self, wire: Wire, lock: Lock, name: str, rank: int) -> None:
        self._wire = wire
        self._lock = lock
        self._name = name  # of the disk, the same on all ranks
        self._rank = rank

    def read(self, key: str, start: int, stop: int, bypass_cache: bool = False) -> Part:
        """Reads a range of a blob from the peer's disk, or raises the peer's error."""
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
        # This rank's key; none if fewer ranks wrote the checkpoint.
        self._own = keys[wire.group.rank : wire.group.rank + 1]

    def __enter__(self) -> SharedDisks:
        return self

    def __exit__(self, *_: object) -> None:
        while self._exchange_once(None)[0]:
            pass

    def read(self, key: str, start: int, stop: int, bypass_cache: bool = False) -> Part:
        """Reads a range of a blob from this rank's disk, or else from the rank that wrote it."""
        if key in self._own or self._disk.has(key):
            return self._disk.read(key, start, stop)
        payload = self._exchange_once((key, start, stop))[1]
        if payload is None:
            raise BlobMissing(f"blob {key} is not on the disk of the rank that wrote it")
        return payload

    def _exchange_once(self, wanted: Range | None) -> tuple[bool, bytes | None]:
        """Makes one turn; returns whether any rank has asked, and the answer for this one."""
        wire = self._wire
        channel = Channel.CHECKPOINTS
        if wire.group.rank:
            wire.send(channel, [0], wanted)
            [ranges] = wire.receive(channel, [0])
            for asked_range in ranges:
                wire.send(channel, [0], self._answer(asked_range))
            return bool(ranges), wire.receive(channel, [0])[0][0] if wanted else None
        asked = [wanted, *(theirs for (theirs,) in wire.receive(channel, wire.peers))]
        ranges = list(dict.fromkeys(filter(None, asked)))
        wire.send(channel, wire.peers, *ranges)
        payloads: dict[Any, bytes | None] = {}
        for asked_range in ranges:
            answers = [self._answer(asked_range)]
            answers += [answer for (answer,) in wire.receive(channel, wire.peers)]
            payloads[asked_range] = next((answer for answer in answers if answer is not None), None)
        for rank in wire.peers:
            if asked[rank]:
                wire.send(channel, [rank], payloads[asked[rank]])
        return bool(ranges), payloads.get(wanted)

    def _answer(self, wanted: Range) -> bytes | None:
        """The bytes of this range, if it is in this rank's own blob and can be read."""
        try:
            return bytes(self._disk.read(*wanted)) if wanted[0] in self._own else None
        except Corrupt:
            return None
