"""An operator's changes of settings: admission, and what they do to the state."""

from __future__ import annotations

import pytest

from decodiloco.config.changes import as_text, parse_assignments
from decodiloco.config.rate_schedule import learning_rate
from decodiloco.errors import ConfigInvalid
from decodiloco.protocol.admission import Admitted, Ignored, InvalidMessage
from decodiloco.protocol.commands import BeginClosing, CloseWindow
from decodiloco.protocol.merge_input import merge_order
from decodiloco.protocol.snapshot import decode_state, encode_state
from streams.event_parts import ChangedSetting
from streams.events import SettingsChanged
from tests.support.builders import closing, fault_injected
from tests.support.syncer_driver import with_learners, with_open_round


def change(*assignments, life=7):
    values = parse_assignments(assignments)
    texts = tuple(ChangedSetting(key=key, value=as_text(values[key])) for key in values)
    return SettingsChanged(speaker="op", round=0, values=texts, reason="why", life=life, said=1)


def after_merges(count, **settings):
    driver = with_learners("ab", **settings)
    for _ in range(count):
        driver.merge(driver.collect("ab"))
    return driver


def test_a_merge_under_way_keeps_its_rate_and_the_next_round_has_the_new_one():
    driver = with_learners("ab")
    first = driver.collect("ab")

    verdict = driver.send(change("outer.lr=0.25", "gates.direction=none"))

    old = merge_order(driver.state, first).settings
    driver.merge(first)
    second = driver.collect("ab")
    new = merge_order(driver.state, second).settings
    assert verdict.event.round == second
    assert (old.lr, old.direction, new.lr, new.direction) == (0.7, 0.5, 0.25, None)


def test_a_lower_quorum_frees_the_round_that_waits():
    driver = with_open_round("ab", quorum=2)
    driver.train("a")
    driver.answer("a", 1)
    assert not driver.commands(CloseWindow)

    driver.send(change("quorum=1"))

    driver.close_window(1)
    driver.send(change("quorum=2", life=8))
    assert (driver.state.merge_quorum(1), driver.state.quorum) == (1, 2)


def test_a_later_end_prolongs_the_run_without_a_jump_of_the_rate():
    driver = after_merges(4, end={"merges": 4})
    before = driver.state.settings
    assert driver.commands(BeginClosing)

    driver.send(change("end.merges=100"))

    after = driver.state.settings
    rates = [learning_rate(after, step, 0) for step in range(4, 101)]
    assert not driver.commands(BeginClosing)
    assert rates[0] == pytest.approx(learning_rate(before, 4, 0), rel=1e-3)
    assert (
        max(map(abs, map(float.__sub__, rates, rates[1:], strict=False))) < 0.06 * after.training.lr
    )
    assert max(rates) > 0.9 * after.training.lr and rates[-1] == pytest.approx(rates[0], rel=1e-3)


def test_a_stated_h_or_codec_no_longer_adapts():
    driver = with_learners("ab", codecs={"delta": "q4"}, adapt={"codecs": True})

    driver.send(change("inner_steps=96", "codecs.delta=q2"))

    run = driver.state.config
    assert (run.inner_steps, run.codecs.delta) == (96, "q2")
    assert (run.adapt.inner_steps_max, run.adapt.codecs) == (96, False)


def test_retention_is_set_as_by_retain_and_survives_a_snapshot():
    driver = with_learners("ab", retention={"keep_merges": 0})

    driver.send(change("retention.keep_merges=5", "retention.pins=[3, 9]", "end.tokens=none"))

    state = driver.state
    assert (state.keep_merges, state.config.retention.pins) == (5, (3, 9))
    assert state.config.retention.checkpoints_kept == 0
    assert decode_state(state.opening, encode_state(state)) == state


def test_a_resent_change_is_recorded_once():
    driver, message = with_learners("ab"), change("quorum=2")
    assert [type(driver.send(message)) for _ in range(2)] == [Admitted, Ignored]


def test_a_late_copy_of_an_old_change_does_not_undo_a_newer_one():
    driver, old = with_learners("ab"), change("outer.lr=0.1")
    driver.send(old)
    driver.send(change("outer.lr=0.2", life=8))
    driver.state = decode_state(driver.state.opening, encode_state(driver.state))
    assert isinstance(driver.send(old), Ignored)
    assert driver.state.config.outer.lr == 0.2


def test_two_incarnations_of_one_sender_may_take_turns():
    driver = with_learners("ab")
    turns = [(1, 1), (2, 1), (1, 2), (1, 1), (2, 1), (2, 2), (1, 2)]
    sent = [fault_injected(life=life, said=said) for life, said in turns]
    admitted = [isinstance(driver.send(each), Admitted) for each in sent]
    assert admitted == [True, True, True, False, False, True, False]
    assert driver.state.earlier_incarnations == (("injector", 1, 2),)


@pytest.mark.parametrize(
    ("assignment", "expected"),
    [
        ("merge.rule=mean", "merge.rule cannot change in a live run; continue in a fork"),
        ("model.width=64", "not even in a fork"),
        ("training.ramp.share=1", "names no setting"),
        ("outer.momentum=1", "outer.momentum"),
        ("outer.lr=auto", "give a number"),
        ("outer.lr=1e39", "outer.lr"),
        ("training.lr=nan", "training.lr"),
        ("codecs.delta=int4", "only change between q4 and q2"),
        ("end.merges=2", "end.merges = 2, but the run is at 2; to end it now"),
        ("retention.pins=[-1]", "retention.pins"),
    ],
)
def test_a_change_that_the_run_cannot_take_is_refused_with_the_way_out(assignment, expected):
    verdict = after_merges(2).send(change(assignment))
    assert isinstance(verdict, InvalidMessage) and expected in verdict.reason


def test_a_closing_run_and_one_of_older_rules_are_sent_to_a_fork():
    late, old = with_learners("ab"), with_learners("ab", rules=2)
    late.send(closing())

    for driver in (late, old):
        assert "decodiloco fork" in driver.send(change("quorum=2")).reason


@pytest.mark.parametrize("assignment", ["here.threads=2", "run=3", "quorum"])
def test_only_settings_of_the_run_can_be_named(assignment):
    with pytest.raises(ConfigInvalid):
        parse_assignments([assignment])


@pytest.mark.parametrize(
    ("learners", "earlier", "tokens"),
    [("", "", 1600), ("", "end.tokens=4000", 4000), ("a", "", 800)],
)
def test_a_script_corrects_an_estimated_end_only_before_anyone_else(learners, earlier, tokens):
    driver = with_learners(learners, end={"tokens": 800}, script={"has_estimated_end": True})
    if earlier:
        driver.send(change(earlier))

    driver.send(change("end.tokens=1600").model_copy(update={"speaker": "script"}))

    assert driver.state.config.end.tokens == tokens
