"""A run folder is known by any trace of its run, however it is named, and its store is safe."""

import asyncio
from pathlib import Path

import pytest

from decodiloco.cli.options import find_folder
from decodiloco.connect.tape_check import compare_with_store
from decodiloco.errors import TapeLost
from decodiloco.launch.earlier_run import is_replaceable
from decodiloco.launch.folder import existing_config, existing_summary, write_config
from decodiloco.store.backends.memory import MemoryStore
from streams.errors import UsageError
from streams.memory import MemoryTape

TAPE = "nats/store/jetstream/$G/streams/tape/meta.inf"


def folder_with(folder, *names, **here):
    folder.mkdir(parents=True)
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).touch()
    here = {"store": (folder / "store").as_uri(), **here}
    write_config(folder, {"run": {"name": "trial"}, "here": here})
    return folder


@pytest.mark.parametrize("names", [[TAPE], ["text.digest"], ["summary.json", "run.tape"], []])
def test_any_trace_marks_a_run_folder_however_it_is_named(tmp_path, monkeypatch, names):
    folder = folder_with(tmp_path / "x", *names, **({} if names else {"fork_of": "parent"}))
    config = folder / "run.toml"
    monkeypatch.chdir(folder)

    assert find_folder(folder, None) == find_folder(config, None) == folder
    assert find_folder(None, None, config) == folder
    assert find_folder(None, None) == Path()
    assert find_folder(config, tmp_path) == tmp_path
    assert find_folder(config, None, None, ["name=other"]) is None
    assert find_folder(folder / "other.toml", None) is None


def test_a_project_with_logs_a_store_and_a_recording_is_no_run_folder(tmp_path):
    folder = folder_with(tmp_path / "x", "logs/a", "lock", "store/trial/opening/1", "run.tape")
    assert find_folder(folder / "run.toml", None) is None


@pytest.mark.parametrize("names", [["lock"], ["text.digest"], ["summary.json", "run.tape"]])
def test_a_stray_trace_beside_a_users_own_file_marks_no_run_folder(tmp_path, names):
    folder = folder_with(tmp_path / "x", *names)
    assert find_folder(folder, None) == folder

    (folder / "run.toml").write_text('[run]\nname = "trial"\n')
    assert find_folder(folder, None) is None


def test_a_config_leads_to_the_folder_that_has_the_tape(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    folder_with(tmp_path / "runs/trial", TAPE)
    assert find_folder(folder_with(tmp_path / "x", "text.digest") / "run.toml", None) is None
    assert find_folder(folder_with(tmp_path / "y", TAPE) / "run.toml", None) == tmp_path / "y"


def test_a_copy_of_a_run_folder_may_not_replace_the_run_in_the_store_of_the_original(tmp_path):
    original = folder_with(tmp_path / "x", TAPE, "store/trial/global/f0/0-00")
    config = existing_config(original)

    assert is_replaceable(original, config)
    assert not is_replaceable(folder_with(tmp_path / "copy", TAPE), config)


def test_a_store_without_its_tape_is_not_offered_for_deletion(monkeypatch):
    monkeypatch.setattr("decodiloco.connect.tape_check.RECHECKS", 1)
    store = MemoryStore("lost")
    store.put("trial/report/1-0011223344556677", [b"x"])

    with pytest.raises(TapeLost, match="in another folder, name that with --dir") as caught:
        asyncio.run(compare_with_store(MemoryTape("trial"), store, False))
    assert "delete" not in str(caught.value)


@pytest.mark.parametrize("content", [b"", b'{"dir": "x", "ru', b"\0" * 99, b"\xff", b"[]", b"{}"])
def test_a_damaged_summary_is_refused_with_the_way_out(tmp_path, content):
    (tmp_path / "summary.json").write_bytes(content)

    with pytest.raises(UsageError, match=r"summary\.json cannot be read: .*; delete it"):
        existing_summary(tmp_path)
