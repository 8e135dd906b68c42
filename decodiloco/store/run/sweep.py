"""Deletes from a run's store what is no longer needed.

`read_blob_events` and `delete_blobs` are the I/O of retention: they read events and delete blobs.
`retention` decides which ones. A sweep can be interrupted and repeated: the tape decides what goes,
and deleting is idempotent.

`UploadCleaner` removes what killed writers leave behind: parts of S3 uploads, temporary files in a
folder. No key names them, so retention does not see them. A writer whose upload is removed while it
runs gets StoreUnreachable and uploads the blob again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Protocol, runtime_checkable

from decodiloco.process.host import Host
from decodiloco.store.blobs import BlobStore
from decodiloco.store.keys import prefixes_of
from decodiloco.store.run.retention import PositionedBlobEvent, has_deletable_blobs
from streams.envelope import Envelope
from streams.errors import Failure
from streams.tape import BATCH_MAX, Tape, read_existing

# For unfinished uploads to be aborted; then: the process continues without waiting.
UPLOADS_ABORT_SECONDS_MAX = 5.0
LEARNER_KINDS = ("delta", "checkpoint")
LARGE_KINDS = (*LEARNER_KINDS, "global", "outer", "snapshot")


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


@runtime_checkable
class StagingStore(Protocol):
    """A store that writes a blob in several steps."""

    def abort_uploads(self, prefix: str, idle_seconds: float) -> int:
        """Remove the uploads below `prefix` that have been idle for so long; return how many."""


class UploadCleaner:
    """Aborts the unfinished uploads of a run, or of one learner. A failure is only logged."""

    def __init__(self, store: BlobStore, host: Host, run: str, learner: str = "") -> None:
        prefixes = prefixes_of(run)
        if learner:
            self._prefixes = [f"{prefixes[kind]}{learner}/" for kind in LEARNER_KINDS]
        else:
            self._prefixes = [prefixes[kind] for kind in LARGE_KINDS]
        self._store = store
        self._host = host
        self._log = host.logger("learner" if learner else "syncer")
        self._has_warned = False

    async def abort(self, idle_seconds: float) -> None:
        """Waits `UPLOADS_ABORT_SECONDS_MAX` at most; a slow cleanup continues in its thread."""
        if not isinstance(self._store, StagingStore):
            return
        executor = self._host.daemon_executor(1, "abort-uploads")
        running = asyncio.wrap_future(executor.submit(self._abort, self._store, idle_seconds))
        try:
            if (await asyncio.wait({running}, timeout=UPLOADS_ABORT_SECONDS_MAX))[0]:
                running.result()
        finally:
            running.cancel()
            executor.shutdown(wait=False)

    def _abort(self, store: StagingStore, idle_seconds: float) -> None:
        try:
            for prefix in self._prefixes:
                if count := store.abort_uploads(prefix, idle_seconds):
                    self._log.info("aborted unfinished uploads", prefix=prefix, uploads=count)
        except Failure as error:
            if not self._has_warned:
                self._has_warned = True
                self._log.warning(
                    "cannot clean up unfinished uploads; a bucket then needs the lifecycle rule "
                    "AbortIncompleteMultipartUpload",
                    error=str(error),
                )
