"""Each learner's merged share, its bound, and when it is a problem. P = 2, H = 8."""

from dataclasses import replace

import pytest

from decodiloco.health.activity import RunActivity
from decodiloco.health.merged_share import low_share_problems, merged_shares
from decodiloco.health.problems import explained
from decodiloco.launch.progress import RunProgress
from decodiloco.launch.summary import summarize
from decodiloco.launch.summary_text import summary_lines
from decodiloco.monitor.status.describe import describe
from decodiloco.monitor.status.view_codec import decode_view, encode_view
from decodiloco.monitor.status.watch import format_report
from decodiloco.protocol.state import Timings
from decodiloco.protocol.token_accounts import TOKEN_OUTCOMES, FragmentAccount
from replay.page.history import RunHistory
from replay.page.moments import plain_moment, recorded_status
from streams.event_parts import ChangedSetting, LineRates
from streams.events import SettingsChanged
from streams.heartbeats import Heartbeat
from tests.support.builders import closed
from tests.support.syncer_driver import with_learners
from tests.unit.commands.test_status_report import report_of, view_of

CYCLE_TOKENS = 800
FAST = LineRates(up=10**9, down=10**9)


def account(merged, **others):
    """In cycles; the merged ones are the first."""
    cycles = {"merged": merged, **others}
    counts = tuple(round(CYCLE_TOKENS * cycles.get(fate, 0)) for fate in TOKEN_OUTCOMES)
    return FragmentAccount(round(8 * merged), sum(counts), counts)


def state_of(cycles, *accounts, carry=True, timings=None, is_closed=False, **fields):
    """A run in which learner a has trained so many cycles of 8 s."""
    state = with_learners("a", fragments=2, inner_steps=8, adoption={"carry": carry}).state
    fields = {"step_seconds": 1.0, "upload_seconds": 0.1, "line": FAST, **fields}
    learner = replace(
        state.learners["a"],
        learner_step=8 * cycles,
        tokens_trained=CYCLE_TOKENS * cycles,
        accounts=accounts if len(accounts) == 2 else accounts * 2,
        **fields,
    )
    ended = closed() if is_closed else None
    timings = timings or Timings()
    return replace(state, learners={"a": learner}, step=2 * cycles, timings=timings, closed=ended)


def verdict(state):
    share = merged_shares(state, {})["a"]
    return share.share, share.bound, share.is_low


def test_work_that_waits_for_its_round_does_not_count():
    assert verdict(state_of(5, account(2))) == (1.0, None, False)
    assert verdict(state_of(1, account(0))) == (None, None, False)


def test_overdue_work_counts_against_a_live_run():
    assert verdict(state_of(13, account(2))) == (0.2, "late offers", True)


def test_the_start_of_a_run_or_of_a_learner_is_no_problem():
    waited_for_others = replace(state_of(20, account(0)), step=1)
    late_joiner = replace(state_of(2, account(0, dropped=1), carry=False), step=100)

    assert verdict(waited_for_others) == (None, None, False)
    assert verdict(late_joiner) == (0.0, "overwrite", False)


@pytest.mark.parametrize(
    ("leading", "term_merges", "expected"),
    [(0, 50, (1.0, False)), (1, 3, (1.0, False)), (1, 4, (0.2, True))],
)
def test_work_from_a_time_without_a_leader_is_not_overdue(leading, term_merges, expected):
    heard = {"syncer/s": Heartbeat("syncer", "s", {"leading": leading})}
    share = merged_shares(state_of(13, account(2)), heard, RunActivity(term_merges=term_merges))
    assert (share["a"].share, share["a"].is_low) == expected


def test_one_stop_is_shown_but_only_repeated_ones_are_a_problem():
    assert verdict(state_of(5, account(3.5, lost=1.5))) == (0.7, "restarts", False)
    assert verdict(state_of(20, account(14, lost=6))) == (0.7, "restarts", True)


def test_a_long_round_trip_gets_no_advice_to_lower_the_codec():
    far = FAST.model_copy(update={"up_latency_seconds": 60.0})
    share = merged_shares(state_of(10, account(5, dropped=5), line=far), {})["a"]
    assert (share.bound, share.advice) == ("line up", "raise inner_steps or adapt.inner_steps_max")


def test_a_closed_run_counts_all_work_but_its_tail_is_no_problem():
    short = state_of(4, account(3, dropped=1), is_closed=True)
    never_merged = state_of(10, account(0, dropped=10), is_closed=True)

    assert verdict(short) == (0.75, "run length", False)
    assert verdict(never_merged) == (0.0, "late offers", True)


def test_a_learner_that_left_is_no_problem_of_a_live_run():
    assert verdict(state_of(10, account(5, lost=5), status="left")) == (0.5, "restarts", False)


def test_a_learner_whose_offers_never_arrive_is_judged_by_its_heartbeat():
    state = replace(state_of(0, account(0), upload_seconds=None, line=None), step=20)
    values = {"learner_step": 80, "tokens_trained": 8000}
    values["incarnation"] = state.learners["a"].incarnation

    share = merged_shares(state, {"learner/a": Heartbeat("learner", "a", values)})["a"]

    assert (share.share, share.bound, share.is_low) == (0.0, "no offer admitted", True)
    assert 'codecs.delta = "q2"' in share.advice


def test_the_tail_of_a_killed_learner_is_not_blamed_on_the_length_of_the_run():
    state = state_of(4, account(3), is_closed=True, status="lost")

    assert verdict(state) == (0.75, "restarts", False)


@pytest.mark.parametrize(
    ("rules", "lost", "dropped", "cycles", "bound"),
    [
        (3, 2.5, 3, 90, "restarts"),
        (3, 0.125, 3, 30, "run length"),
        (2, 5.5, 0, 90, "restarts"),
        (2, 3, 0, 30, "run length"),
    ],
)
def test_the_work_that_a_restarted_learner_lost_is_compared_with_its_tail(
    rules, lost, dropped, cycles, bound
):
    fates = account(cycles - lost - dropped, lost=lost, dropped=dropped)
    state = state_of(cycles, replace(fates, merged_step=8 * (cycles - 3)), is_closed=True)

    assert verdict(replace(state, rules=rules))[1] == bound


def test_a_slow_line_is_named_and_its_work_may_wait_longer():
    assert verdict(state_of(13, account(5), line=LineRates(up=1, down=0))) == (1, "line up", False)


@pytest.mark.parametrize(
    ("fields", "bound", "advice"),
    [
        ({"line": LineRates(up=1, down=10**9)}, "line up", 'codecs.delta = "q2"'),
        ({"line": LineRates(up=10**9, down=1)}, "line down", 'codecs.fragment = "q2"'),
        ({"timings": Timings(merge_seconds=9.0)}, "merge", "decodiloco merger"),
        ({"fetch_seconds": 9.0}, "CPU", "cores"),
        ({"fetch_seconds": 9.0, "line": None}, "transfers", "doctor"),
        ({"carry": False}, "overwrite", "adoption.carry = true"),
    ],
)
def test_the_problem_names_the_bound_and_the_setting_that_helps(fields, bound, advice):
    shares = merged_shares(state_of(10, account(5, dropped=5), **fields), {})

    (problem,) = low_share_problems(shares)
    assert problem.text == f"too little work is merged: 50 % of a (limited by: {explained(bound)})"
    assert advice in problem.advice


def test_the_worst_fragment_is_named_only_if_it_differs():
    uneven = merged_shares(state_of(13, account(13), account(1)), {})["a"]
    even = merged_shares(state_of(13, account(13), account(12)), {})["a"]

    assert (uneven.fragment, uneven.fragment_share, even.fragment) == (1, 0.1, None)


def test_status_page_and_summary_show_the_same_share():
    driver = with_learners("ab", fragments=2, inner_steps=8, adoption={"carry": False})
    for _ in range(12):
        number = driver.open_round()
        driver.send(driver.adopt_and_offer("a", number))
        driver.send(driver.adopt_and_offer("b", number))
        driver.close_and_merge(number)
    progress = RunProgress(driver.opening)
    for envelope in driver.tape:
        progress.apply(envelope, 0.0)

    status = recorded_status(progress.view)
    moment, summary = plain_moment(progress.view, status), summarize(progress, "runs/x")

    line = f"b: {int(100 * status['learners'][1]['share_merged'])} %; limited by: overwrite"
    assert line in "\n".join(format_report(report_of(driver)))
    assert f"  {line}" in summary_lines(summary)
    assert moment["learners"][1]["bound"] == "overwrite"
    for shown in (status, moment, summary):
        assert [each["kind"] for each in shown["problems"]] == ["low_merged_share"]


def test_a_slow_transfer_is_shown_and_is_no_problem():
    leader = Heartbeat("syncer", "syncer-1", {"leading": 1})
    slow = Heartbeat("learner", "a", {"waiting": "", "slow": "storing a delta takes long"})

    report = report_of(with_learners("a"), leader, slow)

    assert (report["problems"], report["learners"][0]["state"]) == ([], "training")
    assert "slow       a: storing a delta takes long" in format_report(report)


def test_changed_settings_are_shown_in_status_and_on_the_page():
    driver = with_learners("a", inner_steps=8)
    values = (ChangedSetting(key="inner_steps", value="12"),)
    change = SettingsChanged(speaker="s", round=1, values=values, reason="a slow line")
    driver.write(change)
    history = RunHistory(driver.opening)
    for envelope in driver.tape:
        history.apply(envelope)
    view = decode_view(driver.opening, encode_view(view_of(driver)))

    status = recorded_status(view)

    text = "\n".join(format_report(report_of(driver)))
    assert (
        "settings   inner_steps = 12; uploads in bf16" in text
        and "from round 1 on: a slow line" in text
    )
    assert plain_moment(view, status)["settings"][:2] == [12, "bf16"]
    assert history.timeline()["marks"][-1]["text"] == str(describe(change))
    assert "inner_steps = 12" in str(describe(change))
