"""A file is replaced completely or not at all, and survives a power cut."""

import os
import stat

import pytest

from streams.atomic_file import replacing, write_atomically


@pytest.fixture
def syncs(tmp_path, monkeypatch):
    """For each sync: whether it was of a folder, and what `tmp_path / "file"` held then."""
    seen, path, fsync = [], tmp_path / "file", os.fsync

    def record(descriptor):
        seen.append((stat.S_ISDIR(os.fstat(descriptor).st_mode), path.read_text()))
        fsync(descriptor)

    path.write_text("old")
    monkeypatch.setattr(os, "fsync", record)
    return seen


def test_the_file_is_synced_before_the_rename_and_the_folder_after_it(tmp_path, syncs):
    write_atomically(tmp_path / "file", "new")

    assert syncs == [(False, "old"), (True, "new")]
    assert [each.name for each in tmp_path.iterdir()] == ["file"]


def test_a_file_that_need_not_be_durable_is_not_synced(tmp_path, syncs):
    write_atomically(tmp_path / "file", b"new", is_durable=False)

    assert (syncs, (tmp_path / "file").read_bytes()) == ([], b"new")


def test_a_failed_write_leaves_the_old_file_and_nothing_else(tmp_path):
    (path := tmp_path / "file").write_text("old")

    with pytest.raises(OSError, match="full"), replacing(path) as temporary:
        temporary.write_text("ne")
        raise OSError("full")

    assert {each.name: each.read_text() for each in tmp_path.iterdir()} == {"file": "old"}


def test_a_secret_does_not_inherit_the_mode_of_the_file_that_it_replaces(tmp_path):
    (path := tmp_path / "key").write_text("old")

    write_atomically(path, "ü", mode=0o600)

    assert (stat.S_IMODE(path.stat().st_mode), path.read_bytes()) == (0o600, "ü".encode())
