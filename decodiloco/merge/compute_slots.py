"""Limits how many merges compute at once. A merge that waits for blobs frees its slot meanwhile."""

from __future__ import annotations

import asyncio
from collections import deque
from concurrent.futures import Future
from threading import Lock

from decodiloco.config import HereConfig
from decodiloco.process.host import REAL_HOST, Host
from decodiloco.process.resources import usable_cores

# Per syncer or merger process. Each merge may use all cores and holds a fragment's buffers, so more
# at once would mostly cost memory.
CONCURRENT_MERGES_MAX = 2
# A job that waits for blobs holds a thread but no slot, so far more of them may exist.
WAITING_JOBS_MAX = 64
# Each thread costs a self-test and tiles in memory in every merge. `here.threads` overrides this.
DEFAULT_THREADS_MAX = 16


def merge_threads(here: HereConfig) -> int:
    """The threads of one merge: by default all cores, since it often is the only one running."""
    is_stated = "threads" in here.model_fields_set
    return here.threads if is_stated else min(usable_cores(), DEFAULT_THREADS_MAX)


class ComputeSlots:
    """A semaphore for jobs that compute: hold it with `with`."""

    def __init__(self, jobs: int, host: Host = REAL_HOST) -> None:
        self._wait = host.wait
        self._free = jobs  # the number of free slots
        self._queue: deque[Future[None]] = deque()  # one future for each job that waits for a slot
        self._closed: Future[None] = Future()  # cancelled by `close`
        self._lock = Lock()

    def __enter__(self) -> ComputeSlots:
        self._acquire()
        return self

    def __exit__(self, *_: object) -> None:
        self._release()

    def close(self) -> None:
        """Cancel jobs that sleep or will sleep."""
        self._closed.cancel()

    def raise_if_closed(self) -> None:
        """Raise CancelledError after `close`: for long jobs that never sleep."""
        if self._closed.done():
            raise asyncio.CancelledError

    def sleep_without_slot(self, seconds: float) -> None:
        """Sleep while another job uses the slot. Raises CancelledError after `close`."""
        self._release()
        closed = self._wait(self._closed, seconds)
        self._acquire()
        if closed:
            raise asyncio.CancelledError

    def _acquire(self) -> None:
        """Takes a free slot, or waits until one is handed over, in the order of arrival."""
        with self._lock:
            if self._free:
                self._free -= 1
                return
            turn: Future[None] = Future()
            self._queue.append(turn)
        self._wait(turn, None)

    def _release(self) -> None:
        """Hands the slot to the job that has waited longest, or else frees it."""
        with self._lock:
            if self._queue:
                self._queue.popleft().set_result(None)
            else:
                self._free += 1
