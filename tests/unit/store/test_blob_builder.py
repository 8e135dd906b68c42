"""BlobBuilder and its buffers produce the same bytes in memory and in a temporary file."""

import resource
import tempfile
import weakref
from concurrent.futures import Future, ThreadPoolExecutor, TimeoutError
from contextlib import contextmanager
from pathlib import Path
from queue import Queue

import numpy as np
import pytest

from decodiloco.errors import StoreUnreachable
from decodiloco.merge.fragment import merge_fragment
from decodiloco.store import byte_buffer
from decodiloco.store.backends.local import LocalStore
from decodiloco.store.blobs import JoinedParts, LazyParts
from decodiloco.store.byte_buffer import FileBuffer, MemoryBuffer, MemoryPool
from decodiloco.store.formats.blob_builder import PENDING_WRITES_MAX, BlobBuilder
from decodiloco.store.formats.header import CHUNK_BYTES, parse_header
from decodiloco.store.formats.tensors import encode_tensors, read_tensors
from decodiloco.store.keys import global_key
from tests.support.invalid_offers import with_header
from tests.support.merge_orders import RUN, FragmentBench, digests, filled, numbers, tensor
from tests.support.merge_orders import TENSORS as SHORT

PIECE = 300_001
TENSORS = {
    "a": numbers(CHUNK_BYTES // 4 + 77, 1).reshape(-1),
    "b": numbers(1, 2).reshape(()),
    "c": np.empty((3, 0), np.float32),
    "d": numbers(CHUNK_BYTES // 2, 3).reshape(2, -1),
}


@pytest.fixture
def in_files(monkeypatch, tmp_path):
    """Put all buffers in files of the returned folder."""
    monkeypatch.setattr(byte_buffer, "MEMORY_BYTES_MAX", -1)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    return tmp_path


def open_files(folder):
    """The files of a folder that this process holds open, named or not."""
    links = [str(each.readlink()) for each in Path("/proc/self/fd").iterdir() if each.is_symlink()]
    return [link for link in links if link.startswith(str(folder))]


def fill_builder(tensors):
    """Write the tensors last piece first; each is committed and read back before it is final."""
    with ThreadPoolExecutor(2) as pool:
        blob = BlobBuilder({name: each.shape for name, each in tensors.items()}, pool.submit)
        for name, array in tensors.items():
            flat, buffer = array.reshape(-1), blob.tensor(name)
            assert buffer.elements == array.size
            for start in reversed(range(0, array.size, PIECE)):
                piece = buffer.reserve(start, min(start + PIECE, array.size))
                piece[...] = flat[start : start + PIECE] + 1
                buffer.commit(start, piece)
                again = buffer.read(start, start + len(piece))
                again -= 1
                buffer.finalize(start, again)
    return blob


@pytest.mark.parametrize("where", ["memory", "file"])
def test_a_built_blob_equals_the_encoded_tensors(where, request):
    if where == "file":
        request.getfixturevalue("in_files")
    exact = {name: (each + 1) - 1 for name, each in TENSORS.items()}
    expected = encode_tensors(exact, "fp32")

    result = fill_builder(exact).build()

    assert result.manifest == expected.manifest
    assert b"".join(result.parts) == b"".join(expected.parts)
    assert isinstance(result.parts, LazyParts) == (where == "file")


def test_the_file_is_unnamed_and_closed_with_its_last_reference(in_files):
    parts = fill_builder(TENSORS).build().parts
    assert not list(in_files.iterdir()) and len(open_files(in_files)) == 1

    payload = parts[1:]
    del parts
    assert bytes(payload[0][:4]) == TENSORS["a"][:1].tobytes()

    del payload
    assert not open_files(in_files)


def test_each_element_must_be_finalized_exactly_once():
    blob = BlobBuilder({"a": (8,)}, lambda work: pytest.fail("no chunk is complete"))
    buffer = blob.tensor("a")
    buffer.finalize(0, buffer.reserve(0, 4))
    with pytest.raises(AssertionError, match="never finalized"):
        blob.build()
    with pytest.raises(AssertionError, match="finalized twice"):
        buffer.finalize(0, buffer.reserve(0, 8))


@pytest.mark.parametrize("buffer", [MemoryBuffer(9000), FileBuffer(9000)], ids=["memory", "file"])
def test_reads_and_read_only_views_show_the_last_commit(buffer):
    for values in (1, np.arange(4000) % 251):
        reserved = buffer.reserve(5000, 9000)
        reserved[...] = values
        buffer.commit(5000, reserved)

    view = buffer.view(5001, 9000)
    assert view.readonly and list(view) == values[1:].tolist()
    assert buffer.read(5000, 9000).tolist() == values.tolist()


def test_memory_is_reused_once_it_has_no_views():
    pool = MemoryPool(100)
    first = pool.allocate(40)
    first[...] = 7
    address, view = first.ctypes.data, first[8:].data
    del first
    assert pool.allocate(40).ctypes.data != address, "the first block still has a view"

    del view

    again = pool.allocate(30)
    assert again.ctypes.data == address and again.tolist() == [7] * 30


def test_the_pool_keeps_no_more_than_its_limit():
    pool = MemoryPool(100)
    reserved = [pool.allocate(40) for _ in range(3)]
    addresses = {each.ctypes.data for each in reserved}
    reserved.clear()

    again = [pool.allocate(40) for _ in range(2)]

    assert len(addresses) == 3 and {each.ctypes.data for each in again} < addresses
    assert pool.free_bytes == 0


def test_an_oversized_block_is_freed_instead_of_reused():
    pool = MemoryPool(100)
    pool.allocate(90)
    assert pool.free_bytes == 90

    short = pool.allocate(40)

    assert len(short) == 40 and pool.free_bytes == 0


def test_a_slow_file_applies_backpressure(in_files):
    queue = Queue()

    def submit(work):
        done = Future()
        queue.put(lambda: done.set_result(work()))
        return done

    elements = 2_200_000  # two chunks: one alone is written and digested at once
    blob = BlobBuilder({"a": (elements,)}, submit)
    buffer, pieces = blob.tensor("a"), PENDING_WRITES_MAX + 2
    length = elements // pieces + 1

    def make():
        for start in range(0, elements, length):
            buffer.finalize(start, buffer.reserve(start, min(start + length, elements)))

    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(make)
        begun = [queue.get(timeout=10) for _ in range(PENDING_WRITES_MAX)]
        with pytest.raises(TimeoutError):
            result.result(timeout=0.1)
        assert queue.empty()
        for work in begun:
            work()
        result.result(timeout=10)
    while not queue.empty():
        queue.get()()

    assert blob.build().manifest.bytes > 4 * elements


class TrackedParts:
    """Lazy parts that track how many of them are in memory at once."""

    def __init__(self, sizes):
        self.alive = self.peak = 0
        self.parts = LazyParts([self._lazy_part(index, size) for index, size in enumerate(sizes)])
        self.whole = b"".join(bytes([index]) * size for index, size in enumerate(sizes))

    def _lazy_part(self, index, size):
        def get():
            part = np.full(size, index, np.uint8)
            weakref.finalize(part, self._gone)
            self.alive += 1
            self.peak = max(self.peak, self.alive)
            return part.data

        return size, get

    def _gone(self):
        self.alive -= 1


def test_lazy_parts_are_joined_and_loaded_on_demand():
    tracked = TrackedParts([3, 0, 5, 7])
    body = JoinedParts(tracked.parts)

    assert body.nbytes == 15 and tracked.peak == 0
    for start in range(16):
        for stop in range(start, 16):
            assert body.copy_range(start, stop) == tracked.whole[start:stop]
    assert b"".join(bytes(view) for view in body) == tracked.whole
    assert [bytes(part) for part in tracked.parts[2:]] == [b"\2" * 5, b"\3" * 7]


def test_a_local_store_loads_lazy_parts_one_at_a_time(tmp_path):
    tracked = TrackedParts([1000] * 20)
    store = LocalStore(tmp_path)

    store.put("run/late", tracked.parts)

    assert store.read("run/late", 0, 20_000) == tracked.whole
    assert tracked.peak <= 2


LONG = (tensor("long", (2_200_000,)), tensor("other", (900,), rule="trimmed"), tensor("s", ()))


def test_a_version_buffered_in_a_file_can_be_stored(in_files, tmp_path_factory):
    bench = FragmentBench("stored-late", LONG)
    order = bench.order({"a": filled(1, tensors=LONG), "b": filled(2, tensors=LONG)})
    merged = bench.merge(order)
    store = LocalStore(tmp_path_factory.mktemp("store"))

    for key, parts in merged.blobs(order):
        store.put(key, parts)

    key = global_key(RUN, 0, 1, merged.parameters.manifest)
    assert [*read_tensors(store, key, merged.parameters.manifest)] == ["long", "other", "s"]


def test_a_merge_gives_the_same_bytes_in_memory_and_in_files(request):
    bench = FragmentBench("aside", LONG)
    deltas = {f"l{index}": filled(index + 1, tensors=LONG) for index in range(4)}
    delta = encode_tensors(filled(9, tensors=LONG), "bf16", squares=True)
    squares = parse_header(bytes(delta.parts[0]), "delta").squares
    order = bench.order({**deltas, "liar": with_header(delta, squares=(*squares[:-1], 0.5))})
    expected = bench.merge(order)
    assert len(expected.left_out) == 1

    folder = request.getfixturevalue("in_files")
    for threads in (1, 3):
        assert digests(bench.merge(order, threads=threads)) == digests(expected)
    assert not open_files(folder), "the files of aborted passes must be closed too"


@contextmanager
def files_of_at_most(size_bytes):
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size_bytes, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))


@pytest.mark.parametrize("tensors", [SHORT, LONG], ids=["one-chunk", "two-chunks"])
def test_a_full_disk_raises_instead_of_blaming_a_delta(in_files, tensors):
    bench = FragmentBench(f"disk-full-{len(tensors[0].name)}", tensors)
    order = bench.order({name: filled(index, tensors=tensors) for index, name in enumerate("ab")})
    with (
        files_of_at_most(1000),
        pytest.raises(StoreUnreachable, match=f"{in_files}: File too large; free .* TMPDIR"),
    ):
        merge_fragment(order, bench.store)


def test_a_missing_temporary_folder_is_reported(in_files):
    tempfile.tempdir = str(in_files / "gone")
    with pytest.raises(StoreUnreachable, match="gone: No such file"):
        FileBuffer(40)
