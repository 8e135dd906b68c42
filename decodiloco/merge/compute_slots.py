"""Limits how many merges compute at once. A merge that waits for blobs frees its slot meanwhile."""

from __future__ import annotations

import asyncio
from threading import Event, Semaphore
from types import TracebackType

CONCURRENT_MERGES_MAX = 2  # computing in one process, of a syncer or a merger
WAITING_JOBS_MAX = 64  # jobs waiting for blobs in one process


class ComputeSlots:
    """A semaphore for jobs that compute: hold it with `with`."""

    def __init__(self, jobs: int) -> None:
        self._free = Semaphore(jobs)
        self._closed = Event()

    def __enter__(self) -> ComputeSlots:
        self._free.acquire()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._free.release()

    def close(self) -> None:
        """Cancel jobs that sleep or will sleep."""
        self._closed.set()

    def raise_if_closed(self) -> None:
        """Raise CancelledError after `close`: for long jobs that never sleep."""
        if self._closed.is_set():
            raise asyncio.CancelledError

    def sleep_without_slot(self, seconds: float) -> None:
        """Sleep while another job uses the slot. Raises CancelledError after `close`."""
        self._free.release()
        closed = self._closed.wait(seconds)
        self._free.acquire()
        if closed:
            raise asyncio.CancelledError
