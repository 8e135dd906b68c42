"""The report of `decodiloco status`, from a run's events and the newest heartbeats."""

from dataclasses import replace

import pytest

from decodiloco.monitor.status.learner_usage import total
from decodiloco.monitor.status.report import StatusReport, status_report
from decodiloco.monitor.status.run_view import RunView, empty_view
from decodiloco.monitor.status.watch import format_report
from streams.events import RoundOpened
from streams.heartbeats import Heartbeat
from tests.support.builders import checkpointed, evaluated, left, message_refused
from tests.support.syncer_driver import SyncerDriver


def view_of(driver: SyncerDriver) -> RunView:
    view = empty_view(driver.opening)
    for envelope in driver.tape:
        view.apply(envelope)
    assert view.state == driver.state
    return view


def report_of(
    driver: SyncerDriver, *heartbeats: Heartbeat, now_seconds: float = 100.0
) -> StatusReport:
    newest = {f"{each.role}/{each.sender}": each for each in heartbeats}
    return status_report(view_of(driver), newest, now_seconds)


def two_learners_one_answer() -> SyncerDriver:
    """Round 1 is merged from a and b; round 2 is open and only a has answered."""
    driver = SyncerDriver(fragments=2, inner_steps=4)
    driver.join("a")
    driver.join("b")
    first = driver.open_round()
    driver.answer("a", first)
    driver.answer("b", first)
    driver.close_window(first)
    driver.merge(first)
    second = driver.open_round()
    driver.answer("a", second)
    return driver


def test_an_open_round_names_missing_learners_and_its_age():
    driver = two_learners_one_answer()
    opened_seconds = driver.tape[-2].time_seconds
    (round_,) = report_of(driver, now_seconds=opened_seconds + 7.0)["rounds"]
    assert (round_["phase"], round_["answered"], round_["missed"]) == ("open", ["a"], ["b"])
    assert round_["seconds"] == 7.0
    driver.answer("b", 2)
    driver.close_window(2)
    (round_,) = report_of(driver)["rounds"]
    assert (round_["phase"], round_["answered"], round_["missed"]) == ("merging", ["a", "b"], [])


@pytest.mark.parametrize(("ratio", "is_shown"), [(1.2, False), (1.3, True)])
def test_rounds_slower_than_their_pace_are_reported(ratio, is_shown):
    driver = SyncerDriver(fragments=3, inner_steps=6)
    driver.join("a")
    driver.open_round()
    assert report_of(driver)["round_seconds"] is None  # one round has no interval yet
    for number in (1, 2, 3):
        driver.answer("a", number)
        driver.close_window(number)
        driver.merge(number)
        driver.open_round()
    pace = report_of(driver)["pace_seconds"]
    view, rounds = empty_view(driver.opening), 0
    for envelope in driver.tape:
        rounds += isinstance(envelope.event, RoundOpened)
        view.apply(replace(envelope, time_seconds=100.0 + ratio * rounds * pace))
    report = status_report(view, {}, 1000.0)
    assert report["round_seconds"] == pytest.approx(ratio * pace)
    lines = [line for line in format_report(report) if line.startswith("pace")]
    text = f"a round every {ratio * pace:.2f} s instead of {pace:.2f} s"
    assert (text in str(lines)) is is_shown
    assert all(len(line) <= 80 for line in lines)


def test_mergers_are_listed_while_they_send_heartbeats():
    driver = two_learners_one_answer()
    assert not any("mergers" in line for line in format_report(report_of(driver)))
    report = report_of(
        driver,
        Heartbeat("merger", "m2", {"working": 0, "merges": 1200}),
        Heartbeat("merger", "m1", {"working": 1, "merges": 7}),
    )
    assert report["mergers"] == [
        {"merger": "m1", "merges": 7, "working": 1},
        {"merger": "m2", "merges": 1200, "working": 0},
    ]
    assert format_report(report)[2:4] == [
        "mergers    m1: 7 merges done, 1 in progress",
        "           m2: 1,200 merges done, 0 in progress",
    ]


def test_a_learner_is_training_waiting_or_silent_by_its_heartbeat():
    driver = two_learners_one_answer()
    values = {"learner_step": 20, "tokens_trained": 2000, "step_seconds": 0.5, "waiting": ""}
    a, b = report_of(driver, Heartbeat("learner", "a", values))["learners"]
    assert (a["state"], a["step"], a["tokens_per_second"]) == ("training", 20, 200.0)
    assert (b["state"], b["step"]) == ("silent", 4)
    report = report_of(driver, Heartbeat("learner", "a", {"waiting": "store"}))
    a, _ = report["learners"]
    assert (a["state"], a["waiting"]) == ("waiting", "store")
    assert "waits: store" in "\n".join(format_report(report))


@pytest.mark.parametrize("message", ["offer", "refused offer", "checkpoint", "leave"])
def test_goodput_counts_a_lost_learner_that_returns(message):
    def outcome(is_lost):
        driver = two_learners_one_answer()
        driver.lose("b") if is_lost else driver.write(message_refused())
        own = {"incarnation": driver.state.learners["b"].incarnation, "said": 2}
        if message == "checkpoint":
            driver.write(checkpointed("b", **own))
        elif message == "leave":
            driver.write(left("b", learner_step=12, tokens_trained=1200, **own))
        else:
            driver.answer("b", 2, base_version=0 if message == "offer" else 9)
        view = view_of(driver)
        assert view.activity.learners["b"].status == driver.state.learners["b"].status != "lost"
        return report_of(driver)["goodput"], len(view.active_periods["b"])

    assert outcome(is_lost=True) == outcome(is_lost=False)


def end_learner(driver: SyncerDriver, name: str, how: str) -> None:
    learner = driver.state.learners[name]
    if how == "lost":
        driver.lose(name)
    elif how == "unnoticed":
        driver.write(message_refused())
    else:
        counters = {"learner_step": learner.learner_step, "tokens_trained": learner.tokens_trained}
        own = {"incarnation": learner.incarnation, "said": learner.said + 1}
        driver.write(left(name, reason=how, **own, **counters))


@pytest.mark.parametrize(
    ("ends", "away_seconds", "back_seconds"),
    [
        ({"b": "lost"}, 300, 1000),
        ({"b": "failed"}, 300, 1000),
        ({"b": "unnoticed"}, 1000, 1000),
        ({"b": "asked"}, 0, 0),
        ({"b": "preempted"}, 0, 0),
        ({"b": "lost", "a": "preempted"}, 0, 0),  # the run is stopped
    ],
)
def test_goodput_counts_the_time_from_a_death_to_the_restart(ends, away_seconds, back_seconds):
    driver = two_learners_one_answer()
    for name, how in ends.items():
        end_learner(driver, name, how)
    view = view_of(driver)
    periods, later = view.active_periods["b"], view.time_seconds + 1000
    busy, before = total(periods, view.time_seconds)

    away = total(periods, later)
    driver.join("b")
    view.apply(replace(driver.tape[-1], time_seconds=later))

    assert away == (busy, before + away_seconds)
    assert total(periods, later) == (busy, before + back_seconds)


def test_a_high_step_time_does_not_make_up_for_downtime():
    driver = SyncerDriver(fragments=1, inner_steps=4)
    joined_seconds = driver.join("a")
    driver.answer("a", driver.open_round(), step_seconds=500.0)  # 2 s after the join
    driver.close_and_merge(1)
    driver.lose("a")

    assert report_of(driver, now_seconds=joined_seconds + 100)["goodput"] == 0.02


@pytest.mark.parametrize("unknown", [{}, {"lr": 0}, {"lr": float("nan")}, {"lr": "x"}])
def test_the_learning_rate_is_only_what_learners_report(unknown):
    driver, b = two_learners_one_answer(), Heartbeat("learner", "b", unknown)

    report = report_of(driver, Heartbeat("learner", "a", {"lr": 3e-4}), b)

    assert "lr         0.0003" in format_report(report)
    assert report_of(driver, b)["lr"] is None


def test_a_late_evaluation_is_not_the_newest():
    driver = two_learners_one_answer()
    driver.write(evaluated(3.0, "a", step=1, versions=(1, 0)))
    driver.write(evaluated(5.0, "b", step=0, versions=(0, 0)))
    report = report_of(driver)
    assert (report["loss_first"], report["loss_last"]) == (5.0, 3.0)


def test_shares_loss_and_lag_are_those_of_the_run_so_far():
    report = report_of(SyncerDriver())
    assert (report["share_merged"], report["goodput"], report["loss_last"]) == (None, None, None)
    assert "not evaluated yet" in format_report(report)[3]
    driver = two_learners_one_answer()
    driver.write(evaluated(loss=5.5, step=0, versions=(0, 0), said=1))
    driver.write(evaluated(loss=3.25, step=1, versions=(1, 0), said=2))
    report = report_of(driver)
    assert (report["share_merged"], report["tokens"]) == (1.0, 1200)
    assert 0.0 < report["goodput"] <= 1.0
    assert (report["loss_first"], report["loss_last"], report["loss_step"]) == (5.5, 3.25, 1)
    assert [learner["lag_versions"] for learner in report["learners"]] == [1, 1]
    assert report["versions"] == list(driver.state.versions)


def test_losses_on_different_texts_are_not_compared():
    driver = two_learners_one_answer()
    for said, (loss, text) in enumerate([(9.0, b"a"), (4.0, b"b"), (3.0, b"b")], 1):
        driver.write(evaluated(loss=loss, said=said, dataset_digest=32 * text))
    report = report_of(driver)
    assert (report["loss_first"], report["loss_last"]) == (4.0, 3.0)


def test_the_rate_is_what_the_learners_that_are_heard_measure():
    heartbeat = Heartbeat("learner", "a", {"tokens_per_second": 7.0, "loss": float("nan")})
    report = report_of(two_learners_one_answer(), heartbeat)
    assert report["tokens_per_second"] == 7.0
    assert "nan" not in "".join(format_report(report))
