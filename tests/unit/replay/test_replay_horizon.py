"""After retention, all events are still checked, and blobs down to the horizon."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from decodiloco.config.resolving import with_values
from decodiloco.connect.backends import Backends
from decodiloco.process.progress import ignore_progress
from decodiloco.protocol.commands import SweepStore, pending_commands
from decodiloco.protocol.draft_events import from_horizon, from_sweep
from decodiloco.retention.jobs import RetentionJobs
from decodiloco.syncer.command_runner import RetentionCommand
from replay.errors import BeyondHorizon
from replay.invariants.recorded_run import check_recorded_run
from replay.state.rebuild import state_at
from replay.tape.horizon import NO_HORIZON, BlobHorizon, horizon_of
from replay.tape.source import find_source
from replay.verify.report import report_lines, result_as_json
from replay.verify.verification import verify_run
from streams.events import FragmentMerged, HorizonRaised
from streams.memory import MemoryHeartbeats, MemoryTape
from tests.support.builders import horizon_raised, opened, sealed, tape_of
from tests.support.forged_tapes import (
    blob_key,
    records_of,
    saved_run,
    tape_path,
    verified,
    write_tape,
)
from tests.support.sample_run import SampleRun


class SweptRun(SampleRun):
    """A run that deletes the blobs of all but its last merges."""

    keep_merges = 4
    states_mb = 0

    def _opening(self, steps, fragments):
        opening = super()._opening(steps, fragments)
        values = {"retention.states_mb": self.states_mb}
        return replace(opening, run=with_values(opening.run, values))

    @property
    def horizon(self):
        return horizon_of(self.tape)

    def _execute_next(self, faults):
        pending = pending_commands(self.state)
        command = next((each for each in pending if isinstance(each, RetentionCommand)), None)
        if command is None:
            return super()._execute_next(faults)
        with ThreadPoolExecutor(1) as pool:  # the test may be running an event loop
            return self._put(pool.submit(asyncio.run, self._retain(command)).result())

    async def _retain(self, command):
        tape = MemoryTape(self.name)
        for envelope in self.tape:
            await tape.append([envelope])
        jobs = RetentionJobs(Backends(tape, {}, MemoryHeartbeats(self.name), self.store))
        if isinstance(command, SweepStore):
            return from_sweep(command, *await jobs.sweep(self.state))
        return from_horizon(command, await jobs.raise_horizon(self.state))


@pytest.fixture(scope="module")
def swept(tmp_path_factory):
    return saved_run(tmp_path_factory.mktemp("swept"), SweptRun, steps=18)


def before_first_horizon(swept):
    return swept.tape[: records_of(swept, HorizonRaised)[0].position - 1]


def test_without_a_horizon_all_blobs_are_kept():
    assert horizon_of(tape_of([opened()])) == NO_HORIZON
    assert NO_HORIZON.has_blobs_at(1) and NO_HORIZON.is_complete_at(7)


def test_the_newest_horizon_decides_which_blobs_are_kept():
    horizon = NO_HORIZON.after(sealed(horizon_raised(8, 5), 20)).after(sealed(opened(), 21))

    assert horizon == BlobHorizon(8, 20, frozenset({5}))
    assert list(filter(horizon.has_blobs_at, range(1, 10))) == [1, 5, 9]
    assert list(filter(horizon.is_complete_at, range(1, 10))) == [1, 9]


def test_all_events_and_the_merges_above_the_horizon_are_verified(swept):
    result = verified(tape_path(swept))

    assert result.first_difference is None
    merges = [each.position for each in records_of(swept, FragmentMerged)]
    above = [position for position in merges if position > swept.horizon.position]
    assert (result.merges, result.merges_checked) == (len(merges), len(above))
    assert 0 < len(above) < len(merges)
    assert result_as_json(result)["horizon"] == swept.horizon.position
    lines = list(report_lines(result, by_fragment=False))
    assert any(
        line.startswith(
            f"retention has deleted the weights and deltas up to position {swept.horizon.position}"
        )
        for line in lines
    )
    assert f"and {len(above)} stored merges match" in lines[-1]


def test_the_invariants_hold_with_what_is_left(swept):
    invariants, broken = check_recorded_run(find_source(tape_path(swept)), ignore_progress)

    assert broken is None
    assert invariants.counts()["horizon keeps what is needed"] > 4
    assert invariants.counts()["merged from these bytes"] > 0


@pytest.mark.parametrize("which", ["kept", "above"])
def test_a_missing_blob_that_retention_keeps_is_a_difference(tmp_path, which):
    run = saved_run(tmp_path, SweptRun, steps=18)
    last_merge = records_of(run, FragmentMerged)[-1].position
    position = max(run.horizon.kept) if which == "kept" else last_merge
    run.store.delete(blob_key(run, position))

    assert verified(tape_path(run)).first_difference.position >= position


def test_a_model_is_rebuilt_down_to_the_horizon_and_no_further(swept):
    at = swept.horizon.position
    for position in (at, at + 1, len(swept.tape)):
        state = state_at(tape_path(swept), position)
        assert len(state.parameters()) == len(state.momentum()) > 0
        state.close()

    state = state_at(tape_path(swept), at // 2)

    assert (state.position, len(state.digest)) == (at // 2, 64)
    message = rf"run real: the model at position {at // 2} .* up to position {at} were deleted"
    with pytest.raises(BeyondHorizon, match=message):
        state.parameters()


def test_the_opening_is_always_there(swept):
    assert state_at(tape_path(swept), 1).parameters()


def test_the_command_ends_with_three_and_names_the_horizon(swept, replay, tmp_path):
    arguments = ["state", tape_path(swept), "--at", swept.horizon.position // 2]
    assert replay(*arguments).returncode == 0

    done = replay(*arguments, "-o", tmp_path / "model.safetensors")

    assert done.returncode == 3
    assert "Ask for position" in done.stderr and "--store" in done.stderr


def test_two_recordings_of_a_swept_run_agree_in_their_bytes(swept, replay):
    done = replay("diff", tape_path(swept), tape_path(swept), "--bytes", "--json")
    assert done.returncode == 0, done
    assert done.json()["bytes"]["differ"] == 0


def test_diff_skips_blobs_that_retention_deleted(swept, replay, tmp_path):
    other = saved_run(tmp_path, SweptRun, steps=12, fragments=2)

    done = replay("diff", tape_path(swept), tape_path(other), "--bytes", "--json")

    result = done.json()
    assert (done.returncode, result["same_run"]) == (1, False)
    assert result["parting"]["position"] < min(swept.horizon.position, other.horizon.position)
    assert [each["what"] for each in result["bytes"]["unlike"] if "is not in" in each["what"]] == []
    note = f"bytes beyond a horizon are not compared: A's is position {swept.horizon.position}, "
    assert note + f"B's is position {other.horizon.position}" in done.stderr


def test_a_recording_older_than_the_horizon_reports_deleted_blobs_as_missing(swept, tmp_path):
    path = write_tape(tmp_path / "old.tape", before_first_horizon(swept))

    assert "restore it there" in verified(path).first_difference.what


def test_a_horizon_that_rises_while_it_is_verified_is_no_difference(swept, tmp_path):
    path = write_tape(tmp_path / "growing.tape", before_first_horizon(swept))

    def grown(done: int, of: int) -> None:
        if done == 2:
            path.unlink()
            write_tape(path, swept.tape)

    with pytest.raises(BeyondHorizon, match=r"position \d+ is no longer stored"):
        verify_run(find_source(path), 1, grown)
