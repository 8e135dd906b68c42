"""A run fits itself to its lines: the rule, the windows, and whole synthetic runs."""

import tomllib
from collections import Counter
from functools import cache

import pytest

from decodiloco.cli.init import _template
from decodiloco.config import RunConfig
from decodiloco.config.changes import settings_at, with_change, with_chosen_limits
from decodiloco.config.recipe import with_recipe
from decodiloco.health.merged_share import merged_shares
from decodiloco.protocol.bandwidth import (
    VERSIONS_MIN,
    Direction,
    Line,
    TrafficSettings,
    fit_connection,
    model_bytes,
)
from decodiloco.protocol.commands import ChangeSettings, CloseWindow
from decodiloco.protocol.draft_events import MeasuredWaits, from_timed_command
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.merge_input import merge_order
from decodiloco.protocol.pace import pace_of
from replay.errors import Differs
from replay.goodput.synthetic_cluster import SyntheticCluster, SyntheticLine
from replay.goodput.synthetic_tape import synthetic_records
from replay.invariants.checker import InvariantChecker
from replay.verify.decision_checks import check_decision
from streams.errors import ChainBroken
from streams.event_parts import LineRates
from streams.events import DeltaOffered, DeltaRefused, RoundOpened, SettingsChanged
from streams.value import replace
from tests.support.builders import closing, left_out, sealed, settings_changed
from tests.support.line_runs import STEP_TOKENS, final_state, sized_opening
from tests.support.syncer_driver import with_learners, with_open_round

STEP_SECONDS = 0.5
OPENING = sized_opening(fragments=6)
Q4_BYTES = model_bytes(OPENING.layout, "q4") / 24  # per step, at a load of 1


def line_with(up, down):
    return Line(Direction(Q4_BYTES / up, 0.0, 2), Direction(Q4_BYTES / down, 0.0, 4))


def limits(**settings):
    run = with_chosen_limits(with_recipe(RunConfig.model_validate({"name": "a", **settings})))
    return run.inner_steps, *run.adapt.model_dump().values()


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, (24, True, 96, 16)),
        ({"inner_steps": 24}, (24, True, 24, 16)),
        ({"end": {"merges": 100}}, (24, True, 24, 16)),
        ({"codecs": {"delta": "q4"}}, (24, False, 96, 16)),
        ({"merge": {"staleness_versions_max": 1}}, (24, True, 96, 1)),
        ({"inner_steps": 10, "adapt": {"inner_steps_max": 30}}, (10, True, 30, 16)),
        ({"adapt": {"inner_steps_max": 8, "codecs": False}}, (8, False, 8, 16)),
        ({"training": {"recipe": "auto"}}, (12, True, 48, 16)),
        ({"training": {"recipe": "auto"}, "end": {"merges": 240}}, (6, True, 24, 16)),
        ({"training": {"recipe": "auto"}, "inner_steps": 12}, (12, True, 12, 16)),
        ({"training": {"recipe": "auto"}, "adapt": {"inner_steps_max": 4}}, (4, True, 4, 16)),
    ],
)
def test_what_a_config_states_cannot_change(settings, expected):
    assert limits(**settings) == expected


def test_a_limit_below_the_stated_inner_steps_is_refused():
    with pytest.raises(ValueError, match="inner_steps_max = 8 is below inner_steps = 9"):
        RunConfig(name="a", inner_steps=9, adapt={"inner_steps_max": 8})


@pytest.mark.parametrize(
    ("adoption", "carry"), [({}, True), ({"alpha": 0.5}, False), ({"alpha": 0.0}, False)]
)
def test_carry_is_the_default_unless_alpha_is_set(adoption, carry):
    assert RunConfig(name="a", adoption=adoption).adoption.carry is carry


@pytest.mark.parametrize(
    ("up", "down", "run_steps", "expected"),
    [
        (0.8, 0.1, None, (24, "q4", "q4")),
        (1.5, 0.3, None, (24, "q2", "q4")),
        (0.3, 1.5, None, (24, "q4", "q2")),
        (3.0, 1.2, None, (48, "q2", "q4")),
        (1e9, 1e9, None, (96, "q2", "q2")),
        (1e9, 0.1, 1600, (48, "q2", "q4")),
        (1e9, 0.1, 100, (24, "q2", "q4")),
    ],
)
def test_fewer_bits_come_before_a_larger_h(up, down, run_steps, expected):
    fitted = fit_connection(OPENING.run, OPENING.layout, line_with(up, down), run_steps)
    assert fitted == TrafficSettings(*expected)


@pytest.mark.parametrize(
    ("load", "latency", "expected"),
    [
        (0.01, 12.0, (48, "q4", "q4")),
        (0.01, 1e9, (96, "q4", "q4")),
        (1.2, 12.0, (60, "q4", "q4")),  # bytes that the jitter of the latency could explain
        (0.8, 5.0, (30, "q4", "q4")),
        (1.5, 1.0, (24, "q2", "q4")),
        (3.0, 12.0, (66, "q2", "q4")),
    ],
)
def test_only_bytes_that_fill_the_line_lower_its_codec(load, latency, expected):
    rates = LineRates(up=round(Q4_BYTES / load), down=0, up_latency_seconds=latency)
    line = Line.of(rates, OPENING.run, OPENING.layout, 1.0)
    assert fit_connection(OPENING.run, OPENING.layout, line) == TrafficSettings(*expected)


def test_a_change_holds_from_its_round_and_older_ones_are_forgotten():
    changes = with_change((), settings_changed(5, inner_steps="48"), oldest_round=3)
    changes = with_change(changes, settings_changed(9, codecs__delta="q2"), oldest_round=8)
    found = [TrafficSettings.of(settings_at(OPENING.run, changes, at)) for at in (4, 8, 9)]
    assert found == [TrafficSettings(*each, "q4") for each in ((24, "q4"), (48, "q4"), (48, "q2"))]
    changes = with_change(changes, settings_changed(20, inner_steps="24"), oldest_round=19)
    assert [change.round for change in changes] == [9, 20]


@pytest.mark.parametrize(
    "event",
    [
        settings_changed(1, inner_steps="8"),
        settings_changed(2, inner_steps="0"),
        settings_changed(2, no__such__key="1"),
        settings_changed(2, inner_steps__x="1"),
    ],
)
def test_a_change_of_an_open_round_or_to_an_invalid_value_breaks_the_tape(event):
    with pytest.raises(ChainBroken, match="settings"):
        with_open_round("a").write(event)


def test_verify_refuses_a_change_that_the_rule_did_not_ask_for():
    state = with_open_round("a").state
    with pytest.raises(Differs, match="settings_changed was not pending"):
        check_decision(state, sealed(settings_changed(2, inner_steps="8"), state.position + 1))


def reason_to_close(driver, number):
    return next(each.reason for each in driver.commands(CloseWindow) if each.round == number)


@pytest.mark.parametrize(("rules", "second"), [(2, "grace ended"), (3, "all awaited answered")])
def test_windows_wait_once_for_a_paused_learner(rules, second):
    driver, reasons = with_learners("ab", rules=rules), []
    for names in ("a", "a", "ab", "a"):
        number = driver.open_round()
        for name in names:
            driver.answer(name, number)
        reasons.append(reason_to_close(driver, number))
        driver.close_and_merge(number)
    assert reasons == ["grace ended", second, "all answered", "grace ended"]


def after_one_round(**of_b):
    driver = with_open_round("ab", inner_steps=24)
    driver.answer("a", 1)
    driver.answer("b", 1, **of_b)
    driver.close_and_merge(1)
    return driver


def test_a_window_lasts_for_the_slowest_learner_that_keeps_up():
    assert pace_of(after_one_round(upload_seconds=10.0).state).window_seconds == 1 + 1.5 * 10


@pytest.mark.parametrize(
    ("settings", "step_seconds", "expected"),
    [
        ({}, 1.0, 12.0),
        ({"window": {"gamma": 0.25}}, 1.0, 6.0),
        ({"window": {"overlap": 1}}, 1.0, 6.0),
        ({}, 13.0, 2.5),
    ],
)
def test_under_carry_a_window_outlasts_a_short_pause(settings, step_seconds, expected):
    driver = with_open_round("ab", inner_steps=24, adoption={"carry": True}, **settings)
    driver.answer("a", 1)
    driver.answer("b", 1, step_seconds=step_seconds)
    assert pace_of(driver.state).window_seconds == expected


@pytest.mark.parametrize(
    ("method", "carry", "step_seconds", "reason"),
    [
        ("isotropic", True, 10.0, "all awaited answered"),
        ("isotropic", True, 4.0, "grace ended"),
        ("isotropic", False, 10.0, "grace ended"),
        ("nesterov", True, 10.0, "grace ended"),
    ],
)
def test_after_the_first_cycle_no_window_waits_for_far_slower_steps(
    method, carry, step_seconds, reason
):
    outer = {"method": method, "lr": 1.0, "momentum": 0.5}
    driver = with_learners("ab", rules=4, inner_steps=24, adoption={"carry": carry}, outer=outer)
    for _ in driver.state.fragments:
        driver.answer("a", number := driver.open_round())
        assert reason_to_close(driver, number) == "grace ended"
        driver.answer("b", number, step_seconds=step_seconds)
        driver.close_and_merge(number)
    driver.send(driver.adopt_and_offer("a", number := driver.open_round()))
    assert reason_to_close(driver, number) == reason


def under_way(method="isotropic", **durations):
    """Learners a and b after the first cycle, in which they reported these durations."""
    outer = {"method": method, "lr": 1.0, "momentum": 0.5}
    driver = with_learners("ab", rules=4, inner_steps=24, adoption={"carry": True}, outer=outer)
    for _ in driver.state.fragments:
        number = driver.open_round()
        for name in "ab":
            driver.answer(name, number, **durations.get(name, {}))
        driver.close_and_merge(number)
    return driver


def test_a_slow_line_is_not_awaited_because_the_fast_one_has_slow_steps():
    driver = under_way(a={"upload_seconds": 60.0}, b={"step_seconds": 5.0, "upload_seconds": 1.0})
    assert pace_of(driver.state).window_seconds == 12.0


@pytest.mark.parametrize(
    ("method", "answers", "waits"),
    [
        ("isotropic", ["a", "ab"] * 13, False),
        ("isotropic", ["a", "ab"] * 30 + ["ab"] * 24, True),
        ("isotropic", ["a", "ab", "ab", "ab"] * 13, True),
        ("isotropic", ["a"] * 26, True),
        ("nesterov", ["a", "ab"] * 13, True),
    ],
    ids=["often in vain", "no longer", "seldom", "one long pause", "nesterov"],
)
def test_windows_wait_out_pauses_unless_that_keeps_failing(method, answers, waits):
    driver = under_way(method)
    for names in answers:
        number = driver.open_round()
        for name in names:
            driver.send(driver.adopt_and_offer(name, number))
        driver.close_and_merge(number)
    assert (pace_of(driver.state).window_seconds == 12.0) == waits


@pytest.mark.parametrize("line", [{"up": 10}, {"up": 10**9, "up_latency_seconds": 20.0}])
def test_no_window_waits_for_a_line_that_does_not_keep_up(line):
    driver = after_one_round(upload_seconds=2.0, line=LineRates(down=0, **line))
    driver.answer("a", driver.open_round())
    assert reason_to_close(driver, 2) == "all awaited answered"


def test_absurd_times_of_one_learner_slow_neither_pace_nor_windows_nor_the_end():
    driver = after_one_round(upload_seconds=86_000.0, step_seconds=86_000.0)
    pace = pace_of(driver.state)
    assert (pace.pace_seconds, pace.window_seconds) == (6.0, 1.75)
    driver.answer("a", driver.open_round())
    assert reason_to_close(driver, 2) == "all awaited answered"
    driver.send(closing())
    assert pace_of(driver.state).window_seconds == 1.5 * 24


def test_the_closing_pass_waits_for_a_learner_that_other_windows_pass_over():
    driver = after_one_round(upload_seconds=13.0)
    driver.send(closing())
    driver.answer("a", driver.open_round())
    assert reason_to_close(driver, 2) == "grace ended"


def three_versions_behind(learners="ab", **settings):
    driver = with_learners(learners, fragments=1, **settings)
    for _ in range(3):
        number = driver.open_round()
        driver.send(driver.adopt_and_offer("a", number))
        driver.close_and_merge(number)
    for learner in learners[1:]:
        driver.train(learner)
    return driver, driver.open_round()


@pytest.mark.parametrize(
    ("upload_seconds", "limit", "expected"),
    [(3.0, 16, DeltaOffered), (0.01, 16, DeltaRefused), (3.0, 2, DeltaRefused)],
)
def test_an_offer_may_be_as_late_as_its_line_explains(upload_seconds, limit, expected):
    driver, number = three_versions_behind(inner_steps=4, adapt={"staleness_versions_max": limit})
    verdict = driver.send(driver.offer("b", number, upload_seconds=upload_seconds))
    assert type(verdict.event) is expected


@pytest.mark.parametrize(("rules", "weights", "points"), [(2, [1, 1], 4), (3, [1, 1 / 16], 0)])
def test_a_stale_delta_weighs_less_and_its_direction_is_no_strike(rules, weights, points):
    driver, number = three_versions_behind(rules=rules, merge={"staleness_versions_max": 3})
    driver.send(driver.adopt_and_offer("a", number))
    driver.send(driver.offer("b", number))
    driver.close_window(number)
    fresh, stale = merge_order(driver.state, number).contributions
    assert [each.weight / fresh.weight for each in (fresh, stale)] == weights
    driver.merge(number, (left_out(stale.position, "direction: opposed"),))
    assert driver.state.learners["b"].marks == points


@pytest.mark.parametrize(
    ("rules", "stale", "reason", "points"),
    [
        (3, "bc", "direction: opposed", 0),
        (3, "b", "direction: opposed", 4),
        (3, "bc", "extreme norm", 4),
        (2, "bc", "direction: opposed", 4),
    ],
)
def test_opposing_a_window_of_mostly_stale_deltas_is_no_strike(rules, stale, reason, points):
    driver, number = three_versions_behind("abc", rules=rules, merge={"staleness_versions_max": 3})
    for learner in "abc":
        offer = driver.offer if learner in stale else driver.adopt_and_offer
        driver.send(offer(learner, number))
    driver.close_window(number)
    fresh = merge_order(driver.state, number).contributions[0]

    driver.merge(number, (left_out(fresh.position, reason),))

    assert driver.state.learners["a"].marks == points


def test_a_run_of_older_rules_takes_no_report_of_a_line():
    driver = with_open_round("a", rules=2)
    assert "rules 2 do not have" in driver.answer("a", 1, line=LineRates(up=1, down=1)).reason


@cache
def run_on(*loads, learners=2, steps=3200, inner_steps=None):
    """The last learner's line has these loads, in q4 at H = 24, from these steps on."""
    stated = {"inner_steps": inner_steps} if inner_steps else {}
    end = {"tokens": learners * steps * STEP_TOKENS}
    opening = sized_opening(fragments=6, learners_min=learners, end=end, **stated)
    rate = Q4_BYTES / STEP_SECONDS
    lines = [SyntheticLine(number, 100 * rate, 100 * rate) for number in range(learners - 1)]
    lines += [
        SyntheticLine(learners - 1, rate / load, 5 * rate / load, STEP_SECONDS * step)
        for step, load in loads
    ]
    cluster = SyntheticCluster((STEP_SECONDS,) * learners, 0.03, 0.02, 0.03, 0.01, lines=(*lines,))
    return opening, synthetic_records(opening, cluster, seed=0)


def changes_in(records):
    changes = (each.event for each in records if isinstance(each.event, SettingsChanged))
    return [{each.key: each.value for each in change.values} for change in changes]


def least_share(opening, records):
    return min(
        learner.token_fates(fragment)["merged"] / learner.tokens_trained
        for learner in final_state(opening, records).learners.values()
        for fragment in range(opening.run.fragments)
    )


@pytest.mark.long
@pytest.mark.parametrize(("load", "count"), [(0.7, 0), (0.95, 0), (1.1, 1), (2.5, 1), (12, 1)])
def test_a_steady_line_causes_one_change_at_most(load, count):
    _, records = run_on((0, load), steps=1200)
    assert len(changes_in(records)) == count


@pytest.mark.long
def test_a_run_follows_a_line_that_falls_to_a_tenth_and_recovers():
    opening, records = run_on((0, 0.6), (300, 6.0), (1200, 0.6))
    changes, checker = changes_in(records), InvariantChecker(opening)
    for record in records:
        check_decision(checker.state, record)
        checker.check(record)
    assert {"codecs.delta": "q2", "inner_steps": "90"} in changes and len(changes) <= 4
    assert TrafficSettings.of(checker.state.settings) == TrafficSettings(24, "q4", "q4")
    assert least_share(opening, records) > 0.98


@pytest.mark.long
def test_a_line_that_keeps_changing_is_followed_ever_more_slowly():
    _, records = run_on(
        *((step, 0.6 if step % 300 else 1.3) for step in range(0, 1800, 150)), steps=1800
    )
    assert [each["codecs.delta"] for each in changes_in(records)] == ["q2", "q4", "q2", "q4", "q2"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("template", "steps", "inner_steps"),
    [("first_run", None, 24), ("fine_tuning", 800, 24), ("fine_tuning", 200, 12)],
)
def test_the_runs_of_init_raise_h_and_keep_their_end_and_their_merges(template, steps, inner_steps):
    settings = tomllib.loads(_template(template))["run"]
    if steps:
        settings |= {"end": {"tokens": 2 * steps * STEP_TOKENS}, "model": {}, "training": {}}
    run = with_recipe(RunConfig.model_validate(settings | {"learners_min": 2}))
    opening = sized_opening(**run.model_dump(exclude_unset=True))
    rate = model_bytes(opening.layout, "q2") / 20 / STEP_SECONDS
    lines = (SyntheticLine(1, rate, 10 * rate),)
    cluster = SyntheticCluster((STEP_SECONDS,) * 2, 0.03, 0.02, 0.03, 0.01, lines=lines)

    state = final_state(opening, synthetic_records(opening, cluster, seed=0))

    assert state.closed and state.settings.inner_steps == inner_steps
    assert min(state.versions) >= VERSIONS_MIN or inner_steps == run.inner_steps
    assert steps or state.step >= run.end.steps


def test_a_stall_shorter_than_a_cycle_changes_nothing():
    _, records = run_on((0, 0.6), (100, 6.0), (112, 0.6), steps=400)
    assert changes_in(records) == []


@pytest.mark.long
def test_one_slow_learner_of_four_changes_nothing_and_still_counts():
    opening, records = run_on((0, 2.5), learners=4, steps=1200)
    assert changes_in(records) == [] and least_share(opening, records) > 0.9


@pytest.mark.long
def test_beyond_the_limits_a_learner_takes_part_in_every_fragment_and_holds_up_no_round():
    opening, records = run_on((0, 6.0), steps=1600, inner_steps=24)
    state, offers, opened = initial_state(opening), Counter(), []
    for record in records:
        state, event = fold(state, record), record.event
        if isinstance(event, DeltaOffered) and event.learner == "l01":
            offers[event.fragment] += 1
        elif isinstance(event, RoundOpened) and not state.closing:
            opened.append(record.time_seconds)
    assert state.settings.inner_steps == 24 and least_share(opening, records) > 0.9
    assert len(offers) == 6 and min(offers.values()) >= 0.8 * max(offers.values())
    assert (opened[-1] - opened[0]) / len(opened) == pytest.approx(4 * STEP_SECONDS, rel=0.03)


@pytest.mark.parametrize(("load", "bound", "is_low"), [(0.6, None, False), (12, "line up", True)])
def test_the_summary_of_a_finished_run_names_a_slow_line(load, bound, is_low):
    opening, records = run_on((0, load), steps=500, inner_steps=24)
    share = merged_shares(final_state(opening, records), {})["l01"]
    assert (share.bound, share.is_low) == (bound, is_low)


@pytest.mark.parametrize("step_seconds", [5e-324, 1e-306, 86_400.0])
@pytest.mark.parametrize("rate", [1, 2**53])
@pytest.mark.parametrize("latency", [0.0, 1e308])
def test_no_admissible_report_stops_the_syncer(step_seconds, rate, latency):
    driver = with_learners("abc", fragments=6, adapt={"inner_steps_max": 100_000})
    for _ in range(18):
        number = driver.open_round()
        for name in "abc":
            line = LineRates(up=rate, down=rate, up_latency_seconds=latency)
            odd = {"step_seconds": step_seconds, "line": line}
            offer = driver.adopt_and_offer(name, number)
            driver.send(offer.model_copy(update=odd if name == "c" else {}))
        driver.close_and_merge(number)
        for command in driver.commands(ChangeSettings):
            driver.put(from_timed_command(command, MeasuredWaits(), "syncer-1"))
    assert [each.is_low for each in merged_shares(driver.state, {}).values()] == [True] * 3


def test_a_window_that_an_earlier_record_of_its_batch_has_put_off_stays_open():
    driver = with_learners("ab")
    driver.answer("a", driver.open_round())
    (pending,) = driver.commands(CloseWindow)
    drafted = replace(pending, after_seconds=0.0)  # while b was not awaited

    early, due = (
        from_timed_command(drafted, MeasuredWaits(0.0, share * pending.after_seconds), "s")
        for share in (0.5, 1)
    )

    assert early.decide(driver.state) is None
    assert due.decide(driver.state).reason == "grace ended"
