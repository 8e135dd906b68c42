"""A retrained script reads the user's files, and changes none of them."""

import os
import time
from pathlib import Path

import pytest

from decodiloco.launch import sandbox

FILES = "project/out/best.pt", "project/data/old.txt", "elsewhere/last.pt"


@pytest.fixture(autouse=True)
def _in_a_project(tmp_path, monkeypatch):
    for path in (tmp_path / each for each in FILES):
        path.parent.mkdir(parents=True)
        path.write_text("kept")
    monkeypatch.chdir(tmp_path / "project")
    for old in ("data/old.txt", "data"):
        os.utime(old, (0, 0))
    yield
    assert [(tmp_path / each).read_text() for each in FILES] == ["kept"] * 3


def run(line, notes=None):
    notify = pytest.skip if notes is None else notes.append  # the only note is of no Landlock
    (scratch := Path.cwd().with_name("scratch")).mkdir()
    with sandbox.open_sandbox(["sh", "-ec", line], time.time(), scratch, notify) as box:
        return box.run({})


def test_the_runs_files_are_copies_and_older_ones_are_links():
    reads = "grep -q kept out/best.pt; grep -q kept ../elsewhere/last.pt; test -L data"

    assert run(f"{reads}; echo > out/best.pt; rm -r out; echo > new.txt; mktemp", []) == 0
    assert not Path("new.txt").exists()


def test_an_absolute_argument_within_the_folder_names_the_copy():
    assert run(f"echo > {Path.cwd()}/out/best.pt", []) == 0


@pytest.mark.parametrize("line", ["echo > data/old.txt", "rm ../elsewhere/last.pt", "echo > $OUT"])
def test_a_write_outside_the_copy_is_denied(line, monkeypatch):
    monkeypatch.setenv("OUT", str(Path("out/best.pt").absolute()))

    assert run(line) != 0


def test_a_system_that_cannot_deny_writes_gets_a_warning(monkeypatch):
    monkeypatch.setattr(sandbox, "CREATE_RULESET", 9999)
    notes = []

    assert run("echo > out/best.pt", notes) == 0
    assert len(notes) == 1 and "no Landlock" in notes[0]
