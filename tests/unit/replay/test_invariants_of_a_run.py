"""Invariants hold on a recorded run, and each impossible event breaks the one that is named."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest
from typer.testing import CliRunner

from decodiloco.store.open_store import open_store
from decodiloco.syncer.state import RunState
from replay import cli
from replay.errors import InvariantBroken
from replay.invariants import InvariantChecker, checker
from replay.invariants.recorded_run import check_recorded_run
from replay.invariants.state import BoundedState
from replay.invariants.tokens import RefusalsHaveReasons
from replay.progress import ignore_progress
from replay.tape.source import find_source
from streams.events import FragmentMerged, LearnerJoined, WindowClosed
from tests.support.builders import refused
from tests.support.sample_run import SampleRun


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> tuple[SampleRun, Path]:
    folder = tmp_path_factory.mktemp("run")
    (folder / "store").mkdir()
    real = SampleRun(open_store((folder / "store").as_uri())).play()
    return real, real.save_tape(folder / "run.tape")


def test_every_invariant_of_events_and_blobs_is_checked_on_a_recorded_run(
    run: tuple[SampleRun, Path],
) -> None:
    invariants, broken = check_recorded_run(find_source(run[1]), ignore_progress)
    assert broken is None
    assert tuple(map(type, invariants.all)) == checker.invariant_classes()
    unchecked = {one.name for one in invariants.all if not one.checked}
    assert unchecked == {
        "no machine stumbles", "acknowledged stands", "recording goes on", "same bytes from all",
        "goes on", "horizon keeps what is needed", "only below the horizon",
    }  # fmt: skip


def test_verify_prints_each_invariant_with_its_number_of_checks(
    run: tuple[SampleRun, Path],
) -> None:
    printed = CliRunner().invoke(cli.app, ["verify", str(run[1]), "--invariants", "--json"])
    assert printed.exit_code == 0, printed.output
    last = json.loads(printed.stdout.splitlines()[-1])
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
def test_an_impossible_event_breaks_its_invariant(
    run: tuple[SampleRun, Path], name: str, kind: type, changes: dict[str, object]
) -> None:
    tape = run[0].tape
    changed = next(each for each in tape if isinstance(each.event, kind))
    invariants = InvariantChecker(run[0].opening)
    for envelope in tape[: changed.position - 1]:
        invariants.check(envelope)
    one = next(one for one in invariants.all if one.name == name)
    event = changed.event.model_copy(update=changes)
    with pytest.raises(InvariantBroken) as broken:
        one.check(invariants.ledger, replace(changed, event=event))
    assert (broken.value.invariant, broken.value.position) == (name, changed.position)


def test_a_refusal_of_a_learner_that_never_joined_breaks_an_invariant(
    run: tuple[SampleRun, Path],
) -> None:
    refusal = replace(run[0].tape[1], event=refused("stranger"))
    with pytest.raises(InvariantBroken, match="stranger never joined"):
        RefusalsHaveReasons().check(InvariantChecker(run[0].opening).ledger, refusal)


def test_a_state_that_accumulates_offers_breaks_an_invariant(run: tuple[SampleRun, Path]) -> None:
    state = InvariantChecker(run[0].opening).state
    BoundedState().check_state(state)
    with pytest.raises(InvariantBroken, match="1000 unreported superseded offers; the limit is 64"):
        BoundedState().check_state(replace(state, superseded=tuple(range(1000))))


def test_an_event_that_cannot_be_folded_is_reported_with_its_kind(
    run: tuple[SampleRun, Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    def fails(*_: object) -> RunState:
        raise LookupError("no such round")

    monkeypatch.setattr(checker, "fold", fails)
    with pytest.raises(InvariantBroken, match="run_opened: LookupError: no such round") as broken:
        InvariantChecker(run[0].opening).check(run[0].tape[0])
    assert broken.value.invariant == "facts follow"
