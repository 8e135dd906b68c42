"""A run with one bad learner of four: it is quarantined, and the run still verifies."""

from __future__ import annotations

import pytest

from decodiloco.merge.self_test import self_test
from decodiloco.merge.versions import VersionReader
from replay.state.checked_fold import fold_checked
from replay.verify.event_blobs import CheckContext, TapeSurvey, blob_checks
from replay.verify.event_checks import EventChecker
from streams.events import FragmentMerged, LearnerLost
from tests.chaos.poison import BAD, PoisonedRun, result_of
from tests.support.reference_fold import ReferenceFold
from tests.support.trained_run import CORPUS, small_run

ROUNDS = 10


def poisoned(rounds: int) -> PoisonedRun:
    run = PoisonedRun(small_run(), CORPUS, "1000x")
    for name in "abcd":
        run.begin(name)
    run.go(rounds)
    return run


@pytest.fixture(scope="module")
def run() -> PoisonedRun:
    return poisoned(ROUNDS)


def test_only_the_bad_learner_is_quarantined_after_three_strikes(run):
    summary = result_of(run)
    assert summary.left_out == {"a": 0, "b": 0, "c": 0, BAD: summary.quarantined[BAD]}
    assert run.state.learners[BAD].marks == 12
    assert summary.merged == {"a": ROUNDS, "b": ROUNDS, "c": ROUNDS, BAD: 0}
    assert list(summary.quarantined) == [BAD]
    assert run.state.learners[BAD].status == "quarantined"
    (lost,) = [event for event in run.events_of(LearnerLost) if isinstance(event, LearnerLost)]
    assert lost.why.startswith("extreme norm: ")


def test_every_merge_is_recomputed_from_the_stored_deltas(run):
    groups = [getattr(envelope.event, "left_out", ()) for envelope in run.tape]
    left_out = {each.position: each.reason for group in groups for each in group}
    context = CheckContext(run.store, run.opening, TapeSurvey(left_out), VersionReader(run.store))
    checker = EventChecker(self_test())
    merges = 0
    for folded in fold_checked(run.tape, run.opening, checker.check):
        for check in blob_checks(folded, context, {}):
            check.run()
            merges += check.is_merge
    assert merges == ROUNDS


def test_an_independent_fold_reaches_the_same_state(run):
    second, merges = ReferenceFold(run.opening), 0
    for envelope in run.tape:
        if isinstance(envelope.event, FragmentMerged):
            assert envelope.event.state_digest == second.digest()
            merges += 1
        second.apply(envelope)
    assert merges == ROUNDS


def test_a_repaired_learner_is_merged_again_after_it_rejoins():
    run = poisoned(ROUNDS)
    assert run.state.learners[BAD].status == "quarantined"
    run.way = ""
    run.begin(BAD)
    run.go(4)
    assert (run.state.learners[BAD].status, run.state.learners[BAD].marks) == ("live", 0)
    assert result_of(run).merged[BAD] == 4
