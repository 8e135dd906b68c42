"""Removes what killed writers leave behind: parts of S3 uploads, temporary files in a folder.

No key names them, so retention does not see them. A writer whose upload is removed while it runs
gets StoreUnreachable and uploads the blob again.
"""

from __future__ import annotations

import asyncio
from typing import Protocol, runtime_checkable

from decodiloco.process.host import Host
from decodiloco.store.blobs import BlobStore
from decodiloco.store.keys import prefixes_of
from streams.errors import Failure

# For unfinished uploads to be aborted; then: the process continues without waiting.
UPLOADS_ABORT_SECONDS_MAX = 5.0
LEARNER_KINDS = ("delta", "checkpoint")
LARGE_KINDS = (*LEARNER_KINDS, "global", "outer", "snapshot")


@runtime_checkable
class StagingStore(Protocol):
    """A store that writes a blob in several steps."""

    def abort_uploads(self, prefix: str, idle_seconds: float) -> int:
        """Remove the uploads below `prefix` that have been idle for so long; return how many."""


class UploadCleaner:
    """Aborts the unfinished uploads of a run, or of one learner. A failure is only logged."""

    def __init__(self, store: BlobStore, host: Host, run: str, learner: str = "") -> None:
        """With `learner`, it cleans only that learner's uploads; else all, for a syncer."""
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
        """Aborts the uploads that have been idle for so long; 0 aborts all.

        Waits `UPLOADS_ABORT_SECONDS_MAX` at most; a slow cleanup continues in its thread.
        """
        if not isinstance(self._store, StagingStore):
            return
        executor = self._host.daemon_executor(1, "abort-uploads")
        running = asyncio.wrap_future(executor.submit(self._abort, self._store, idle_seconds))
        try:
            done, _ = await asyncio.wait({running}, timeout=UPLOADS_ABORT_SECONDS_MAX)
            if done:
                running.result()
        finally:
            running.cancel()
            executor.shutdown(wait=False)

    def _abort(self, store: StagingStore, idle_seconds: float) -> None:
        """Aborts the idle uploads below each prefix, and warns only of the first failure."""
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
