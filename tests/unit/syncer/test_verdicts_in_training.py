"""Verdicts on learners that really train: sound ones get none, and bad ones stop no run."""

from __future__ import annotations

import math

import pytest

from decodiloco.process.progress import ignore_progress
from decodiloco.store.backends.open_store import open_store
from replay.invariants.recorded_run import check_recorded_run
from replay.tape.source import find_source
from replay.verify.verification import verify_run
from streams.events import LearnerLost, QuorumChanged
from tests.support.regression_run import RegressionRun

PAIR = {"a": 1, "b": 1}


def blow_up(first, last, factor=1000.0):
    return lambda name, step: factor if name == "a" and first <= step < last else 1.0


def test_one_bad_stretch_harms_nobody_and_is_forgiven():
    run = RegressionRun(PAIR, quorum=2).play(48, blow_up(10, 16))
    old = RegressionRun(PAIR, rules=1, quorum=2).play(24, blow_up(10, 16))
    assert max(run.losses["b"][10:]) < run.losses["b"][0] < max(old.losses["b"]) / 100
    assert set(run.left_out()) == {("a", "extreme norm")}
    assert (run.state.learners["a"].status, run.state.learners["a"].marks) == ("live", 0)


@pytest.mark.long
@pytest.mark.parametrize("adoption", [{}, {"carry": True}, {"alpha": 0.5}])
def test_a_run_of_two_outlives_a_quarantine_and_verifies(adoption, tmp_path):
    store = open_store((tmp_path / "store").as_uri())
    run = RegressionRun(PAIR, store=store, quorum=2, adoption=adoption)
    run.reported_loss = math.nan
    run.play(64, blow_up(10, math.inf, 1e4))
    assert (run.state.learners["a"].status, run.state.quorum) == ("quarantined", 1)
    run.start("a")
    run.play(24)
    assert [each.quorum for each in run.events_of(QuorumChanged)] == [1, 2]
    assert max(run.losses["b"][10:]) < run.losses["b"][0]
    source = find_source(run.save_tape(tmp_path / "run.tape"))
    assert verify_run(source, 1, ignore_progress).first_difference is None
    assert check_recorded_run(source, ignore_progress)[1] is None


@pytest.mark.long
@pytest.mark.parametrize("periods", [(1,), (1, 1), (1, 4), (1, 1, 4), (1, 1, 2, 3)])
@pytest.mark.parametrize("quorum", ["one", "all"])
def test_sound_learners_get_no_strike_in_a_warm_up(periods, quorum):
    learners = dict(zip("abcd", periods, strict=False))
    run = RegressionRun(learners, quorum=1 if quorum == "one" else len(periods))
    run.play(120, lambda _, step: min(1.0, (step + 1) / 60))
    assert run.state.step >= 20 and run.left_out() == []


@pytest.mark.long
def test_a_slow_learner_is_not_quarantined_for_noise_at_convergence():
    old, run = (RegressionRun({**PAIR, "c": 5}, rules).play(900) for rules in (1, 3))
    assert [each.why[:9] for each in old.events_of(LearnerLost)] == ["direction"]
    assert run.losses["c"][-1] < 1e-7
    run.start("a")  # a fresh optimizer takes long steps
    assert run.play(40).left_out() == []
