"""Tools for tampering with the blobs and the tape file of a finished run."""

from __future__ import annotations

import os
import random
import shutil
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from blake3 import blake3

from decodiloco.store.keys import (
    global_key,
    key_of_checkpoint,
    key_of_offer,
    opening_key,
    snapshot_key,
)
from decodiloco.store.run.named_blobs import blobs_named_by
from decodiloco.store.run.opening import decode_opening
from replay.tape.file import MAGIC
from replay.tape.source import find_source
from streams.codec import digest_of
from streams.envelope import Envelope
from streams.events import (
    CheckpointStored,
    DeltaOffered,
    FragmentMerged,
    MergeAbandoned,
    RunOpened,
    SnapshotStored,
    VersionStored,
)
from streams.framing import LENGTH, SEAL_BYTES, encode_seal

SMALL_KINDS = ("opening", "report", "snapshot")


def linked_copy(folder: Path, to: Path) -> Path:
    """Copies a run folder with hard links. Change the copy only with `put`."""
    return Path(shutil.copytree(folder, to, copy_function=os.link))


def put(path: Path, data: bytes) -> None:
    """Replaces a file without changing its other hard links."""
    path.unlink()
    path.write_bytes(data)


def changed(data: bytes, at: int, rng: random.Random) -> bytes:
    """Changes the byte at an offset to another random value."""
    return data[:at] + bytes([data[at] ^ rng.randrange(1, 256)]) + data[at + 1 :]


def named_blobs(folder: Path) -> Mapping[str, list[str]]:
    """The keys of all blobs on a tape by kind, except those recorded as missing or corrupt."""
    tape = list(find_source(folder / "run.tape").envelopes())
    broken = {
        each.position
        for envelope in tape
        if isinstance(envelope.event, FragmentMerged | MergeAbandoned)
        for each in envelope.event.left_out
        if each.reason.startswith(("missing", "corrupt"))
    }
    kinds: dict[str, list[str]] = {}
    for envelope in tape:
        if envelope.position not in broken:
            for kind, key in _named_by(folder, envelope):
                kinds.setdefault(kind, []).append(key)
    return kinds


def _named_by(folder: Path, envelope: Envelope) -> Iterator[tuple[str, str]]:
    run = find_source(folder / "run.tape").run
    match envelope.event:
        case RunOpened() as event:
            key = opening_key(run, event.opening)
            yield "opening", key
            payload = (folder / "store" / key).read_bytes()
            for fragment, manifest in enumerate(decode_opening(payload, event.opening).fragments):
                yield "global", global_key(run, fragment, 0, manifest)
        case DeltaOffered() as event:
            yield "delta", key_of_offer(run, event)
        case FragmentMerged() | VersionStored() as event:
            for key, _ in blobs_named_by(run, event):
                if (folder / "store" / key).exists():  # or a later version has replaced it
                    yield key.split("/")[1].replace("outer", "momentum"), key
        case CheckpointStored() as event:
            yield "checkpoint", key_of_checkpoint(run, event)
        case SnapshotStored() as event:
            yield "snapshot", snapshot_key(run, event.position, event.manifest)
        case _:
            pass


def random_offset(kind: str, data: bytes, part: str, rng: random.Random) -> int:
    """A random offset in a blob's header or payload. Small blobs have no header."""
    if kind in SMALL_KINDS:
        return rng.randrange(len(data))
    header = 8 + int.from_bytes(data[:8], "little")
    return rng.randrange(header) if part == "header" else rng.randrange(header, len(data))


@dataclass(frozen=True)
class TapeParts:
    """The parts of a sealed tape file. Each record includes its length prefix."""

    header: bytes
    records: tuple[bytes, ...]
    seal: bytes

    @classmethod
    def of(cls, data: bytes) -> TapeParts:
        start = len(MAGIC) + 2
        at = start + LENGTH.size + LENGTH.unpack_from(data, start)[0]
        header, records = data[:at], []
        while length := LENGTH.unpack_from(data, at)[0]:
            records.append(data[at : at + LENGTH.size + length])
            at += LENGTH.size + length
        assert len(data) - at == SEAL_BYTES
        return cls(header, tuple(records), data[at:])

    def joined(self) -> bytes:
        """The file's bytes with the original seal."""
        return b"".join((self.header, *self.records, self.seal))

    def sealed(self) -> bytes:
        """The file's bytes with a recomputed seal, even if the hash chain is broken."""
        body = b"".join((self.header, *self.records))
        last = digest_of(self.records[-1][LENGTH.size :])
        return body + encode_seal(len(self.records), last, blake3(body))
