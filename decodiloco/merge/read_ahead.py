"""Reads the next chunks of a merge's blobs in other threads while one chunk is merged.

Memory is bounded by a few chunks per blob, whatever its size. These threads do not retry: a failed
chunk is read again by the merge itself, which may wait for it.
"""

from __future__ import annotations

from collections import deque
from concurrent.futures import Future, ThreadPoolExecutor

from decodiloco.store.formats.tensors import RangeReader, TensorBlob
from streams.errors import Failure

READ_THREADS = 4
"""Threads that read for one merge: enough to hide the round trips of an object store."""

READ_AHEAD_CHUNKS = 24
"""Chunks of 8 MiB that all blobs of a merge together may have ahead, but at least one each.

With only one each, the outer step would wait for every chunk of the parameters: these are not read
while the deltas of a tensor are summed.
"""


def chunks_ahead_per_blob(blobs: int) -> int:
    """How many chunks each of so many blobs may read ahead."""
    return max(1, READ_AHEAD_CHUNKS // blobs)


class ReadAheadPool:
    """Threads that read from a store for one merge."""

    def __init__(self, store: RangeReader) -> None:
        self._store = store
        self._pool = ThreadPoolExecutor(READ_THREADS, thread_name_prefix="read")

    def __enter__(self) -> ReadAheadPool:
        return self

    def __exit__(self, *_: object) -> None:
        self._pool.shutdown(wait=False, cancel_futures=True)

    def read_ahead(self, blob: TensorBlob, chunks: int = 1) -> TensorBlob:
        """The same blob, to be read from start to end with so many chunks ahead.

        A blob of a single chunk is read on demand: there is nothing to overlap with.
        """
        if blob.chunk_count <= 1:
            return blob
        return blob.with_chunk_source(_ReadAhead(blob, self, chunks).read_chunk)

    def submit_chunk(self, blob: TensorBlob, index: int) -> Future[memoryview]:
        """Starts reading one chunk of a blob in another thread."""
        return self._pool.submit(blob.read_chunk, index, self._store)


class _ReadAhead:
    """The pending chunks of one blob."""

    def __init__(self, blob: TensorBlob, pool: ReadAheadPool, chunks: int) -> None:
        assert chunks > 0
        self._blob = blob
        self._pool = pool
        self._chunks = chunks  # how many to read ahead
        # The chunks that were requested, each with its index.
        self._pending: deque[tuple[int, Future[memoryview]]] = deque()
        self._submit_from(0)

    def read_chunk(self, index: int) -> memoryview:
        """Return one checked chunk and submit those after it."""
        while self._pending and self._pending[0][0] < index:
            self._pending.popleft()
        is_in_sequence = bool(self._pending) and self._pending[0][0] == index
        if not is_in_sequence:
            self._pending.clear()
            self._submit_from(index + 1)
            return self._blob.read_chunk(index)
        _, chunk = self._pending.popleft()
        self._submit_from(index + 1)
        try:
            return chunk.result()
        except Failure:
            return self._blob.read_chunk(index)  # this store waits and retries

    def _submit_from(self, index: int) -> None:
        """Submit the chunks from `index` on that are not pending yet."""
        first = self._pending[-1][0] + 1 if self._pending else index
        for later in range(first, min(index + self._chunks, self._blob.chunk_count)):
            self._pending.append((later, self._pool.submit_chunk(self._blob, later)))
