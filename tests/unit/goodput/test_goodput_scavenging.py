"""Preemptible learners: time to a token budget, resize costs and trace files."""

from __future__ import annotations

import math

import pytest

from decodiloco.config.availability import Availability
from decodiloco.config.spot_trace import read_trace
from decodiloco.errors import ConfigInvalid
from replay.goodput.scavenging import (
    extra_by_clock,
    extra_by_work,
    simulate_data_parallel,
    simulate_decoupled,
)
from tests.support.goodput_formulas import (
    SCAVENGING_DECOUPLED,
    SCAVENGING_EXTRA,
    ideal_time_by_clock,
    ideal_time_by_work,
)

DAY = 86_400.0


@pytest.mark.parametrize(
    ("extra", "paper"), list(zip(SCAVENGING_EXTRA, SCAVENGING_DECOUPLED, strict=True))
)
def test_extra_during_half_of_the_work_gives_the_times_of_the_paper(extra, paper):
    outcome = simulate_decoupled(4, extra_by_work(4, 4 * extra, DAY), 10 * DAY, join_seconds=0)

    assert outcome.relative_time == pytest.approx(ideal_time_by_work(4, 4 * extra))
    assert outcome.relative_time == pytest.approx(paper, abs=0.0051)


def test_extra_by_the_clock_gives_the_mean_capacity():
    outcome = simulate_decoupled(4, extra_by_clock(4, DAY, 0.25), 10 * DAY * 1.25, join_seconds=0)
    assert outcome.relative_time == pytest.approx(ideal_time_by_clock(4, 4, 0.25))


def test_a_new_learner_trains_only_once_it_has_joined():
    # One base learner; one more from 100 s on, which trains from 130 s on.
    availability = Availability(((100.0, 0.0), (900.0, 1.0)))
    outcome = simulate_decoupled(1, availability, 500.0, join_seconds=30)

    # 130 units of work by 130 s; the other 370 at two a second.
    assert outcome.relative_time == pytest.approx((130 + 370 / 2) / 500)
    assert outcome.shares == {
        "useful": pytest.approx(500 / 530),
        "joining": pytest.approx(30 / 530),
    }


def test_the_newest_learner_is_preempted_first():
    availability = Availability(((100.0, 2.0), (100.0, 3.0), (100.0, 2.0), (1e6, 0.0)))
    outcome = simulate_decoupled(1, availability, 1000.0, join_seconds=50)

    # 50 s alone, 250 s with two more; the third one trains from 150 to 200 s.
    work = 50 + 250 * 3 + 50
    assert outcome.relative_time == pytest.approx((300 + 1000 - work) / 1000)


def test_a_data_parallel_job_stops_for_every_resize():
    availability = Availability(((100.0, 0.0), (100.0, 1.0)))
    outcome = simulate_data_parallel(1, availability, 450.0, resize_seconds=10)

    # 100, then 90 x 2, then 90, then 10 s of nothing and 40 s at two a second.
    assert outcome.relative_time == pytest.approx((300 + 10 + 40) / 450)
    assert outcome.changes == 3
    assert outcome.shares["resizing"] == pytest.approx((20 + 10 + 20) / 500)
    assert math.fsum(outcome.shares.values()) == pytest.approx(1)


def test_a_longer_step_while_extended_is_badput():
    availability = Availability(((100.0, 1.0),))
    outcome = simulate_data_parallel(1, availability, 100.0, resize_seconds=0, extended_step=1.6)

    assert outcome.relative_time == pytest.approx(0.8)
    assert outcome.shares["slower"] == pytest.approx(60 / 160)


def test_a_job_that_does_nothing_but_resize_is_never_done():
    availability = Availability(((10.0, 0.0), (10.0, 1.0)))
    assert (
        simulate_data_parallel(1, availability, 100.0, resize_seconds=60).relative_time == math.inf
    )


def test_a_json_trace_has_spans_of_equal_length(tmp_path):
    file = tmp_path / "trace.json"
    file.write_text('{"metadata": {"gap_seconds": 300}, "data": [0, 16, 3]}', encoding="utf-8")
    assert read_trace(file) == Availability(((300.0, 0.0), (300.0, 16.0), (300.0, 3.0)))


def test_a_trace_in_csv_holds_each_count_until_the_next(tmp_path):
    file = tmp_path / "trace.csv"
    file.write_text("seconds,learners\n# night\n0,4\n600,0\n900,2\n", encoding="utf-8")
    assert read_trace(file) == Availability(((600.0, 4.0), (300.0, 0.0), (300.0, 2.0)))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('{"data": [1]}', "gap_seconds"),
        ('{"metadata": {"gap_seconds": 300}, "data": 3}', "data is not a list"),
        ('{"metadata": {"gap_seconds": 300}, "data": []}', "0 points"),
        ('{"metadata": {"gap_seconds": 0}, "data": [1]}', "gap_seconds is 0"),
        ('{"metadata": {"gap_seconds": 300}, "data": [1, -2]}', r"data\[1\] is -2"),
        ('{"metadata": {"gap_seconds": 300}, "data": [true]}', r"data\[0\] is True"),
        ("{", "want"),
        ("0,1\n", "fewer than two"),
        ("0,1\n0,2\n", "line 2: seconds must grow"),
        ("0,1\n5\n", "line 2: want seconds,learners"),
        ("0,1\n5,four\n", "line 2 is 'four'"),
        ("0,1\n5,nan\n", "line 2 is 'nan'"),
        ("\xff", "not a number|want seconds"),
    ],
)
def test_an_invalid_trace_is_refused_with_the_location_of_the_error(tmp_path, text, message):
    file = tmp_path / "trace"
    file.write_text(text, encoding="utf-8")
    with pytest.raises(ConfigInvalid, match=message):
        read_trace(file)


def test_a_missing_or_binary_trace_is_refused(tmp_path):
    with pytest.raises(ConfigInvalid, match="No such file"):
        read_trace(tmp_path / "none")
    (tmp_path / "bytes").write_bytes(b"\xff\xfe\x00")
    with pytest.raises(ConfigInvalid, match="UTF-8"):
        read_trace(tmp_path / "bytes")
