"""BlobBuilder and its buffers produce the same bytes in memory and in files."""

import resource
import sys
import tempfile
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from structlog.testing import capture_logs

from decodiloco.errors import StoreUnreachable
from decodiloco.merge.fragment import merge_fragment
from decodiloco.merge.storing import merge_and_store
from decodiloco.store import byte_buffer
from decodiloco.store.backends import local
from decodiloco.store.backends.local import TEMPORARY_PREFIX, LocalStore
from decodiloco.store.blobs import JoinedParts, LazyParts
from decodiloco.store.byte_buffer import FileBuffer, MemoryBuffer, MemoryPool, allocate_buffer
from decodiloco.store.formats.blob_builder import BlobBuilder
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
    monkeypatch.setattr(byte_buffer, "FREE_MEMORY_FRACTION", -1)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    return tmp_path


def open_files(folder):
    """The files of a folder that this process holds open, named or not."""
    if sys.platform != "linux":
        pytest.skip("it reads /proc")
    links = [str(each.readlink()) for each in Path("/proc/self/fd").iterdir() if each.is_symlink()]
    return [link for link in links if link.startswith(str(folder))]


def fill_builder(tensors, allocate=allocate_buffer):
    """Write the tensors last piece first; each is committed and read back before it is final."""
    blob = BlobBuilder({name: each.shape for name, each in tensors.items()}, allocate=allocate)
    for name, array in tensors.items():
        flat, buffer = array.reshape(-1), blob.tensor(name, is_rewritten=True)
        assert buffer.elements == array.size
        for start in reversed(range(0, array.size, PIECE)):
            piece = buffer.reserve(start, min(start + PIECE, array.size))
            piece[...] = flat[start : start + PIECE] + 1
            buffer.commit(start, piece)
            again = buffer.read(start, start + len(piece))
            again -= 1
            buffer.finalize(start, again)
    return blob


@pytest.mark.parametrize("where", ["memory", "file", "file, with drafts in memory"])
def test_a_built_blob_equals_the_encoded_tensors(where, request):
    if where == "file":
        request.getfixturevalue("in_files")
    exact = {name: (each + 1) - 1 for name, each in TENSORS.items()}
    expected = encode_tensors(exact, "fp32")

    result = fill_builder(exact, FileBuffer if "drafts" in where else allocate_buffer).build()

    assert result.manifest == expected.manifest
    assert b"".join(result.parts) == b"".join(expected.parts)
    assert isinstance(result.parts, LazyParts) == (where != "memory")


def test_threads_may_finalize_pieces_in_any_order():
    flat, size = TENSORS["d"].reshape(-1), 5000
    blob = BlobBuilder({"d": flat.shape}, allocate=FileBuffer)
    starts = list(range(0, flat.size, size))
    starts[::7] = reversed(starts[::7])

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda at: blob.write("d", at, flat[at : at + size].data), starts))

    assert blob.build().manifest == encode_tensors({"d": flat}, "fp32").manifest


def test_large_buffers_share_the_free_memory_and_a_file_is_announced(in_files, monkeypatch):
    monkeypatch.setattr(byte_buffer, "FREE_MEMORY_FRACTION", 0.5)
    monkeypatch.setattr(byte_buffer, "free_memory_bytes", lambda: 1000)
    monkeypatch.setattr(byte_buffer, "_large_buffers", weakref.WeakSet())
    byte_buffer.get_logger("test")  # configures the log, which would end the capture

    with capture_logs() as lines:
        buffers = [allocate_buffer(200) for _ in range(4)]

    assert [each.is_in_memory for each in buffers] == [True, True, False, False]
    assert [(each["log_level"], each["folder"]) for each in lines] == [("warning", str(in_files))]
    buffers.clear()
    assert allocate_buffer(500).is_in_memory


def test_the_file_is_unnamed_and_closed_with_its_last_reference(in_files):
    parts = fill_builder(TENSORS).build().parts
    assert not list(in_files.iterdir()) and len(open_files(in_files)) == 1

    payload = parts[1:]
    del parts
    assert bytes(payload[0][:4]) == TENSORS["a"][:1].tobytes()

    del payload
    assert not open_files(in_files)


def test_each_element_must_be_finalized_exactly_once():
    blob = BlobBuilder({"a": (8,)})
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


def order_in_a_folder(folder):
    bench = FragmentBench("folder", LONG)
    bench.store = LocalStore(folder)
    deltas = {name: filled(index, tensors=LONG) for index, name in enumerate("ab")}
    delta = encode_tensors(filled(9, tensors=LONG), "bf16", squares=True)
    squares = parse_header(bytes(delta.parts[0]), "delta").squares
    liar = with_header(delta, squares=(*squares[:-1], 0.5))  # costs a second pass
    return bench, bench.order({**deltas, "liar": liar}, fragment_codec="q4")


def test_a_version_is_built_in_the_folder_of_its_store(tmp_path, monkeypatch):
    bench, order = order_in_a_folder(tmp_path)
    expected, copied, write = bench.merge(order), [], local._write
    monkeypatch.setattr(local, "_write", lambda to, *rest: copied.append(to) or write(to, *rest))

    results = [merge_and_store(order, bench.store, threads) for threads in (2, 1)]

    assert results == [expected.to_stored()] * 2
    blobs = {tmp_path / key: b"".join(parts) for key, parts in expected.blobs(order)}
    assert all(path.read_bytes() == whole for path, whole in blobs.items())
    assert copied == [path for path, whole in blobs.items() if len(whole) < CHUNK_BYTES]
    assert len(copied) == 3 and not [*tmp_path.rglob(f"{TEMPORARY_PREFIX}*")]


def test_a_merge_that_fails_leaves_no_file_in_the_folder(tmp_path):
    bench, order = order_in_a_folder(tmp_path)
    files = {path for path in tmp_path.rglob("*") if path.is_file()}

    abandoned = merge_and_store(replace(order, quorum=3), bench.store)
    with files_of_at_most(10**6), pytest.raises(StoreUnreachable) as raised:
        merge_and_store(order, bench.store)

    assert len(abandoned.left_out) == 1
    assert raised.match(f"store {bench.store.url} cannot write .* free some space")
    assert {path for path in tmp_path.rglob("*") if path.is_file()} == files


def test_a_missing_temporary_folder_is_reported(in_files):
    tempfile.tempdir = str(in_files / "gone")
    with pytest.raises(StoreUnreachable, match="gone: No such file"):
        FileBuffer(40)
