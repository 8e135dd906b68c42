"""Golden tapes: live and simulated runs, kept in git, that every release must replay.

A failure means that old tapes changed their meaning. That needs a new version of the rules or of a
format, and a reader for the old one. `python -m tests.golden.make_tapes` writes the tapes.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from decodiloco.process.progress import ignore_progress
from decodiloco.protocol.snapshot import state_digest
from replay.invariants.recorded_run import check_recorded_run
from replay.state.checked_fold import fold_checked
from replay.state.moment import Moment
from replay.state.rebuild import opening_event, read_opening, rebuild_state, state_at
from replay.tape.source import find_source
from replay.verify.verification import verify_run
from streams.events import LearnerJoined, RunClosed, SnapshotStored, SyncerTookOver
from tests.golden.make_tapes import FOLDER, LIVE, MAKERS, NUMBERS, RELEASED, WORLD, numbers_of

NAMES = tuple(dict.fromkeys((*RELEASED, *MAKERS)))
BYTES_MAX = 600_000


@pytest.fixture(scope="module", params=NAMES)
def golden(request, tmp_path_factory):
    """A tape with its blobs beside it, and its expected numbers."""
    name: str = request.param
    folder = tmp_path_factory.mktemp(name)
    tape = Path(shutil.copy(FOLDER / f"{name}.tape", folder / "run.tape"))
    with zipfile.ZipFile(FOLDER / f"{name}.zip") as archive:
        archive.extractall(folder)
    return tape, json.loads(NUMBERS.read_text(encoding="utf-8"))[name]


def test_a_golden_tape_verifies(golden):
    tape, numbers = golden

    result = verify_run(find_source(tape), 1, ignore_progress)

    assert result.first_difference is None
    assert (result.events, result.merges) == (numbers["facts"], numbers["merges"])
    assert result.merges_checked == result.merges > 6
    assert result.closed and result.bytes_checked > 10_000


def test_every_invariant_holds_on_a_golden_tape(golden):
    invariants, broken = check_recorded_run(find_source(golden[0]), ignore_progress)

    assert broken is None
    assert sum(bool(each.checked) for each in invariants.all) >= 15


def test_a_golden_tape_gives_the_recorded_digests(golden):
    tape, numbers = golden
    assert len(numbers["states"]) >= 8
    assert numbers_of(find_source(tape)) == numbers


def test_a_fold_from_a_stored_snapshot_equals_a_full_fold(golden):
    """The snapshots were written by an older build."""
    source = find_source(golden[0])
    tape = list(source.envelopes())
    begun_at = 0
    opened = opening_event(tape[0], source)
    opening = read_opening(source.open_store(opened), opened)
    for folded in fold_checked(tape, opening):
        if isinstance(folded.envelope.event, SnapshotStored):
            begun_at = folded.envelope.event.position
        if not begun_at:
            continue
        state = rebuild_state(source, Moment(folded.after.position))
        assert state.begun.snapshot == begun_at
        assert state.digest == state_digest(folded.after).hex()
        assert state._state == folded.after
        state.close()
    assert begun_at


@pytest.mark.long
@pytest.mark.parametrize("golden", [LIVE, WORLD, "world-2"], indirect=True)
def test_a_process_with_another_hash_order_gives_the_same_results(golden):
    tape, numbers = golden
    position, digest = max(numbers["states"].items(), key=lambda item: int(item[0]))
    for arguments, field, expected in (
        (("verify", str(tape)), "merges_checked", numbers["merges"]),
        (("state", str(tape), "--at", position), "digest", digest),
    ):
        done = subprocess.run(
            [sys.executable, "-m", "replay.cli", *arguments, "--json"],
            capture_output=True,
            text=True,
            timeout=120,
            env={**os.environ, "PYTHONHASHSEED": "20", "OMP_NUM_THREADS": "1"},
        )
        assert (done.returncode, done.stderr) == (0, ""), done.stdout
        assert json.loads(done.stdout.splitlines()[-1])[field] == expected


def test_the_live_tape_holds_a_killed_learner_that_came_back_and_a_takeover():
    events = [envelope.event for envelope in find_source(FOLDER / f"{LIVE}.tape").envelopes()]

    joins = [event.learner for event in events if isinstance(event, LearnerJoined)]
    assert sorted(joins) == ["a", "a", "b"]
    again = [event for event in events if isinstance(event, LearnerJoined)][-1]
    assert again.learner == "a" and again.learner_step > 0
    assert [event.fence for event in events if isinstance(event, SyncerTookOver)] == [1, 2]
    assert any(isinstance(event, RunClosed) for event in events)


def test_the_tapes_cover_all_rules():
    first = [next(iter(find_source(FOLDER / f"{name}.tape").envelopes())) for name in NAMES]
    assert [each.event.rules for each in first] == [1, 1, 2, 2, 2, 3, 3, 4, 4, 5, 5, 6, 6, 7, 7]


def test_a_golden_tape_stays_small():
    for name in NAMES:
        sizes = [(FOLDER / f"{name}.{ending}").stat().st_size for ending in ("tape", "zip")]
        assert sum(sizes) < BYTES_MAX, name


def test_state_at_returns_the_golden_model(golden):
    tape, numbers = golden
    state = state_at(tape)
    try:
        assert state.model_digest() == numbers["model_digest"]
        assert all(array.size for array in state.parameters().values())
    finally:
        state.close()
