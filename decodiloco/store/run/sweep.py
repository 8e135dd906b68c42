"""The I/O of retention: reads events and deletes blobs. `retention` decides which ones.

A sweep can be interrupted and repeated: the tape decides what goes, and deleting is idempotent.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from decodiloco.store.blobs import BlobStore
from decodiloco.store.run.retention import PositionedBlobEvent, has_deletable_blobs
from streams.envelope import Envelope
from streams.tape import BATCH_MAX, Tape, read_existing


async def read_blob_events(
    tape: Tape, kept: Iterable[int], after: int, last: int
) -> list[PositionedBlobEvent]:
    """The events with deletable blobs at the `kept` positions and in the range (after, last].

    Raises ChainBroken if one is missing, since skipping a kept event could delete its blobs.
    """
    found: list[PositionedBlobEvent] = []
    for position in kept:
        found += _with_deletable_blobs(await read_existing(tape, position - 1, 1))
    while after < last:
        records = await read_existing(tape, after, min(BATCH_MAX, last - after))
        found += _with_deletable_blobs(records)
        after = records[-1].position
    return found


def delete_blobs(store: BlobStore, keys: Iterable[str], check: Callable[[], None]) -> None:
    """Deletes these blobs. `check` is called before each, and may raise.

    Raises StoreUnreachable or StoreDenied; what was deleted by then stays deleted.
    """
    for key in keys:
        check()
        store.delete(key)


def _with_deletable_blobs(records: Iterable[Envelope]) -> list[PositionedBlobEvent]:
    return [
        PositionedBlobEvent(record.position, record.event)
        for record in records
        if has_deletable_blobs(record.event)
    ]
