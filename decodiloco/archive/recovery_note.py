"""The note that a recovery leaves in the store: which blobs belong to events that were given up.

Those blobs stay, so that a recording of the lost events can be verified. Without the note they
would prove at every start that the tape is an old copy.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from blake3 import blake3

from decodiloco.archive.numbered_keys import PAGE_KEYS, number_of
from decodiloco.errors import BlobCorrupt, StoreDenied
from decodiloco.store.blobs import BlobStore
from decodiloco.store.keys import prefixes_of, recovery_key
from streams.manifest import Manifest

_NAME = re.compile(r"([0-9]+)-([0-9]+)-([0-9]+)-([0-9]+)-[0-9a-f]{16}")


class RecoveryNote(NamedTuple):
    """The run's `number`th recovery resumed at `position`; it replaces all earlier notes.

    `snapshot` and `round` are the highest snapshot position and merged round that it gave up.
    """

    number: int = 0
    position: int = 0
    snapshot: int = 0
    round: int = 0
    key: str = ""


def newest_note(store: BlobStore, run: str) -> RecoveryNote:
    """All zeros for a run that was never recovered."""
    prefix, newest = prefixes_of(run)["recovery"], RecoveryNote()
    for key in store.keys_after(prefix, "", PAGE_KEYS):
        if match := _NAME.fullmatch(key, len(prefix)):
            number, position, snapshot, round_ = map(int, match.groups())
            newest = max(newest, RecoveryNote(number, position, snapshot, round_, key))
    return newest


def read_given_up_keys(store: BlobStore, note: RecoveryNote) -> frozenset[str]:
    """The keys in a note; none if these credentials may not read it. Raises BlobCorrupt."""
    try:
        payload = bytes(store.read(note.key, 0, store.size(note.key) or 0))
    except StoreDenied:
        return frozenset()
    if not note.key.endswith(blake3(payload).hexdigest()[:16]):
        raise BlobCorrupt(
            f"blob {note.key} in {store.url} does not match its digest; delete it, then run "
            "`decodiloco restore --give-up-lost-events`"
        )
    return frozenset(payload.decode().split())


def write_note(store: BlobStore, run: str, position: int, round_: int) -> None:
    """Gives up the snapshots after a position and the reports after a round. Lists them all."""
    prefixes, before = prefixes_of(run), newest_note(store, run)
    keys: list[str] = []
    numbers = [before.number + 1, position]
    for prefix, floor in ((prefixes["snapshot"], position), (prefixes["report"], round_)):
        lost = [key for key in store.keys(prefix) if number_of(key, prefix) > floor]
        numbers.append(max((number_of(key, prefix) for key in lost), default=0))
        keys += lost
    if keys or before.key:
        payload = "\n".join(keys).encode() + b"\n"
        manifest = Manifest(bytes=len(payload), digest=blake3(payload).digest(), codec="text")
        store.put(recovery_key(run, numbers, manifest), [payload])
