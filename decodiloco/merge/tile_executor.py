"""Runs the work on a tensor's tiles: in the calling thread or in a thread pool."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

PENDING_PER_THREAD = 2


class TileExecutor:
    """Without a pool, `submit` runs the work at once. With one, at most so many tiles wait."""

    def __init__(self, pool: ThreadPoolExecutor | None = None, threads: int = 0) -> None:
        self._pool = pool
        self._pending_max = PENDING_PER_THREAD * threads
        self._pending: deque[Future[None]] = deque()

    def submit(self, work: Callable[[], None]) -> None:
        """Run the work now or later. A later call raises what it raised in another thread."""
        if self._pool is None:
            work()
            return
        if len(self._pending) >= self._pending_max:
            self._pending.popleft().result()
        self._pending.append(self._pool.submit(work))

    def wait(self) -> None:
        """Wait until all submitted work is done."""
        while self._pending:
            self._pending.popleft().result()
