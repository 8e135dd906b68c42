"""Bytes up and down in status, metrics and the page, from what learners report."""

from dataclasses import replace

from decodiloco.monitor.metrics.values import metric_values
from decodiloco.monitor.status.learner_usage import add_report, traffic_report
from decodiloco.monitor.status.report import NO_PROBES, partial_report, status_report
from decodiloco.monitor.status.run_view import empty_view
from decodiloco.monitor.status.view_codec import decode_view, encode_view
from decodiloco.monitor.status.watch import format_report
from replay.page.moments import plain_moment, recorded_status
from streams.event_parts import Traffic
from streams.json_text import to_json
from tests.support.builders import left
from tests.support.syncer_driver import with_learners
from tests.unit.commands.test_metrics import counters_of, observed
from tests.unit.commands.test_status_report import report_of, view_of

ABSURD = Traffic(**dict.fromkeys(Traffic.model_fields, 2**53))


def moved(rounds):
    """A model of 16 MB at the join, then 1 MB up and 2 MB down in each round."""
    return Traffic(
        deltas_up=rounds * 10**6,
        checkpoints_up=0,
        patches_down=rounds * 2 * 10**6,
        versions_down=16 * 10**6,
        checkpoints_down=500,
    )


def run_with(*reports):
    """Learner a sends one of the reports every 20 s; b sends none."""
    driver = with_learners("ab", fragments=8, inner_steps=8)
    for traffic in reports:
        number = driver.open_round()
        driver.answer("a", number, traffic=traffic)
        driver.answer("b", number)
        driver.close_and_merge(number)
    driver.tape = [replace(each, time_seconds=4.0 * each.position) for each in driver.tape]
    return driver


def test_status_shows_bytes_by_kind_and_the_rate_since_the_first_report():
    report = report_of(run_with(moved(1), moved(2), moved(3)))

    rates = {"up_bytes_per_second": 50_000, "down_bytes_per_second": 100_000}
    assert [each["traffic"] for each in report["learners"]] == [dict(moved(3)) | rates, None]
    assert format_report(report)[-3:] == [
        "traffic    3.0 MB up, 22.0 MB down (bytes of blobs, without protocol headers)",
        "learner  up Mbit/s  deltas checkpoints  down Mbit/s patches versions checkpoints",
        "a              0.4  3.0 MB         0 B          0.8  6.0 MB  16.0 MB       500 B",
    ]


def test_a_run_without_reports_shows_no_traffic():
    driver = run_with(None, None)
    view = view_of(driver)
    partial = partial_report("trial", view.activity, {}, 100.0, NO_PROBES)

    for report in (report_of(driver), partial, plain_moment(view, recorded_status(view))):
        assert [each["traffic"] for each in report["learners"]] == [None, None]
    assert "traffic" not in "".join(format_report(report_of(driver)))
    assert "traffic_bytes" not in metric_values(counters_of(driver), observed())


def test_the_rate_forgets_what_is_two_windows_old():
    meter = add_report(None, moved(0), 0.0)
    for seconds in range(100, 800, 100):
        meter = add_report(meter, moved(1000 + seconds), seconds)

    assert traffic_report(moved(1700), meter)["up_bytes_per_second"] == 10**6


def test_a_new_incarnation_keeps_the_bytes_and_starts_without_a_rate():
    driver = run_with(moved(1), moved(2))
    driver.join("a")

    rates = {"up_bytes_per_second": None, "down_bytes_per_second": None}
    assert report_of(driver)["learners"][0]["traffic"] == dict(moved(2)) | rates


def test_the_counter_takes_the_report_on_leaving_and_never_falls():
    driver = run_with(moved(3))
    last = moved(2).model_copy(update={"checkpoints_up": 70})
    driver.write(left("a", incarnation=driver.state.learners["a"].incarnation, traffic=last))

    assert metric_values(counters_of(driver), observed())["traffic_bytes"] == {
        ("a", "up", "deltas"): 3 * 10**6,
        ("a", "up", "checkpoints"): 70,
        ("a", "down", "patches"): 6 * 10**6,
        ("a", "down", "versions"): 16 * 10**6,
        ("a", "down", "checkpoints"): 500,
    }


def test_counters_that_jump_and_fall_break_nothing_at_any_position():
    driver = run_with(moved(1), ABSURD, moved(0), moved(1))
    view, rates = empty_view(driver.opening), set()

    for envelope in driver.tape:
        view.apply(envelope)
        report = status_report(view, {}, 0.0)
        copy = decode_view(driver.opening, encode_view(view))
        assert status_report(copy, {}, 0.0) == report
        assert to_json(plain_moment(view, report))
        assert all(len(line) <= 100 for line in format_report(report))
        rates |= {e["traffic"]["up_bytes_per_second"] for e in report["learners"] if e["traffic"]}

    assert rates == {None, (2**54 - 10**6) / 20, 50_000}
