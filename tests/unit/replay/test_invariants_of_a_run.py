"""Invariants hold on a recorded run, and each impossible event breaks the one that is named."""

from __future__ import annotations

from dataclasses import replace

import pytest

from decodiloco.process.progress import ignore_progress
from decodiloco.protocol.state import RunState
from replay.errors import InvariantBroken
from replay.invariants import InvariantChecker, checker
from replay.invariants.recorded_run import check_recorded_run
from replay.invariants.rounds import RefusalsHaveReasons
from replay.invariants.state import BoundedState
from replay.invariants.tape import DataCursorContinues
from replay.tape.source import find_source
from streams.events import FragmentMerged, LearnerJoined, WindowClosed
from tests.support.builders import refused
from tests.support.invariant_lists import invariant_classes


def test_every_invariant_of_events_and_blobs_is_checked_on_a_recorded_run(tape):
    invariants, broken = check_recorded_run(find_source(tape), ignore_progress)
    assert broken is None
    assert tuple(map(type, invariants.all)) == invariant_classes()
    unchecked = {invariant.name for invariant in invariants.all if not invariant.checked}
    assert unchecked == {
        "no machine stumbles", "acknowledged stands", "recording goes on", "same bytes from all",
        "goes on", "horizon keeps what is needed", "only below the horizon",
        "settings within limits",
    }  # fmt: skip


def test_verify_prints_each_invariant_with_its_number_of_checks(replay, tape):
    printed = replay("verify", tape, "--invariants", "--json")
    assert printed.returncode == 0, printed
    last = printed.json()
    assert last["ok"] and last["invariants"]["one chain"] == 3 * last["events"]
    assert "at least K: A window closes when K learners have answered" in printed.stdout


@pytest.mark.parametrize(
    ("name", "kind", "changes"),
    [
        ("versions by one", FragmentMerged, {"version": 9}),
        ("window by position", WindowClosed, {"offers": ()}),
        ("lives in order", LearnerJoined, {"slot": 5}),
        ("judged once", FragmentMerged, {"contributions": ()}),
    ],
)
def test_an_impossible_event_breaks_its_invariant(run, name, kind, changes):
    tape = run.tape
    changed = next(each for each in tape if isinstance(each.event, kind))
    invariants = InvariantChecker(run.opening)
    for envelope in tape[: changed.position - 1]:
        invariants.check(envelope)
    invariant = next(invariant for invariant in invariants.all if invariant.name == name)
    event = changed.event.model_copy(update=changes)
    with pytest.raises(InvariantBroken) as broken:
        invariant.check(invariants.ledger, replace(changed, event=event))
    assert (broken.value.invariant, broken.value.position) == (name, changed.position)


def test_a_description_fits_into_a_row_of_a_table():
    class Explained(BoundedState):
        """The condition,
        in two lines.

        Its reasons.
        """

    assert Explained.description() == "The condition, in two lines."


def test_a_wrong_data_cursor_is_reported_with_the_step_of_its_learner(run):
    joined = next(each for each in run.tape if isinstance(each.event, LearnerJoined))
    wrong = replace(joined, event=joined.event.model_copy(update={"cursor": b"far"}))
    with pytest.raises(InvariantBroken, match="expected b'' of its step 0"):
        DataCursorContinues().check(InvariantChecker(run.opening).ledger, wrong)


def test_a_refusal_of_a_learner_that_never_joined_breaks_an_invariant(run):
    refusal = replace(run.tape[1], event=refused("stranger"))
    with pytest.raises(InvariantBroken, match="stranger never joined"):
        RefusalsHaveReasons().check(InvariantChecker(run.opening).ledger, refusal)


def test_a_state_that_accumulates_offers_breaks_an_invariant(run):
    state = InvariantChecker(run.opening).state
    BoundedState().check_state(state)
    with pytest.raises(InvariantBroken, match="1000 unreported superseded offers; the limit is 64"):
        BoundedState().check_state(replace(state, superseded=tuple(range(1000))))


def test_an_event_that_cannot_be_folded_is_reported_with_its_kind(run, monkeypatch):
    def fails(*_: object) -> RunState:
        raise LookupError("no such round")

    monkeypatch.setattr(checker, "fold", fails)
    with pytest.raises(InvariantBroken, match="run_opened: LookupError: no such round") as broken:
        InvariantChecker(run.opening).check(run.tape[0])
    assert broken.value.invariant == "facts follow"
