"""The `replay diff` command on corrupt and unfinished tape files, and on their blobs."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from streams.framing import SEAL_BYTES
from tests.support.forged_tapes import flip_byte, saved_run, store_path, tape_path
from tests.support.sample_run import SampleRun

PROBE = (
    "import sys; from replay.cli import main\n"
    "try: main()\n"
    "except SystemExit as left: print(left.code)\n"
    "print('torch' in sys.modules)\n"
)


@pytest.fixture(scope="module")
def shorter(tmp_path_factory):
    return tape_path(saved_run(tmp_path_factory.mktemp("shorter"), steps=4))


@pytest.fixture
def diff(replay):
    return partial(replay, "diff")


@pytest.fixture
def copy(tape, tmp_path):
    """The tape in another folder, with a copy of its store."""
    return shutil.copytree(tape.parent, tmp_path / "copy") / tape.name


def test_a_tape_agrees_with_its_copy_also_in_bytes_and_without_torch(copy, tape):
    done = subprocess.run(
        [sys.executable, "-c", PROBE, "diff", str(tape), str(copy), "--bytes", "--json"],
        capture_output=True,
        text=True,
        timeout=60,
    )

    *lines, report, code, torch = done.stdout.splitlines()
    assert (code, torch, done.stderr) == ("0", "False", "")
    assert "both tapes end there" in lines
    found = json.loads(report)
    assert (found["agrees"], found["same_run"], found["parting"]) == (True, True, None)
    assert found["bytes"]["blobs"] > 20 and found["bytes"]["differ"] == 0


def test_a_recording_without_its_seal_agrees_as_far_as_it_goes(diff, tape, tmp_path):
    part = tmp_path / "part.tape"
    part.write_bytes(tape.read_bytes()[: -SEAL_BYTES - 100])

    done = diff(tape, part)

    assert done.returncode == 0, done.stdout
    assert "A continues for 1 event" in done.stdout
    assert "part.tape: no seal yet" in done.stderr


def test_a_changed_byte_is_a_divergence_and_breaks_the_chain_after_it(diff, copy, tape):
    flip_byte(copy, tape.read_bytes().index(b"all answered"))

    done = diff(tape, copy, "--json")

    assert done.returncode == 1
    report = done.json()
    at = report["parting"]["position"]
    assert f"they diverge at position {at}" in done.stdout
    assert f"BROKEN: B cannot be read further: the tape breaks at position {at + 1}" in done.stdout
    assert (report["agrees"], report["broken"][0]) == (False, None)


def test_an_unreadable_record_is_no_agreement_even_without_a_divergence(diff, copy, tape):
    flip_byte(copy, tape.read_bytes().rindex(b"fragment_merged"))

    done = diff(tape, copy, "--json")

    report = done.json()
    assert (done.returncode, report["agrees"], report["parting"]) == (1, False, None)
    assert "BROKEN: B cannot be read further: the tape breaks at position" in done.stdout


def test_a_tape_cut_in_its_header_or_first_record_is_refused(diff, tape, tmp_path):
    cut = tmp_path / "cut.tape"
    for size in (10, 100):
        cut.write_bytes(tape.read_bytes()[:size])
        done = diff(tape, cut)
        assert (done.returncode in (1, 2), len(done.stderr.splitlines())) == (True, 1), done.stderr


def test_two_runs_of_one_model_differ_in_a_named_setting(shorter, diff, tape):
    done = diff(shorter, tape, "--bytes", "--json", "--merges", 1)

    assert done.returncode == 1
    assert "    run.end.steps: 4 -> 8" in done.stdout
    report = done.json()
    assert (report["same_run"], report["agrees"]) == (False, False)
    assert report["opening"][0] == {"path": "run.end.steps", "a": "4", "b": "8"}
    assert report["agreed_position"] > 10


class OtherDataRun(SampleRun):
    def _delta(self, *arguments):
        return {name: -delta for name, delta in super()._delta(*arguments).items()}


def test_two_runs_on_different_data_differ_in_named_elements_of_their_merges(diff, tape, tmp_path):
    other = saved_run(tmp_path, OtherDataRun)

    done = diff(tape, tape_path(other), "--bytes", "--merges", 1)

    assert done.returncode == 1
    assert re.search(r"^they diverge at position \d$", done.stdout, re.MULTILINE)
    *_, count, differing = done.stdout.splitlines()
    assert count.startswith("1 blobs compared")
    assert re.match(
        r"    f\d v1 parameters: layer\d\.\w+\[\d+\] is the first that differs, ", differing
    )


def test_a_corrupt_element_of_a_copy_is_named_with_its_tensor(diff, copy, tape):
    path = min(copy.parent.rglob("store/**/f1/2-*"))
    flip_byte(path, mask=0x40)

    done = diff(tape, copy, "--bytes")

    assert done.returncode == 1
    (line,) = [line for line in done.stdout.splitlines() if line.startswith("    ")]
    assert path.name in line
    assert "layer1.weight[119] is the first that differs" in line
    assert "|A - B| / |A| = " in line
    assert line.endswith("; only A's copy matches the tape")


def test_blobs_of_a_corrupt_tape_are_compared_as_far_as_it_is_readable(diff, copy, tape):
    flip_byte(copy, tape.read_bytes().rindex(b"fragment_merged"))

    done = diff(tape, copy, "--bytes", "--json")

    assert done.returncode == 1
    assert "BROKEN: B cannot be read further: the tape breaks at position" in done.stdout
    report = done.json()["bytes"]
    assert (report["blobs"] > 20, report["differ"]) == (True, 0)


def test_a_missing_blob_and_one_of_another_size_are_named(diff, copy, tape):
    first, second, third = sorted(copy.parent.rglob("store/**/global/f0/*"))[:3]
    first.unlink()
    second.write_bytes(second.read_bytes()[:-1])
    third.write_bytes(b"\xff" * len(third.read_bytes()))

    done = diff(copy, tape, "--bytes", "--json")

    differing = {Path(each["key"]).name: each["what"] for each in done.json()["bytes"]["unlike"]}
    assert differing[first.name] == "only B has it"
    assert "bytes in A," in differing[second.name]
    assert differing[third.name].endswith("; only B's copy matches the tape")


def test_a_corrupt_report_is_named_with_its_byte_and_its_side(diff, copy, tape):
    path = min(copy.parent.rglob("store/**/report/*"))
    flip_byte(path, 7)

    done = diff(copy, tape, "--bytes")

    assert done.returncode == 1
    assert done.stdout.endswith(
        f"{path.name}: byte 7 is the first that differs; only B's copy matches the tape\n"
    )


def test_events_are_compared_even_without_a_store(diff, own_run):
    shutil.rmtree(store_path(own_run))

    done = diff(tape_path(own_run), tape_path(own_run), "--bytes")

    assert done.returncode == 0, done.stderr
    assert "the syncer's state is unavailable" in done.stderr
    assert "no bytes are compared: a store is not found" in done.stderr


def test_one_store_is_not_compared_with_itself(diff, tape):
    done = diff(tape, tape, "--bytes")

    assert done.returncode == 0
    assert "both tapes name one store" in done.stderr
    assert "0 blobs compared" in done.stdout


@pytest.mark.long
def test_a_closed_pipe_does_not_change_the_exit_code(shorter, tape):
    left, stdout = os.pipe()
    os.close(left)
    for other, code in ((tape, 0), (shorter, 1)):
        done = subprocess.run(
            [sys.executable, "-m", "replay.cli", "diff", str(tape), str(other), "--json"],
            stdout=stdout,
            stderr=subprocess.PIPE,
            text=True,
            timeout=60,
        )
        assert (done.returncode, done.stderr) == (code, "")
    os.close(stdout)


@pytest.mark.parametrize("arguments", [("nowhere",), ("nowhere", "--json")])
def test_a_missing_tape_is_a_usage_error(diff, tape, arguments):
    done = diff(tape, *arguments)

    assert (done.returncode, done.stdout) == (2, "")
    assert len(done.stderr.splitlines()) == 1
