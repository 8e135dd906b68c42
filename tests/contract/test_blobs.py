"""The contract of the blob store: in memory, in a folder, on S3, and on emulators of two clouds."""

from __future__ import annotations

import gc
import os
import secrets
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import fsspec
import numpy as np
import pytest

from decodiloco.config import load_config
from decodiloco.errors import BlobCorrupt, BlobMissing, ConfigInvalid, StoreDenied, StoreUnreachable
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.blobs import BackgroundParts, LazyParts, delete_all
from streams.errors import BadName
from tests.support.hosted_run import RUN, hosted_run
from tests.support.s3_server import S3Server

MIB = 1024 * 1024


@pytest.fixture(scope="module")
def invited(tmp_path_factory):
    with hosted_run(tmp_path_factory.mktemp("hosted") / "run") as hosted:
        yield load_config(hosted.invite("guest")).here


@pytest.fixture(params=["memory", "file", "s3", "s3-in-docker", "gateway", "gcs", "azure"])
def location(request, tmp_path):
    """URL and endpoint of an empty store."""
    empty = f"test-{secrets.token_hex(6)}"
    match request.param:
        case "memory":
            yield f"memory://{empty}", None
        case "file":
            yield (tmp_path / "a store").as_uri(), None
        case "s3":
            server: S3Server = request.getfixturevalue("s3_server")
            yield f"{server.url}/{empty}", server.endpoint
        case "gateway":  # the one prefix in which a guest may also delete
            here = request.getfixturevalue("invited")
            yield f"{here.store}/{RUN}/doctor/guest/{empty}", here.store_endpoint
        case "gcs" | "azure":
            yield f"{request.getfixturevalue(f'{request.param}_bucket')}/{empty}", None
        case _:
            bucket, endpoint = request.getfixturevalue("s3_container")
            yield f"s3://{bucket}/{empty}", endpoint


@pytest.fixture
def store(location):
    with closing(open_store(*location)) as store:
        yield store


def test_background_parts_are_loaded_in_the_calling_thread_only(store):
    """One that waits in a thread of the store would hold up the upload that it waits for."""
    threads = set()

    def load():
        threads.add(threading.current_thread())
        return bytes(4 * MIB)

    store.put("run/checkpoint/a/1", BackgroundParts([(4 * MIB, load)] * 3))

    assert (store.size("run/checkpoint/a/1"), threads) == (12 * MIB, {threading.current_thread()})


def test_a_blob_is_read_back_whole_and_in_ranges(store):
    blob = bytes(range(256)) * 40

    store.put("run/delta/a/f0-1", [blob])

    assert store.size("run/delta/a/f0-1") == len(blob)
    assert bytes(store.read("run/delta/a/f0-1", 0, len(blob))) == blob
    assert bytes(store.read("run/delta/a/f0-1", 100, 300)) == blob[100:300]
    assert bytes(store.read("run/delta/a/f0-1", 7, 7)) == b""


def test_parts_are_concatenated(store):
    numbers = np.arange(6, dtype="<f4")

    store.put("run/parts", [b"head", memoryview(numbers), b"", memoryview(b"tail")])

    whole = b"head" + numbers.tobytes() + b"tail"
    assert bytes(store.read("run/parts", 0, len(whole))) == whole


def test_a_blob_may_end_like_a_line(store):
    for number, blob in enumerate((b"x\r", b"x\n", b"x\r\n")):
        store.put(f"run/line/{number}", [blob])
        assert bytes(store.read(f"run/line/{number}", 0, len(blob))) == blob


def test_a_blob_may_be_empty(store):
    store.put("run/empty", [])

    assert store.size("run/empty") == 0
    assert bytes(store.read("run/empty", 0, 0)) == b""


@pytest.mark.long
def test_a_large_blob_round_trips(store):
    blob = np.random.Generator(np.random.Philox(7)).bytes(41 * MIB + 17)

    store.put("run/large", [blob[: 5 * MIB], memoryview(blob)[5 * MIB :]])
    store.put("run/large", [blob])

    assert store.size("run/large") == len(blob)
    assert store.read("run/large", 0, len(blob)) == blob
    assert store.read("run/large", 3 * MIB + 1, 30 * MIB) == blob[3 * MIB + 1 : 30 * MIB]


@pytest.mark.long
def test_lazy_parts_are_uploaded(store):
    blob = np.random.Generator(np.random.Philox(8)).bytes(33 * MIB + 5)
    starts = range(0, len(blob), 3 * MIB)
    lazy = [(len(blob[at : at + 3 * MIB]), partial(_slice, blob, at)) for at in starts]

    store.put("run/late", LazyParts([(4, lambda: b"head"), *lazy]))

    assert store.size("run/late") == 4 + len(blob)
    assert store.read("run/late", 0, 4 + len(blob)) == b"head" + blob


def test_a_put_that_fails_halfway_leaves_no_blob(store):
    def fail():
        raise BlobCorrupt("a part is damaged")

    with pytest.raises(BlobCorrupt, match="a part is damaged"):
        store.put("run/half", BackgroundParts([(9 * MIB, lambda: bytes(9 * MIB)), (1, fail)]))
    if store.url.startswith(("gs:", "az:")):
        gc.collect()  # fsspec closes, and so commits, a file that is collected

    assert store.size("run/half") is None


def _slice(blob: bytes, at: int) -> bytes:
    return blob[at : at + 3 * MIB]


def test_putting_a_blob_again_changes_nothing(store):
    store.put("run/once", [b"first"])
    store.put("run/once", [b"fi", b"rst"])

    assert bytes(store.read("run/once", 0, 5)) == b"first"


def test_a_put_with_another_size_is_rejected(store):
    store.put("run/once", [b"first"])

    with pytest.raises(BlobCorrupt, match="run/once is stored with 5 bytes"):
        store.put("run/once", [b"second"])

    assert bytes(store.read("run/once", 0, 5)) == b"first"


def test_a_missing_blob_has_no_size_and_cannot_be_read(store):
    store.put("run/delta/a", [b"here"])

    for missing in ("run/delta/b", "run/delta", "other/delta/a", "run/delta/a/b"):
        assert store.size(missing) is None
        with pytest.raises(BlobMissing, match=missing):
            store.read(missing, 0, 1)


def test_a_range_beyond_the_end_is_corrupt(store):
    store.put("run/short", [b"12345"])

    for start, stop in ((0, 6), (4, 9), (5, 6), (90, 99)):
        with pytest.raises(BlobCorrupt, match="run/short"):
            store.read("run/short", start, stop)


@pytest.mark.parametrize("key", ["", "/a", "a/", "a//b", "../a", "a/../b", "A", "a b", "x" * 513])
def test_an_unsafe_key_is_rejected(store, key):
    with pytest.raises(BadName):
        store.put(key, [b"x"])
    with pytest.raises(BadName):
        store.read(key, 0, 1)
    with pytest.raises(BadName):
        store.size(key)


def test_concurrent_puts_of_one_key_leave_one_complete_blob(store):
    contents = [bytes([number]) * MIB for number in range(8)]

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda content: store.put("run/contended", [content]), contents))

    assert bytes(store.read("run/contended", 0, MIB)) in contents


def test_many_threads_put_and_read_at_once(store):
    def round_trips(number: int) -> bool:
        content = number.to_bytes(2, "big") * 50_000
        store.put(f"run/many/{number}", [content])
        return bytes(store.read(f"run/many/{number}", 0, len(content))) == content

    with ThreadPoolExecutor(16) as threads:
        assert all(threads.map(round_trips, range(64)))


def test_blobs_survive_closing_and_reopening_the_store(location):
    first = open_store(*location)
    first.put("run/kept", [b"kept"])
    first.close()
    first.close()

    second = open_store(first.url, location[1])
    assert bytes(second.read("run/kept", 0, 4)) == b"kept"
    assert second.url == first.url
    second.close()


def test_the_error_names_a_missing_bucket(s3_server):
    store = open_store("s3://nobody-made-this/run", s3_server.endpoint)

    for call in (
        lambda: store.put("run/a", [b"x"]),
        lambda: store.read("run/a", 0, 1),
        lambda: store.size("run/a"),
    ):
        with pytest.raises(StoreUnreachable, match=r"nobody-made-this.*no such bucket\. Make it"):
            call()
    store.close()


def test_keys_are_listed_by_prefix_in_order(store):
    assert store.keys("run/") == []
    names = [f"run/archive/{number}-{number:016x}" for number in (1, 12, 101, 7)]
    for name in (*names, "run/archive/deep/er", "run/archived", "run/delta/a/f0-1", "other/x"):
        store.put(name, [b"bytes"])

    assert store.keys("run/archive/") == sorted([*names, "run/archive/deep/er"])
    assert store.keys("run/delta/") == ["run/delta/a/f0-1"]
    assert store.keys("run/archive/1-0000000000000001/") == []
    assert store.keys("nobody/") == []
    assert len(store.keys("run/")) == len(names) + 3


@pytest.mark.long
def test_a_listing_spans_several_pages(store):
    names = [f"run/many/{number:04}" for number in range(1003)]  # S3 lists 1000 keys per page
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda name: store.put(name, [b""]), names))

    assert store.keys("run/many/") == names


@pytest.mark.parametrize("prefix", ["", "/", "run", "../", "run/../", "run//", "Run/"])
def test_an_unsafe_prefix_is_rejected(store, prefix):
    with pytest.raises(BadName):
        store.keys(prefix)


def test_temporary_files_are_not_listed(tmp_path):
    store = open_store((tmp_path / "store").as_uri())
    store.put("run/archive/1-a", [b"whole"])
    (tmp_path / "store/run/archive/.tmp-0123").write_bytes(b"half")

    assert store.keys("run/archive/") == ["run/archive/1-a"]


def test_a_deleted_blob_is_gone_and_can_be_put_again(store):
    for key in ("run/delta/a/f0-1", "run/delta/a/f0-2"):
        store.put(key, [b"bytes"])

    store.delete("run/delta/a/f0-1")
    store.delete("run/delta/a/f0-1")  # deleting a missing blob is not an error
    store.delete("run/delta/nobody/f0-1")

    assert store.keys("run/") == ["run/delta/a/f0-2"]
    assert store.size("run/delta/a/f0-1") is None
    with pytest.raises(BlobMissing):
        store.read("run/delta/a/f0-1", 0, 5)
    store.put("run/delta/a/f0-1", [b"bytes"])
    assert bytes(store.read("run/delta/a/f0-1", 0, 5)) == b"bytes"


def test_many_blobs_are_deleted_at_once(store):
    keys = [f"run/delta/a/f0-{number}" for number in range(5)]
    for key in keys[1:]:
        store.put(key, [b"bytes"])

    delete_all(store, keys[:-1], lambda: None)

    assert store.keys("run/") == keys[-1:]


def test_concurrent_deletes_and_puts_succeed(store):
    keys = [f"run/delta/a/f0-{number}" for number in range(24)]
    for key in keys:
        store.put(key, [b"bytes"])

    def move(key: str) -> None:
        store.delete(key)
        store.put(key.replace("/a/", "/b/"), [b"bytes"])

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(move, [*keys, *keys]))

    assert store.keys("run/delta/a/") == []
    assert len(store.keys("run/delta/b/")) == len(keys)


@pytest.mark.parametrize("key", ["", "run/../other", "/run/x", "run/x/", "run//x"])
def test_an_unsafe_key_is_never_deleted(store, key):
    with pytest.raises(BadName):
        store.delete(key)


def test_a_put_of_the_same_size_does_not_overwrite_a_file(tmp_path):
    store = open_store(tmp_path.as_uri())
    store.put("run/once", [b"first"])

    store.put("run/once", [b"other"])

    assert bytes(store.read("run/once", 0, 5)) == b"first"


def test_keys_after_a_name_are_sorted_as_text_and_limited(store):
    for key in ("r/a/10-x", "r/a/2-x", "r/a/3/x", "r/a/9-x", "r/ab/5"):
        store.put(key, [b"x"])

    assert store.keys_after("r/a/", "", 2) == ["r/a/10-x", "r/a/2-x"]
    assert store.keys_after("r/a/", "2", 9) == ["r/a/2-x", "r/a/3/x", "r/a/9-x"]
    assert store.keys_after("r/a/", "9-x", 9) == store.keys_after("r/none/", "", 9) == []


@pytest.mark.parametrize(
    ("scheme", "module", "extra"), [("gs", "gcsfs.core", "gcs"), ("az", "adlfs", "azure")]
)
def test_a_cloud_store_names_its_extra_and_prints_no_secret(monkeypatch, scheme, module, extra):
    monkeypatch.setitem(sys.modules, module, None)

    with pytest.raises(ConfigInvalid, match=rf'pip install "decodiloco\[{extra}\]"'):
        open_store(f"{scheme}://bucket/runs")
    for rest in ("key:s3cret@bucket", "bucket?sig=s3cret", "bucket/../s3cret", ""):
        with pytest.raises(ConfigInvalid, match="bucket/prefix") as refused:
            open_store(f"{scheme}://{rest}")
        assert "s3cret" not in str(refused.value)


def test_a_wrong_azure_key_is_a_denial(azure_bucket, monkeypatch):
    name = "AZURE_STORAGE_CONNECTION_STRING"
    wrong = os.environ[name].replace("AccountKey=", "AccountKey=AAAA")
    monkeypatch.setitem(fsspec.config.conf, "abfs", {"connection_string": wrong})

    with pytest.raises(StoreDenied):
        open_store(azure_bucket).put("run/a", [b"x"])
