"""A live verifier's memory is bounded, and it measures its lag."""

from __future__ import annotations

from functools import reduce

from decodiloco.merge.self_test import self_test
from decodiloco.protocol.machine import fold, initial_state
from replay.verify import shadow_syncer as shadow_module
from replay.verify.event_checks import EventChecker
from replay.verify.live_report import FollowResult, Lag, format_lag
from replay.verify.shadow_syncer import ShadowSyncer
from streams.events import DeltaOffered, FragmentMerged, SnapshotStored
from tests.support.builders import evaluated
from tests.support.forged_tapes import records_of


def test_the_lag_counts_from_the_moment_that_the_end_was_seen():
    lag = Lag()
    assert lag.behind(0, 5.0) == (0, 0.0)

    lag.record_end(10, 100.0)
    lag.record_end(12, 101.0)
    lag.record_end(12, 102.0)

    assert lag.behind(0, 103.0) == (12, 3.0)
    assert lag.behind(10, 103.0) == (2, 2.0)
    assert lag.behind(12, 104.0) == (0, 0.0)
    assert lag.behind(13, 104.0) == (0, 0.0)
    assert format_lag(FollowResult("demo", position=10), 2, 2.0) == (
        "position 10, merge 0: 0 merges recomputed; behind by 2 events, 2.0 s"
    )


def test_a_shadow_keeps_little_however_long_the_run_is(run):
    shadow = ShadowSyncer(run.store, run.opening)

    result = shadow.fold(run.tape)

    assert result.error is None
    assert not any(
        isinstance(pending.envelope.event, DeltaOffered) and pending.checks
        for pending in result.pending
    )
    shadow.check_tokens()
    oldest = records_of(run, SnapshotStored)[0].event.position
    assert len(shadow._states) <= 1 + len(run.tape) - oldest


def test_trimming_at_every_merge_keeps_the_right_versions(run, monkeypatch):
    monkeypatch.setattr(shadow_module, "MERGES_MAX", 1)
    shadow, versions = ShadowSyncer(run.store, run.opening), [(0, 0, 0)]

    for envelope in run.tape:
        result = shadow.fold([envelope])
        assert result.error is None, result.error
        if isinstance(envelope.event, FragmentMerged):
            versions.append(shadow.state.versions)
        known = shadow._event_checker._first_merge
        assert not known or shadow._event_checker._versions == versions[known]

    shadow.check_tokens()


def test_only_evaluations_of_remembered_steps_are_checked(run):
    checker, state = EventChecker(self_test()), initial_state(run.opening)
    versions = [state.versions]
    for envelope in run.tape:
        checker.trim(state, 3)
        checker.check(state, envelope)
        state = fold(state, envelope)
        if isinstance(envelope.event, FragmentMerged):
            versions.append(state.versions)

    def fault(step, claimed):
        return checker._evaluation_fault(state, evaluated(step=step, tokens=0, versions=claimed))

    assert state.step >= 8
    for step in range(state.step - 2, state.step + 1):
        assert not fault(step, versions[step])
        wrong = (versions[step][0] + 1, *versions[step][1:])
        assert "evaluates versions" in fault(step, wrong)
    assert not fault(0, (9, 9, 9))
    assert sum(map(len, checker._merge_numbers.values())) <= 6


def test_a_check_that_begins_later_counts_the_tokens_that_were_merged_before(run):
    def check_all(checker, state, records):
        for envelope in records:
            checker.check(state, envelope)
            state = fold(state, envelope)
        return checker.token_accounts(state)

    half, start = len(run.tape) // 2, initial_state(run.opening)
    middle = reduce(fold, run.tape[:half], start)

    later = check_all(EventChecker.from_state(self_test(), middle), middle, run.tape[half:])

    assert later == check_all(EventChecker(self_test()), start, run.tape)
