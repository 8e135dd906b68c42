"""Runs blob checks in threads and takes their results in the order of the tape."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from typing import Self

from decodiloco.merge.merge_pass import check_this_thread
from replay.errors import Differs, TapeCorrupt
from replay.verify.event_blobs import BlobCheck
from streams.errors import ChainBroken, Corrupt

QUEUED_CHECKS_PER_THREAD_MAX = 4
"""Enough to keep a thread busy, few enough to hold in memory."""


@dataclass(frozen=True, slots=True)
class Difference:
    """A difference from the tape: what differs, at which position, in which blob."""

    what: str
    position: int | None = None
    key: str | None = None


def difference_from(error: Corrupt) -> Difference:
    """The difference that an error reports."""
    match error:
        case Differs():
            return Difference(error.what, error.position, error.key)
        case TapeCorrupt() | ChainBroken():
            return Difference(str(error), error.position)
        case _:
            return Difference(str(error))


class CheckPool:
    """Blob checks in a bounded number of threads, with counts of what agreed.

    Queued checks hold no blobs, so memory is bounded by the merges that run. A blob that a merge
    reads is not read twice: its deferred check runs only when a difference follows it on the tape.
    """

    def __init__(self, threads: int) -> None:
        self.merges_checked = 0
        self.bytes_checked = 0
        self._queued_max = QUEUED_CHECKS_PER_THREAD_MAX * threads
        self._pool = ThreadPoolExecutor(threads, "verify", initializer=check_this_thread)
        self._pending: deque[tuple[BlobCheck, Future[int]]] = deque()
        self._deferred: dict[int, Callable[[], int]] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        """Cancels queued checks and waits for running ones."""
        self._pool.shutdown(cancel_futures=True)

    def submit(self, check: BlobCheck) -> None:
        """Queues a check; blocks while the queue is full. Raises as `collect` does."""
        self._pending.append((check, self._pool.submit(check.run)))
        self.collect(self._queued_max)

    def collect(self, pending_max: int = 0) -> None:
        """Takes the oldest results until at most `pending_max` checks are pending.

        Raises the Corrupt of the first check that failed.
        """
        while len(self._pending) > pending_max:
            check, result = self._pending.popleft()
            self.bytes_checked += result.result()
            self.merges_checked += check.is_merge
            if check.deferred is not None:
                self._deferred[check.position] = check.deferred
            for position in check.covers:
                self._deferred.pop(position, None)

    def first_difference(self, error: Corrupt) -> Corrupt:
        """The first difference on the tape, given the first that `collect` raised.

        An earlier blob may differ that the failed merge, or a later one, would have read.
        """
        failed_at = difference_from(error).position
        for position, check_deferred in self._deferred.items():
            if failed_at is None or position < failed_at:
                try:
                    check_deferred()
                except Corrupt as earlier:
                    return earlier
        return error
