"""Resolving a run folder, a run.toml, an address or a tape file to a tape source."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from decodiloco.config import load_config
from decodiloco.errors import ConfigInvalid
from replay.errors import PlaceSilent, PlaceUnknown, TapeCorrupt
from replay.tape.source import find_live_run, find_source
from streams.errors import BadName, ServerUnreachable
from streams.events import RunOpened
from tests.support.forged_tapes import saved_run


@pytest.fixture
def folder(tmp_path, dead_url):
    """A run folder whose server has stopped."""
    write_config(tmp_path, dead_url, saved_run(tmp_path, steps=1, fragments=1).store.url)
    return tmp_path


def write_config(folder: Path, dead_url: str, store: str, name: str = "real") -> None:
    (folder / "run.toml").write_text(
        f'[run]\nname = "{name}"\n[here]\nnats = "{dead_url}"\nstore = "{store}"\n'
    )
    load_config(folder / "run.toml")


def opened_in(source: object) -> RunOpened:
    return next(source.envelopes()).event


@pytest.mark.parametrize("name", ["", "run.toml"])
def test_a_run_folder_without_its_server_falls_back_to_its_tape(folder, dead_url, name):
    source = find_source(folder / name)

    assert (source.run, source.url, source.path) == ("real", None, folder / "run.tape")
    assert f"no server answers at {dead_url}" in source.note
    source.path.with_name("summary.json").write_text("{}")
    assert find_source(source.path.parent).note == f"the run is finished; reading {source.path}"
    assert "run.tape" in source.note
    assert opened_in(source).run == "real"


def test_a_tape_file_is_read_directly(folder):
    source = find_source(folder / "run.tape")

    assert (source.run, source.path, source.note) == ("real", folder / "run.tape", "")


def test_a_folder_with_a_tape_alone_is_enough(folder):
    (folder / "run.toml").unlink()

    assert find_source(folder).path == folder / "run.tape"


def test_a_folder_that_was_moved_is_read_with_the_blobs_inside_it(folder):
    moved = folder.parent / f"{folder.name}-moved"
    shutil.copytree(folder, moved)

    for name in ("", "run.tape"):
        source = find_source(moved / name)
        store = source.open_store(opened_in(source))
        assert store.url == (moved / "store").as_uri()


def test_a_moved_store_is_found_through_the_config_or_the_option(folder, dead_url):
    elsewhere = folder.parent / f"{folder.name}-elsewhere"
    (folder / "store").rename(elsewhere)
    source = find_source(folder)
    opened = opened_in(source)

    with pytest.raises(PlaceSilent, match="--store URL"):
        source.open_store(opened)
    write_config(folder, dead_url, store=elsewhere.as_uri())
    assert find_source(folder).open_store(opened).url == elsewhere.as_uri()
    asked = find_source(folder / "run.tape", store=elsewhere.as_uri())
    assert asked.open_store(opened).url == elsewhere.as_uri()


def test_an_unreadable_run_lists_all_sources_that_were_tried(folder, dead_url):
    (folder / "run.tape").unlink()

    with pytest.raises(PlaceSilent) as caught:
        find_source(folder)

    assert caught.value.exit_code == 3
    for tried in (dead_url, str(folder / "run.tape"), "run real"):
        assert tried in str(caught.value)


def test_a_tape_of_another_run_is_not_taken_for_this_one(folder, dead_url):
    write_config(folder, dead_url, store=(folder / "store").as_uri(), name="other")

    with pytest.raises(PlaceUnknown, match=r"holds run real, but .* describes run other"):
        find_source(folder)


@pytest.mark.parametrize(
    ("name", "kind", "exit_code"),
    [
        ("none", PlaceUnknown, 2),
        ("empty", PlaceUnknown, 2),
        ("notes.txt", PlaceUnknown, 2),
        ("bad.toml", ConfigInvalid, 2),
        ("changed.tape", TapeCorrupt, 1),
        ("changed", TapeCorrupt, 1),
    ],
)
def test_an_invalid_path_is_named_and_has_its_exit_code(folder, name, kind, exit_code):
    (folder / "empty").mkdir()
    (folder / "notes.txt").write_text("what I did today")
    (folder / "bad.toml").write_text("[run]\nnam = 'x'")
    whole = (folder / "run.tape").read_bytes()
    (folder / "changed.tape").write_bytes(b"\0" + whole[1:])
    (folder / "changed").write_bytes(b"\0" + whole[1:])

    with pytest.raises(kind) as caught:
        find_source(folder / name)

    assert caught.value.exit_code == exit_code
    assert name in str(caught.value)


@pytest.mark.parametrize("text", ["nats://127.0.0.1:9", "http://127.0.0.1/run", "nats:///run"])
def test_an_address_without_a_server_or_a_run_is_refused(text):
    with pytest.raises(PlaceUnknown, match="nats://host:port/run"):
        find_source(text)


def test_an_address_needs_a_valid_run_name(dead_url):
    with pytest.raises(BadName):
        find_source(f"{dead_url}/Demo Run")


def test_an_unreachable_server_is_reported(dead_url):
    with pytest.raises(ServerUnreachable):
        next(find_source(f"{dead_url}/demo").envelopes())


def test_a_tape_file_is_no_live_run(folder, dead_url):
    with pytest.raises(PlaceUnknown, match="a live run is"):
        find_live_run(folder / "run.tape")
    assert find_live_run(folder).url == dead_url
