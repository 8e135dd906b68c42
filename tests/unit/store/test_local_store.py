"""Store URLs, and how a local store handles file system errors."""

import errno
import mmap
import os
import subprocess
import sys
from types import SimpleNamespace

import numpy as np
import psutil
import pytest

from decodiloco.errors import BlobCorrupt, ConfigInvalid, StoreDenied, StoreUnreachable
from decodiloco.store.backends.local import MAPPED_BYTES_MIN, LocalStore, StagedFile
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.blobs import hide_credentials


@pytest.fixture
def store(tmp_path):
    return LocalStore(tmp_path)


def test_a_name_in_memory_is_one_store_in_the_whole_process():
    assert open_store("memory://shared") is open_store("memory://shared")
    assert open_store("memory://shared") is not open_store("memory://other")


def test_a_folder_may_have_any_name(tmp_path):
    store = open_store((tmp_path / "a b%20#c").as_uri())

    store.put("run/a", [b"x"])

    assert (tmp_path / "a b%20#c" / "run" / "a").read_bytes() == b"x"


@pytest.mark.parametrize(
    "url",
    [
        "",
        "runs/store",
        "/tmp/store",
        "ftp://bucket/x",
        "file://relative/folder",
        "file:relative",
        "s3://",
        "s3://No_Bucket/x",
        "s3://bucket/../x",
        "s3://key:hidden@bucket/x",
        "s3://key:hid/hidden@bucket/x",
        "https://key:hidden@server/x",
    ],
)
def test_an_invalid_url_is_refused_without_showing_credentials(url):
    with pytest.raises(ConfigInvalid) as caught:
        open_store(url)

    assert "hidden" not in str(caught.value)


@pytest.mark.parametrize("endpoint", ["", "127.0.0.1:9000", "ftp://a", "http://", "http://k:s@a"])
def test_an_invalid_endpoint_is_refused(endpoint):
    with pytest.raises(ConfigInvalid, match="endpoint"):
        open_store("s3://bucket/x", endpoint)


def test_only_s3_has_an_endpoint(tmp_path):
    with pytest.raises(ConfigInvalid, match="has no endpoint"):
        open_store(tmp_path.as_uri(), "http://127.0.0.1:9000")


def test_credentials_are_not_shown():
    assert hide_credentials("s3://k:s@bucket/x@y") == "s3://bucket/x@y"
    assert hide_credentials("s3://bucket/x@y") == "s3://bucket/x@y"


def test_an_externally_truncated_file_is_detected(store, tmp_path):
    store.put("run/a", [b"12345678"])

    (tmp_path / "run" / "a").write_bytes(b"1234")

    with pytest.raises(BlobCorrupt, match="has 4 bytes"):
        store.read("run/a", 0, 8)
    with pytest.raises(BlobCorrupt, match="stored with 4 bytes"):
        store.put("run/a", [b"12345678"])


def test_a_large_range_is_mapped_and_outlives_its_store(store):
    blob = os.urandom(2 * MAPPED_BYTES_MIN)
    store.put("run/a", [blob])

    view = store.read("run/a", 4_097, len(blob) - 1)
    store.close()

    assert isinstance(view, memoryview) and view.readonly
    assert view == blob[4_097:-1]


@pytest.mark.parametrize("link_error", [0, errno.ENOTSUP, errno.ENOSYS])
def test_puts_leave_only_the_first_blob_in_the_folder(store, tmp_path, monkeypatch, link_error):
    def no_links(source, target):
        raise OSError(link_error, os.strerror(link_error))

    if link_error:
        monkeypatch.setattr(os, "link", no_links)
    for content in (b"first", b"again"):
        store.put("run/a", [content])

    assert store.read("run/a", 0, 5) == b"first"
    assert [path.name for path in (tmp_path / "run").iterdir()] == ["a"]


@pytest.mark.parametrize(
    ("number", "failure", "advice"),
    [
        (errno.ENOSPC, StoreUnreachable, "free some space"),
        (errno.EROFS, StoreDenied, "give this user write access"),
        (errno.EIO, StoreUnreachable, "Input/output error"),
    ],
)
def test_a_disk_error_leaves_no_file(store, tmp_path, monkeypatch, number, failure, advice):
    def fail(descriptor, piece):
        raise OSError(number, os.strerror(number))

    with monkeypatch.context() as patch:
        patch.setattr(os, "write", fail)
        with pytest.raises(failure, match=f"blob run/a.*{advice}"):
            store.put("run/a", [b"x"])

    assert store.size("run/a") is None
    assert list((tmp_path / "run").iterdir()) == []


def test_a_file_in_place_of_the_folder_is_an_error(tmp_path):
    (tmp_path / "taken").write_bytes(b"")
    store = open_store((tmp_path / "taken").as_uri())

    with pytest.raises(StoreUnreachable, match="taken"):
        store.put("run/a", [b"x"])
    assert store.size("run/a") is None


def test_s3_is_imported_only_when_an_s3_address_is_opened(tmp_path):
    lines = f"""
import sys
from decodiloco.store.backends.open_store import open_store
import tests.support.s3_server
for url in ("memory://x", {tmp_path.as_uri()!r}):
    open_store(url).put("run/a", [b"x"])
sys.exit(any(name in sys.modules for name in ("s3fs", "botocore", "aiohttp", "torch", "nats")))
"""
    assert subprocess.run([sys.executable, "-c", lines], check=False).returncode == 0


def test_only_idle_temporary_files_are_deleted(tmp_path):
    store, folder = LocalStore(tmp_path), tmp_path / "run/delta/a"
    store.put("run/delta/a/blob", [b"x"])
    for name in (".tmp-old", ".tmp-new"):
        (folder / name).touch()
    for name in (".tmp-old", "blob"):
        os.utime(folder / name, (0, 0))

    assert store.abort_uploads("run/delta/", 900.0) == 1
    assert sorted(path.name for path in folder.iterdir()) == [".tmp-new", "blob"]


def test_a_staged_blob_replaces_what_a_killed_merge_left_in_its_folder(tmp_path):
    store = LocalStore(tmp_path)
    left, running = store.stage("run/f0/1"), store.stage("run/f0/1")
    os.utime(left, (0, 0))

    StagedFile(store, "run/f0/1", 8).release()

    assert list(running.parent.iterdir()) == [running]


@pytest.mark.parametrize("kind", ["nfs4", "fuse.sshfs", "lustre"])
def test_no_file_that_another_host_can_delete_is_mapped(store, tmp_path, monkeypatch, kind):
    mounts = [
        SimpleNamespace(mountpoint="/", fstype="ext4"),
        SimpleNamespace(mountpoint=str(tmp_path.parent), fstype=kind),
    ]
    monkeypatch.setattr(psutil, "disk_partitions", lambda all: mounts)
    monkeypatch.delattr(mmap, "mmap")
    blob = os.urandom(MAPPED_BYTES_MIN)
    store.put("run/a", [blob])
    staged = StagedFile(store, "run/b", len(blob))
    staged.commit(0, np.frombuffer(blob, np.uint8))

    assert store.read("run/a", 0, len(blob)) == staged.view(0, len(blob)) == blob


def test_keys_after_a_name_reach_into_subfolders_in_order(tmp_path):
    store = LocalStore(tmp_path)
    keys = ["r/a/3-x", "r/a/3/x", "r/a/3/y/z", "r/a/30-x"]
    for key in keys:
        store.put(key, [b"x"])

    for after in ("3", "3-x", "3/", "3/x", "3/y", "30"):
        assert store.keys_after("r/a/", after, 2) == [x for x in keys if x > f"r/a/{after}"][:2]
