"""`replay report`, and the index and tape reader that it shares with `replay watch`."""

import base64
import gzip
import json
import re
import shlex
from contextlib import closing

import pytest

from replay.errors import PlaceSilent
from replay.page.indexed_run import NO_REPORT, shell_arguments
from replay.tape.growing_reader import GrowingFileReader
from streams.events import DeltaOffered, FragmentMerged, LearnerJoined
from tests.support import forged_tapes as forged


def data_in(path):
    text = re.search(r'type="text/plain">(.*?)</script>', path.read_text())[1]
    return json.loads(gzip.decompress(base64.b64decode(text)))


@pytest.fixture
def report(replay, own_run, tmp_path, monkeypatch):
    """Reports `own_run`, whose tape is long enough for an index. Returns the data and stderr."""
    monkeypatch.setattr("replay.page.indexed_run.UNSAVED_EVENTS_MAX", 5)

    def call(*options):
        done = replay("report", tmp_path, "-o", tmp_path / "run.html", *options)
        assert done.returncode == 0, done.stderr
        return data_in(tmp_path / "run.html"), done.stderr

    return call


def test_a_report_has_the_asked_position_however_small_it_is(report, replay, tmp_path, monkeypatch):
    full, _ = report("--at", 17)
    monkeypatch.setattr("replay.page.bundle.REPORT_BYTES_MAX", 1)
    small, _ = report("--at", 17)

    state = replay("state", tmp_path, "--at", 17, "--from-start", "--json").json()
    state = {key: state[key] for key in ("position", "step", "tokens", "versions", "digest")}
    assert state in [{key: each[key] for key in state} for each in small["moments"]]
    assert len(small["moments"]) < len(full["moments"])


def test_the_limit_of_a_report_counts_the_dashboard_as_well_as_the_data(
    report, tmp_path, monkeypatch
):
    report()
    bytes_max = (tmp_path / "run.html").stat().st_size - 1
    monkeypatch.setattr("replay.page.bundle.REPORT_BYTES_MAX", bytes_max)

    report()

    assert (tmp_path / "run.html").stat().st_size <= bytes_max


def test_a_round_says_why_it_has_no_norms(report, own_run, tmp_path):
    gone, damaged, *_ = (
        tmp_path / "store" / forged.blob_key(own_run, each.position, 2)
        for each in forged.records_of(own_run, FragmentMerged)
    )
    gone.unlink()
    forged.flip_byte(damaged)

    data, notes = report()

    assert data["rounds"]["1"]["note"] == NO_REPORT
    assert data["rounds"]["2"]["note"] in notes and "No norms" in notes
    assert all(each["norm"] for each in data["rounds"]["3"]["offers"] if each["weight"])


def test_the_index_of_a_torn_tape_is_continued_when_it_has_grown(report, tmp_path):
    tape, index = tmp_path / "run.tape", tmp_path / "run.tape.index"
    whole, expected = tape.read_bytes(), report()
    tape.write_bytes(whole[: len(whole) // 2])

    _, notes = report()
    assert "or a longer one" in notes and "without a seal" in notes

    tape.write_bytes(whole)
    assert report() == expected
    written = index.stat().st_ino
    assert report() == expected and index.stat().st_ino == written


@pytest.mark.parametrize(("offset", "why"), [(17, "by this release"), (-9, "it is damaged")])
def test_an_unusable_index_is_built_again(report, tmp_path, offset, why):
    expected, _ = report()
    forged.flip_byte(tmp_path / "run.tape.index", offset)

    data, notes = report()

    assert data == expected and why in notes
    assert report() == (expected, "")


def test_the_index_of_another_tape_is_not_used(report, own_run, tmp_path):
    before, _ = report()
    other = forged.rewritten(own_run, tmp_path / "x", forged.with_fields(DeltaOffered, loss=9.0))
    other.replace(tmp_path / "run.tape")

    data, notes = report()

    assert "belongs to another tape" in notes and data != before


def test_an_index_that_cannot_be_written_is_only_noted(report, tmp_path):
    (tmp_path / "run.tape.index").mkdir()
    assert report()[1].count("cannot write the index") == 1


def test_an_index_does_not_hide_damage_to_its_tape(report, replay, tmp_path):
    report()
    forged.flip_byte(tmp_path / "run.tape", 5000)

    done = replay("report", tmp_path, "-o", tmp_path / "new.html")

    assert done.returncode == 1 and "position" in done.stderr
    assert not (tmp_path / "new.html").exists()


@pytest.mark.parametrize(
    ("command", "kind", "fields", "error"),
    [
        ("report", LearnerJoined, {"versions": (0,)}, "joined with 1 versions"),
        ("trace", DeltaOffered, {"tokens": -1}, "without tokens"),
    ],
)
def test_an_impossible_event_is_named(replay, own_run, tmp_path, command, kind, fields, error):
    tape = forged.rewritten(own_run, tmp_path / "x.tape", forged.with_fields(kind, **fields))
    done = replay(command, tape, "-o", tmp_path / "out.json")
    assert done.returncode == 1 and error in done.stderr


def test_a_position_beyond_the_tape_is_refused(replay, tape, tmp_path):
    done = replay("report", tape, "-o", tmp_path / "run.html", "--at", 9999)
    assert done.returncode == 2 and "position 9999 is not on this tape" in done.stderr


def test_a_growing_file_is_read_as_its_records_become_complete(run, tape, tmp_path):
    whole, path, records = tape.read_bytes(), tmp_path / "run.tape", []
    path.write_bytes(whole[:500])
    with closing(GrowingFileReader(path)) as reader, path.open("ab", buffering=0) as file:
        for offset in range(500, len(whole), 61):
            assert not reader.is_sealed
            file.write(whole[offset : offset + 61])
            reader.refresh()
            records += reader.read(len(records))
        assert records == run.tape and reader.is_sealed
        path.unlink()
        with pytest.raises(PlaceSilent):
            reader.refresh()


def test_a_shown_command_is_quoted_and_has_no_credentials():
    assert shlex.split(shell_arguments("-a 'b' $(c)", None, None)) == ["./-a 'b' $(c)"]
    assert "secret" not in shell_arguments(*(f"{s}://u:secret@h/r" for s in ("nats", "s3", "http")))
