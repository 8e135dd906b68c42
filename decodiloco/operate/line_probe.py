"""Measures the line to the store with random blobs of a fragment's size."""

from __future__ import annotations

import secrets
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from blake3 import blake3

from decodiloco.config.times import LINE_PROBE_SECONDS_MAX
from decodiloco.errors import Disagreement, StoreDenied
from decodiloco.learner.machine.turns import UPLOADS_AT_ONCE
from decodiloco.store.blobs import BlobStore

SMALL_BYTES, FIRST_BYTES, BLOB_BYTES_MAX = 1024, 64 * 1024, 64 * 1024 * 1024
REQUESTS = 3
# One direction ends at the first of these limits, or after its time.
BATCHES_MAX, BYTES_MAX = 24, 256 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class MeasuredLine:
    """Bytes per second, the time of a small request, and how many blobs could not be deleted."""

    up: float
    down: float
    request_seconds: float
    blobs_left: int


def measure_line(store: BlobStore, prefix: str, up_bytes: int, down_bytes: int) -> MeasuredLine:
    """Puts and reads blobs below `prefix`. Raises Disagreement if one does not read as written."""
    keys: list[str] = []
    newest: list[tuple[str, bytes]] = []
    noise = secrets.token_bytes(min(BLOB_BYTES_MAX, max(SMALL_BYTES, up_bytes)))

    def put(size: int) -> None:
        payload = secrets.token_bytes(16) + noise[16:size]
        key = prefix + blake3(payload).hexdigest()[:16]
        store.put(key, [payload])
        keys.append(key)
        newest[:] = [(key, payload)]

    def read(size: int) -> None:
        key, payload = newest[0]
        if bytes(store.read(key, 0, size)) != payload[:size]:
            raise Disagreement(f"blob {key} does not read as written")

    with ThreadPoolExecutor(UPLOADS_AT_ONCE) as pool:

        def batch_seconds(transfer: Callable[[int], None], size: int) -> float:
            began_seconds = time.monotonic()
            list(pool.map(transfer, [size] * UPLOADS_AT_ONCE))
            return time.monotonic() - began_seconds

        batch_seconds(put, SMALL_BYTES)  # opens the connections
        store.put(newest[0][0], [newest[0][1]])  # retries repeat a put, so the store must allow it
        request = statistics.median(batch_seconds(read, SMALL_BYTES) for _ in range(REQUESTS))
        up = steady_rate(lambda size: batch_seconds(put, size), len(noise))
        down_bytes = min(down_bytes, len(newest[0][1]))
        down = steady_rate(lambda size: batch_seconds(read, size), down_bytes)
    return MeasuredLine(up, down, request, _delete(store, keys))


def steady_rate(batch_seconds: Callable[[int], float], size_max: int) -> float:
    """Bytes per second over the last half of the time, when a token bucket's burst is spent.

    A batch is as many transfers as a learner has under way. Their size doubles up to `size_max`,
    so that a slow line is not held for minutes.
    """
    batches: list[tuple[int, float]] = []
    size, spent, moved = min(FIRST_BYTES, size_max), 0.0, 0
    while len(batches) < BATCHES_MAX and moved < BYTES_MAX:
        seconds = max(1e-9, batch_seconds(size))
        batches.append((UPLOADS_AT_ONCE * size, seconds))
        spent, moved = spent + seconds, moved + UPLOADS_AT_ONCE * size
        if spent + seconds > LINE_PROBE_SECONDS_MAX:
            break
        if spent + 2 * seconds <= LINE_PROBE_SECONDS_MAX:
            size = min(2 * size, size_max)
    late_bytes, late_seconds = 0, 0.0
    for size, seconds in reversed(batches):
        if late_bytes and late_seconds + seconds > spent / 2:
            break
        late_bytes, late_seconds = late_bytes + size, late_seconds + seconds
    return late_bytes / late_seconds


def _delete(store: BlobStore, keys: list[str]) -> int:
    """Returns how many blobs stay: not every role may delete."""
    for count, key in enumerate(keys):
        try:
            store.delete(key)
        except StoreDenied:
            return len(keys) - count
    return 0
