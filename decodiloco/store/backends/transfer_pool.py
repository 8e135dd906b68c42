"""Moves the parts of large blobs over as many connections as the host and its network can fill.

A bucket serves one connection at under 100 MB/s, so a host in a data centre needs dozens. On a slow
network they would gain nothing, and crowd out heartbeats. So a pool starts with a few, adds one for
each part that moves fast, and drops one for each that does not.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait

from decodiloco.process.resources import free_memory_bytes, usable_cores

CONNECTIONS_MIN = 4
CONNECTIONS_MAX = 64
CONNECTIONS_PER_CORE = 2
CONNECTION_BYTES = 32 * 1024 * 1024  # a part, and the client's copy of it
FREE_MEMORY_FRACTION = 1 / 8
FAST_BYTES_PER_SECOND = 8e6  # of one connection, so a pool grows from 256 Mbit/s on


def host_connections() -> int:
    """The most connections in one direction that this process has cores and memory for."""
    by_cores = CONNECTIONS_PER_CORE * usable_cores()
    by_memory = int(FREE_MEMORY_FRACTION * free_memory_bytes() / CONNECTION_BYTES)
    return max(CONNECTIONS_MIN, min(by_cores, by_memory, CONNECTIONS_MAX))


class TransferPool:
    """Serves all blobs of a store in one direction: a home downloads faster than it uploads."""

    def __init__(self, connections_max: int, clock: Callable[[], float] = time.monotonic) -> None:
        self.connections = CONNECTIONS_MIN  # the parts that may be under way
        self._connections_max = connections_max
        self._clock = clock
        self._threads = ThreadPoolExecutor(connections_max, thread_name_prefix="transfer")
        self._changed = threading.Condition()
        self._parts_queued = 0
        self._parts_ended = 0

    def map[T](self, move: Callable[[int, int], T], starts: range) -> list[T]:
        """Calls `move(start, stop)` for each part of a range of bytes, and returns the results.

        Parts are queued only as connections come free, so that another caller's small blob does
        not wait behind all of a large one. After a failure no more are queued. No part is under
        way when this returns.
        """
        futures: list[Future[T]] = []
        running: set[Future[T]] = set()
        try:
            for start in starts:
                while len(running) >= self.connections:
                    done, running = wait(running, return_when=FIRST_COMPLETED)
                    for future in done:
                        future.result()
                stop = min(start + starts.step, starts.stop)
                futures.append(self._threads.submit(self._move_in_turn, move, start, stop))
                running.add(futures[-1])
            return [future.result() for future in futures]
        finally:
            wait([future for future in futures if not future.cancel()])

    def close(self) -> None:
        self._threads.shutdown()

    def _move_in_turn[T](self, move: Callable[[int, int], T], start: int, stop: int) -> T:
        """Moves one part once a connection is free, then adjusts the number of connections.

        A part that moved fast allows one more connection, and a slow or failed one takes one away.
        """
        with self._changed:
            turn = self._parts_queued  # parts start in the order in which they came
            self._parts_queued += 1
            self._changed.wait_for(lambda: turn < self._parts_ended + self.connections)
        due_seconds = self._clock() + (stop - start) / FAST_BYTES_PER_SECOND
        was_fast = False
        try:
            result = move(start, stop)
            was_fast = self._clock() <= due_seconds
            return result
        finally:
            with self._changed:
                wanted = self.connections + (1 if was_fast else -1)
                self.connections = max(CONNECTIONS_MIN, min(wanted, self._connections_max))
                self._parts_ended += 1
                self._changed.notify_all()
