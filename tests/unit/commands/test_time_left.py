"""Progress lines give the time left if the run has an end and advances."""

from dataclasses import replace

import pytest

from decodiloco.config.settings import EndConfig
from decodiloco.config.time_left import seconds_left
from decodiloco.launch.progress import RunProgress
from decodiloco.launch.status_screen import progress_line
from decodiloco.monitor.status.report import status_report
from decodiloco.monitor.status.watch import format_report
from decodiloco.training.trainer import time_left_field
from streams.events import RoundOpened
from tests.support.syncer_driver import SyncerDriver, opening_of


def three_merges_ten_seconds_apart(**settings):
    driver = SyncerDriver(fragments=3, **settings)
    driver.join("a")
    for _ in range(3):
        driver.merge(driver.collect("a"))
    progress, rounds = RunProgress(driver.opening), 0
    for envelope in driver.tape:
        rounds += isinstance(envelope.event, RoundOpened)
        progress.apply(replace(envelope, time_seconds=10.0 * rounds), 0.0)
    return progress


@pytest.mark.parametrize(
    ("end", "rates", "expected"),
    [
        ({"steps": 100}, (2.0, 0.0), 45.0),
        ({"tokens": 5000}, (2.0, 100.0), 40.0),
        ({"steps": 100, "tokens": 5000}, (2.0, 100.0), 40.0),
        ({"steps": 5}, (2.0, 100.0), 0.0),
        ({"steps": 100}, (0.0, 100.0), None),
        ({}, (2.0, 100.0), None),
    ],
)
def test_the_nearer_end_counts(end, rates, expected):
    assert seconds_left(EndConfig(**end), (10, 1000), rates) == expected


def test_status_and_the_progress_line_give_the_time_left():
    progress = three_merges_ten_seconds_apart(end={"steps": 33})

    assert format_report(status_report(progress.view, {}, 31.0))[0].endswith(", about 5 min left")
    assert progress_line(progress.report(0.0)).startswith("merge 3 of 33, about 5 min left | ")


def test_a_stalled_or_endless_run_has_no_time_left():
    stalled = three_merges_ten_seconds_apart(end={"steps": 33})

    assert status_report(stalled.view, {}, 500.0)["seconds_left"] is None
    assert three_merges_ten_seconds_apart().report(0.0)["seconds_left"] is None


def test_the_trainer_logs_the_time_left_from_its_second_line_on():
    run, first = opening_of(end={"steps": 100}).run, (50.0, 10, 0)

    assert time_left_field(run, first, first) == {}
    assert time_left_field(run, first, (65.0, 40, 900)) == {"time_left": "30 s"}
