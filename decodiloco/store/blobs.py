"""The interface of a blob store: write a blob once, read any range of it, get its size.

A store handles only keys and bytes; the caller verifies digests. Calls block. They are thread-safe,
but must not be made from an event loop's thread. `put_small` and `read_small` move small msgpack
blobs (openings, reports, snapshots) in one piece, with their digests.
"""

from __future__ import annotations

import re
import time
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import accumulate
from typing import NamedTuple, Protocol, overload, runtime_checkable

from blake3 import blake3

from decodiloco.errors import BlobCorrupt
from streams.errors import BadName
from streams.manifest import Manifest, manifest_of

KEY_BYTES_MAX = 512
_SEGMENT = r"[a-z0-9][a-z0-9_-]*"
_KEY = re.compile(rf"{_SEGMENT}(/{_SEGMENT})*")

Part = bytes | memoryview
LazyPart = tuple[int, Callable[[], Part]]
"""A part's size in bytes and a function that loads it."""


SMALL_BYTES_MAX = 64 * 1024 * 1024
DELETE_BATCH_KEYS = 1000  # the most that S3 takes
DELETIONS_AT_ONCE = 16  # of single blobs in a distant store


class BlobReader(Protocol):
    """The part of a store that reading takes."""

    url: str
    """The store's address for `open_store`, without credentials."""

    def read(self, key: str, start: int, stop: int, bypass_cache: bool = False) -> Part:
        """Exactly `stop - start` bytes; raises BlobMissing, or BlobCorrupt when it is shorter.

        Set `bypass_cache` to retry a read whose bytes failed their digest check.
        """


class BlobStore(BlobReader, Protocol):
    """Immutable blobs by key. Implemented by MemoryStore, LocalStore, S3Store and CloudStore."""

    def put(self, key: str, parts: Sequence[Part]) -> None:
        """Store the concatenated parts as one blob, atomically and durably.

        Putting an existing key does nothing. A key ends in its digest, so only the sizes are
        compared; a different size raises BlobCorrupt.
        """

    def size(self, key: str) -> int | None:
        """The blob's size in bytes, or None if it does not exist."""

    def keys(self, prefix: str) -> list[str]:
        """The sorted keys that begin with `prefix`, which ends in a slash.

        Listing is slow in a large store: keep it off the hot path.
        """

    def keys_after(self, prefix: str, after: str, limit: int) -> list[str]:
        """The first `limit` sorted keys below `prefix` that are greater than `prefix + after`.

        `after` is any text. In a bucket, up to 1,000 keys take one request.
        """

    def delete(self, key: str) -> None:
        """Delete a blob, if it exists.

        Only the leader deletes, and only what the tape shows to be needless. Deletion need not be
        durable: nothing reads a blob that reappears after a power failure.
        """

    def close(self) -> None:
        """Close any connections."""


@runtime_checkable
class DistantStore(Protocol):
    """A store where each put takes a round trip."""

    is_distant: bool


class DeletionProbe(NamedTuple):
    """What a bucket has shown of a blob that was stored and deleted.

    `remedies` turn off the features that still keep it. `storage_class` is the provider's name for
    where it was stored; empty if the provider gave none.
    """

    remedies: Sequence[str] = ()
    storage_class: str = ""


@runtime_checkable
class BatchDeletingStore(Protocol):
    """A store that can delete many blobs with one request."""

    def delete_batch(self, keys: Sequence[str]) -> Sequence[str]:
        """Deletes up to DELETE_BATCH_KEYS blobs. Returns the keys that still need `delete`."""


class _Call:
    """A call of a store that is under way, and when it last moved bytes."""

    def __init__(self, moved_seconds: float) -> None:
        self.moved_seconds = moved_seconds


class CallProgress:
    """When each call of a store that is under way last moved bytes. Thread-safe."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.moves = 0  # rises whenever a call reports progress
        self._clock = clock
        self._calls: set[_Call] = set()

    @contextmanager
    def track(self) -> Iterator[Callable[[], None]]:
        """Tracks one call. Yields the function with which it reports progress."""
        call = _Call(moved_seconds=self._clock())

        def on_progress() -> None:
            call.moved_seconds = self._clock()
            self.moves += 1

        self._calls.add(call)
        try:
            yield on_progress
        finally:
            self._calls.remove(call)

    def silent_seconds(self) -> float | None:
        """The longest time for which a call has not moved; None while there is no call."""
        calls = self._calls.copy()  # other threads add and remove calls
        if not calls:
            return None
        now_seconds = self._clock()
        oldest_seconds = min(call.moved_seconds for call in calls)
        return now_seconds - oldest_seconds


def progress_of(store: object) -> CallProgress | None:
    """The progress of a store's calls; None for a store that does not track it."""
    progress = getattr(store, "progress", None)
    return progress if isinstance(progress, CallProgress) else None


def put_all(store: BlobStore, blobs: Sequence[tuple[str, Sequence[Part]]]) -> None:
    """Stores all blobs, in no certain order. After a failure, any of them may exist."""
    if isinstance(store, DistantStore):
        # Upload them at once, on new threads: the store's own pool is needed for their parts.
        with ThreadPoolExecutor(len(blobs), "put") as pool:
            for upload in [pool.submit(store.put, key, parts) for key, parts in blobs]:
                upload.result()
    else:
        for key, parts in blobs:
            store.put(key, parts)


def delete_all(store: BlobStore, keys: Sequence[str], check: Callable[[], None]) -> None:
    """Deletes these blobs in few round trips. `check` is called before each request, and may raise.

    Raises StoreUnreachable or StoreDenied; what was deleted by then stays deleted.
    """

    def delete(key: str) -> None:
        check()
        store.delete(key)

    for start in range(0, len(keys), DELETE_BATCH_KEYS):
        batch = keys[start : start + DELETE_BATCH_KEYS]
        if isinstance(store, BatchDeletingStore):
            check()
            batch = store.delete_batch(batch)
        map_requests(store, delete, batch, DELETIONS_AT_ONCE)


def map_requests[Item, Result](
    store: BlobStore, request: Callable[[Item], Result], items: Sequence[Item], at_once: int
) -> list[Result]:
    """Calls `request` for each item and returns the results in order.

    For a store across a network, `at_once` requests run in parallel to hide its latency.
    """
    if not isinstance(store, DistantStore):
        return [request(item) for item in items]
    with ThreadPoolExecutor(at_once, "request") as pool:
        return list(pool.map(request, items))  # a failure cancels those that have not begun


def checked_key(key: str) -> str:
    """Return the key if it is valid in every store and cannot escape the store's root."""
    if len(key) > KEY_BYTES_MAX or not _KEY.fullmatch(key):
        raise BadName(
            f"key {key[:80]!r}: use a-z, 0-9, - and _ between single slashes, "
            f"{KEY_BYTES_MAX} characters at most"
        )
    return key


def checked_prefix(prefix: str) -> str:
    """Return the prefix if it is a valid key followed by a slash."""
    if not prefix.endswith("/"):
        raise BadName(f"prefix {prefix[:80]!r}: it must end in a slash")
    return checked_key(prefix[:-1]) + "/"


def is_key(name: str) -> bool:
    """Whether a listed name is a valid key. Temporary files of killed writers are not."""
    return len(name) <= KEY_BYTES_MAX and _KEY.fullmatch(name) is not None


class LazyParts(Sequence[Part]):
    """Parts that are loaded on access and not cached, since they may not all fit in memory."""

    def __init__(self, parts: Sequence[LazyPart], buffer: object = None) -> None:
        self._lazy = parts
        self.buffer = buffer  # one that holds them all, which a store may take in their place

    @property
    def sizes(self) -> list[int]:
        """The size of each part in bytes, without loading it."""
        return [size_bytes for size_bytes, _ in self._lazy]

    def __len__(self) -> int:
        return len(self._lazy)

    @overload
    def __getitem__(self, index: int) -> Part: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[Part]: ...
    def __getitem__(self, index: int | slice) -> Part | Sequence[Part]:
        if isinstance(index, slice):
            return LazyParts(self._lazy[index])
        _, load = self._lazy[index]
        return load()


class BackgroundParts(LazyParts):
    """Parts whose loading may wait for more urgent uploads.

    A store loads them in the calling thread only, and sends little between two loads.
    """


def sizes_of(parts: Sequence[Part]) -> list[int]:
    """The size of each part in bytes. No lazy part is loaded."""
    if isinstance(parts, LazyParts):
        return parts.sizes
    return [memoryview(part).nbytes for part in parts]


class JoinedParts:
    """A view of parts as one byte sequence. Lazy parts are loaded one at a time."""

    def __init__(self, parts: Sequence[Part]) -> None:
        self._parts = parts
        self._starts = [0, *accumulate(sizes_of(parts))]
        self.nbytes = self._starts[-1]

    def __iter__(self) -> Iterator[memoryview]:
        for part in self._parts:
            yield memoryview(part).cast("B")

    def copy_range(self, start: int, stop: int) -> bytes:
        """Copy a range, loading only the parts that overlap it."""
        return bytes(self.view_range(start, stop))

    def view_range(self, start: int, stop: int) -> Part:
        """A range of the joined bytes: a view if it lies within one part, otherwise a copy."""
        pieces = []
        index = bisect_right(self._starts, start) - 1
        while index < len(self._parts) and self._starts[index] < stop:
            view = memoryview(self._parts[index]).cast("B")
            origin = self._starts[index]
            pieces.append(view[max(start - origin, 0) : stop - origin])
            index += 1
        return pieces[0] if len(pieces) == 1 else b"".join(pieces)


def check_same_size(key: str, stored_bytes: int, put_bytes: int) -> None:
    """Raise BlobCorrupt if an existing key is put again with a different size."""
    if stored_bytes != put_bytes:
        raise BlobCorrupt(
            f"blob {key} is stored with {stored_bytes} bytes and was put again with {put_bytes}; "
            "a key names one content only"
        )


def check_range(key: str, start: int, stop: int, stored_bytes: int) -> None:
    """Raises BlobCorrupt when the blob ends before the range does."""
    assert 0 <= start <= stop, (start, stop)
    if stop > stored_bytes:
        raise BlobCorrupt(
            f"blob {key} has {stored_bytes} bytes; bytes {start} to {stop} were named"
        )


def hide_credentials(url: str) -> str:
    """The URL without user name and password, safe to log."""
    scheme, separator, rest = url.partition("://")
    host, slash, path = rest.partition("/")
    return f"{scheme}{separator}{host.rpartition('@')[2]}{slash}{path}"


def put_small(store: BlobStore, key_of: Callable[[Manifest], str], payload: bytes) -> Manifest:
    """Stores the payload under the key of its manifest, whose digest is over all bytes."""
    assert len(payload) <= SMALL_BYTES_MAX, len(payload)
    manifest = manifest_of(payload)
    store.put(key_of(manifest), [payload])
    return manifest


def read_small(store: BlobReader, key: str, manifest: Manifest) -> bytes:
    """Read a blob and verify it against its manifest. Raises BlobMissing or BlobCorrupt."""
    if manifest.bytes > SMALL_BYTES_MAX:
        raise BlobCorrupt(f"blob {key}: no small blob is as large as {manifest.bytes} bytes")
    for bypass_cache in (False, True):
        payload = bytes(store.read(key, 0, manifest.bytes, bypass_cache))
        if blake3(payload).digest() == manifest.digest:
            return payload
    raise BlobCorrupt(
        f"blob {key} in {store.url} does not match its digest {manifest.digest.hex()[:16]}"
    )
