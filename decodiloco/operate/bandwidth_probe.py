"""Measures the latency to the store with tiny blobs, and the bandwidth with large ones."""

from __future__ import annotations

import math
import secrets
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from blake3 import blake3

from decodiloco.errors import Disagreement, StoreDenied
from decodiloco.store.blobs import BlobStore

# For more transfers of `doctor` in one direction; then: it takes the rate from those so far.
BANDWIDTH_PROBE_SECONDS_MAX = 8.0
SMALL_BYTES = 1024
UNIQUE_BYTES = 16  # at the start of each blob, so that each has its own key
FIRST_BYTES = 16 * 1024
BLOB_BYTES_MAX = 16 * 1024 * 1024
REQUESTS = 5  # the fastest gives the latency: the others have also waited for something else
BATCH_LATENCIES = 20  # a batch that takes so many hides its latency
STREAMS = 8  # over a long round trip, fewer connections take many seconds to fill a connection
FRAGMENTS_MIN = 48  # so many have spent a token bucket's burst
GROWTH_MAX = 8  # from one batch to the next
# One direction ends at the first of these limits, or after its time.
BATCHES_MAX = 24
BYTES_MAX = 256 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class MeasuredBandwidth:
    """Bytes per second, the times of a tiny put and read, and how many blobs stay undeleted.

    A read takes one round trip. A put also waits for the store's disk.
    """

    up: float
    down: float
    put_seconds: float
    read_seconds: float
    blobs_left: int = 0


class _Blob(NamedTuple):
    key: str
    payload: bytes


class _Batch(NamedTuple):
    """One transfer on each connection: the bytes of all, and the time that they took."""

    size_bytes: int
    seconds: float


def measure_bandwidth(
    store: BlobStore, prefix: str, up_bytes: int, down_bytes: int
) -> MeasuredBandwidth:
    """Measures latency and bandwidth by putting and reading blobs below `prefix`.

    The blobs grow to at least these sizes if there is time.
    Raises Disagreement if one does not read as written.
    """
    keys: list[str] = []
    largest = _Blob("", b"")  # the one that was put last

    def put(payload: bytes) -> None:
        nonlocal largest
        key = prefix + blake3(payload).hexdigest()[:16]
        store.put(key, [payload])
        keys.append(key)
        largest = _Blob(key, payload)

    def read(size: int) -> None:
        key, payload = largest
        if bytes(store.read(key, 0, size)) != payload[:size]:
            raise Disagreement(f"blob {key} was read back changed")

    with ThreadPoolExecutor(STREAMS) as pool:

        def seconds_of[T](transfer: Callable[[T], None], batch: list[T]) -> float:
            """The time that a batch takes at the best pace after two thirds of it have ended.

            That leaves out the last few transfers, which may be recovering from a lost packet.
            """
            began_seconds = time.monotonic()

            def timed(item: T) -> float:
                transfer(item)
                return time.monotonic() - began_seconds

            ends_seconds = sorted(pool.map(timed, batch))
            total = len(ends_seconds)
            # If `done` transfers have ended by `seconds`, all would take seconds * total / done.
            estimates = [seconds * total / done for done, seconds in enumerate(ends_seconds, 1)]
            return min(estimates[total * 2 // 3 :])

        def put_seconds(size: int, count: int = STREAMS) -> float:
            """Puts `count` blobs of `size` bytes at once, which differ in their first bytes."""
            noise = secrets.token_bytes(size - UNIQUE_BYTES)
            return seconds_of(
                put, [secrets.token_bytes(UNIQUE_BYTES) + noise for _ in range(count)]
            )

        def read_seconds(size: int) -> float:
            """Reads `size` bytes on each connection, in several reads if the blob is smaller."""
            count = math.ceil(size / len(largest.payload))
            return seconds_of(read, [size // count] * count * STREAMS)

        put_seconds(SMALL_BYTES)  # opens the connections
        store.put(largest.key, [largest.payload])  # the store must allow a put to be retried
        up_latency = min(put_seconds(SMALL_BYTES, 1) for _ in range(REQUESTS))
        down_latency = min(seconds_of(read, [SMALL_BYTES]) for _ in range(REQUESTS))
        up = steady_rate(put_seconds, up_bytes, up_latency)
        down = steady_rate(read_seconds, down_bytes, down_latency)
        blobs_left = sum(pool.map(partial(_fails_to_delete, store), keys))
    return MeasuredBandwidth(up, down, up_latency, down_latency, blobs_left)


def steady_rate(
    batch_seconds: Callable[[int], float], fragment_bytes: int, latency_seconds: float = 0.0
) -> float:
    """Measures bytes per second. `batch_seconds(size)` moves `size` bytes on each connection.

    The batches begin small, so that a slow connection is not held for minutes, and grow until they
    hide the latency and have a fragment's size.
    """
    batches: list[_Batch] = []
    size = max(SMALL_BYTES, min(FIRST_BYTES, fragment_bytes))
    spent = 0.0
    moved = 0
    long_seconds = BATCH_LATENCIES * latency_seconds  # in such a batch the latency is negligible
    # On a far link the probe has no time for long batches, so it subtracts the latency instead.
    is_far = long_seconds > BANDWIDTH_PROBE_SECONDS_MAX / 4
    while len(batches) < BATCHES_MAX and moved < BYTES_MAX:
        seconds = max(1e-9, batch_seconds(size))
        is_long = seconds >= long_seconds
        # A short batch is mostly latency. Subtract it, but never nearly all of the time.
        net_seconds = seconds if is_long else max(seconds - latency_seconds, seconds / GROWTH_MAX)
        batches.append(_Batch(STREAMS * size, net_seconds if is_far else seconds))
        spent += seconds
        moved += STREAMS * size
        left_seconds = BANDWIDTH_PROBE_SECONDS_MAX - spent
        is_enough = is_long and moved >= FRAGMENTS_MIN * fragment_bytes
        if is_enough or seconds > left_seconds:
            break
        if not is_long:
            # Aim at twice a long batch's time: TCP needs several round trips to fill a connection.
            growth = min(GROWTH_MAX, min(left_seconds, 2 * long_seconds) / net_seconds)
            size = min(int(growth * size), BLOB_BYTES_MAX)
        elif 2 * seconds <= left_seconds:  # there is time to double, up to a fragment's size
            size = max(size, min(2 * size, fragment_bytes, BLOB_BYTES_MAX))
    return _rate_of_last_batches(batches, is_far)


def _rate_of_last_batches(batches: list[_Batch], is_far: bool) -> float:
    """The bandwidth in bytes per second, from the batches in the last half of the time.

    Earlier ones may be too fast, since a rate limiter lets a first burst through. `is_far` stands
    for a link with a long round trip.
    """
    late_bytes = 0
    late_seconds = 0.0
    spent = sum(seconds for _, seconds in batches)
    for size, seconds in reversed(batches):
        if late_bytes and late_seconds + seconds > spent / 2:
            break
        late_bytes += size
        late_seconds += seconds
    # On a far link a lost packet can spoil the last batch, so a long one before it counts too.
    others = (size / seconds for size, seconds in batches if is_far and seconds > spent / 4)
    return max([late_bytes / late_seconds, *others])


def _fails_to_delete(store: BlobStore, key: str) -> bool:
    """Deletes a blob. True if that is denied, since not every role may delete."""
    try:
        store.delete(key)
    except StoreDenied:
        return True
    return False
