"""Older states that retention keeps can be rebuilt, and the others are refused by name."""

from __future__ import annotations

import pytest

from decodiloco.errors import BlobMissing
from decodiloco.process.progress import ignore_note, ignore_progress
from replay.errors import BeyondHorizon, InvariantBroken, NotReached
from replay.export.choice import best_evaluation
from replay.invariants import InvariantChecker
from replay.invariants.recorded_run import check_recorded_run
from replay.state.rebuild import state_at
from replay.tape.source import find_source
from streams.event_parts import ChangedSetting
from streams.events import FragmentMerged, HorizonRaised, SettingsChanged
from tests.support.builders import evaluated
from tests.support.forged_tapes import (
    blob_key,
    chained,
    records_of,
    saved_run,
    tape_path,
    verified,
    with_event,
)
from tests.unit.replay.test_replay_horizon import SweptRun


class PinnedRun(SweptRun):
    """Pins merge 4 before it exists. Merge 7 has the lowest loss, and merge 4 the next."""

    states_mb = None

    def _execute_next(self, faults):
        step = self.state.step
        if "operator" not in self.state.speakers:
            pins = (ChangedSetting(key="retention.pins", value="[4]"),)
            fields = {"speaker": "operator", "life": 1, "said": 1, "reason": "a pin"}
            self.send(SettingsChanged(round=self.state.next_round, values=pins, **fields))
        for merge, loss in ((4, 3.0), (7, 2.0)):
            if step == merge and self.state.speakers.get("evaluator", (0, 0))[1] < merge:
                clock = {"step": step, "versions": self.state.versions, "tokens": self.state.tokens}
                self.send(evaluated(loss, said=merge, **clock))
        return super()._execute_next(faults)


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return saved_run(tmp_path_factory.mktemp("pinned"), PinnedRun, steps=40)


@pytest.mark.parametrize("merge", [4, 7])
def test_the_pinned_and_the_best_state_are_whole(run, replay, tmp_path, merge):
    done = replay("state", tape_path(run), "--merge", merge, "-o", tmp_path / "model.safetensors")

    assert done.returncode == 0 and "snapshot cannot be used" not in done.stderr
    assert state_at(tape_path(run), step=merge).momentum()
    assert records_of(run, FragmentMerged)[merge].position < run.horizon.position


def test_a_run_with_older_states_is_verified(run):
    assert verified(tape_path(run)).first_difference is None
    assert check_recorded_run(find_source(tape_path(run)), ignore_progress)[1] is None


def test_a_refusal_names_the_kept_states(run):
    with pytest.raises(BeyondHorizon) as refusal:
        for merge in range(40):
            state_at(tape_path(run), step=merge).parameters()

    refusal.match(r"for a kept state with --merge \(.* and all from \d+ to \d+\)")


def test_a_lost_blob_of_a_kept_state_is_not_blamed_on_retention(tmp_path):
    run = saved_run(tmp_path, PinnedRun, steps=18)
    merge = records_of(run, FragmentMerged)[3]
    for position in (merge.position, merge.event.contributions[0]):
        run.store.delete(blob_key(run, position))

    with pytest.raises(BlobMissing):
        state_at(tape_path(run), step=4).parameters()


def test_a_horizon_that_drops_a_pinned_state_breaks_an_invariant(run):
    last, pinned = records_of(run, HorizonRaised)[-1], records_of(run, FragmentMerged)[3].position
    kept = tuple(each for each in last.event.kept if each != pinned)
    forged = chained(run, with_event(last.position, last.event.model_copy(update={"kept": kept})))
    checker = InvariantChecker(run.opening)

    with pytest.raises(InvariantBroken, match="does not keep the pinned merge 4"):
        for envelope in forged:
            checker.check(envelope)


def test_the_best_merge_has_the_lowest_loss(run):
    assert best_evaluation(find_source(tape_path(run)), ignore_note).step == 7


def test_a_deleted_best_state_is_refused_with_the_best_kept_one(tmp_path):
    class Unkept(PinnedRun):
        states_mb = 0

    run = saved_run(tmp_path, Unkept, steps=40)

    with pytest.raises(BeyondHorizon, match=r"merge 7 has the lowest .* kept one is --merge 4"):
        best_evaluation(find_source(tape_path(run)), ignore_note)


def test_a_run_without_evaluations_has_no_best_merge(tmp_path):
    tape = tape_path(saved_run(tmp_path))

    with pytest.raises(NotReached, match="has no evaluation"):
        best_evaluation(find_source(tape), ignore_note)
