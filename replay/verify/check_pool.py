"""Runs the blob checks of a recorded or a live run in threads, with results in tape order."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from itertools import dropwhile
from typing import NamedTuple

from decodiloco.merge.merge_pass import check_this_thread
from replay.errors import BlobGone, Differs, TapeCorrupt
from replay.tape.horizon import BlobHorizon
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


def check_horizon(run: str, gone: BlobGone, horizon: BlobHorizon) -> None:
    """Raises BeyondHorizon if retention deleted the blob: that is not a difference."""
    if gone.position is not None and not horizon.is_complete_at(gone.position):
        raise horizon.beyond_horizon(run, f"position {gone.position}") from gone


class QueuedCheck(NamedTuple):
    """A check, and the future of the bytes that it reads."""

    check: BlobCheck
    future: Future[int]


class CheckPool:
    """Blob checks in a bounded number of threads, with counts of what agreed.

    Queued checks hold no blobs, so memory holds only the merges that run and the newest versions.
    A blob that a merge reads is not read twice: its deferred check runs only when a difference
    follows it on the tape.
    """

    def __init__(self, threads: int) -> None:
        """Creates the threads that run blob checks, and the queue of their results."""
        self.merges_checked = 0
        self.bytes_checked = 0
        self.queued_max = QUEUED_CHECKS_PER_THREAD_MAX * threads
        self._pool = ThreadPoolExecutor(threads, "verify", initializer=check_this_thread)
        self._pending: deque[QueuedCheck] = deque()
        self._newest: dict[int, Future[int]] = {}  # the last check of each fragment
        # By position, the full checks of blobs that are left to the merge that will read them.
        self._deferred: dict[int, Callable[[], int]] = {}

    def close(self) -> None:
        """Cancels queued checks and waits for running ones."""
        self._pool.shutdown(cancel_futures=True)

    def submit(self, check: BlobCheck) -> Future[int]:
        """Queues a check, to run after the earlier checks of the same fragments.

        It needs the versions that those recompute. The caller keeps the queue near `queued_max`.
        """
        earlier = [
            self._newest[fragment] for fragment in check.fragments if fragment in self._newest
        ]
        future = self._pool.submit(_run_after, earlier, check)
        self._newest.update(dict.fromkeys(check.fragments, future))
        self._pending.append(QueuedCheck(check, future))
        return future

    def is_full(self) -> bool:
        return sum(not future.done() for _, future in self._pending) >= self.queued_max

    def has_passed(self, position: int) -> bool:
        """Whether all submitted checks up to this position were collected."""
        return not self._pending or self._pending[0].check.position > position

    def collect_ready(self) -> None:
        """Like `collect`, but stops at the first check that has not finished."""
        unfinished = dropwhile(lambda queued: queued.future.done(), self._pending)
        self.collect(pending_max=len(list(unfinished)))

    def collect(self, pending_max: int = 0) -> None:
        """Waits for the oldest checks until at most `pending_max` are pending, and counts them.

        A check may defer reading a whole blob to a later merge that reads it anyway; that merge's
        check then `covers` it. Raises the error of the first check that failed, which stays
        pending.
        """
        while len(self._pending) > pending_max:
            check, future = self._pending[0]
            self.bytes_checked += future.result()
            self._pending.popleft()
            if check.is_merge:
                self.merges_checked += 1
            if check.deferred is not None:
                self._deferred[check.position] = check.deferred
            for position in check.covers:
                self._deferred.pop(position, None)

    def first_difference(self, error: Corrupt) -> Corrupt:
        """Given one difference from the tape, finds the one that comes first on the tape.

        Checks run behind the reading of events, so a pending one may fail at an earlier position.
        And the full check of an earlier blob may have been deferred to a merge that now never
        passes.
        """
        try:
            self.collect()
        except Corrupt as earlier:
            error = earlier
        failed_at = difference_from(error).position
        for position, check_deferred in self._deferred.items():
            if failed_at is None or position < failed_at:
                try:
                    check_deferred()
                except Corrupt as earlier:
                    return earlier
        return error


def _run_after(earlier: list[Future[int]], check: BlobCheck) -> int:
    """Runs a check once the earlier checks of its fragments pass; their failure is its own."""
    for future in earlier:  # threads take checks in order, so these have begun
        future.result()
    return check.run()
