"""What `doctor` measures and forecasts, against the real state machines on synthetic runs."""

from dataclasses import replace

import pytest

from decodiloco.config import RunConfig
from decodiloco.operate.bandwidth_probe import (
    BANDWIDTH_PROBE_SECONDS_MAX,
    STREAMS,
    MeasuredBandwidth,
    steady_rate,
)
from decodiloco.operate.forecast import LearnerSpeeds, forecast
from decodiloco.operate.outlook import outlook_of
from decodiloco.operate.run_outline import RunOutline, estimate_outline, outline_of
from decodiloco.protocol.bandwidth import VERSIONS_MIN, TrafficSettings, model_bytes
from decodiloco.training.gpt import build_gpt
from replay.goodput.synthetic_cluster import SyntheticCluster, SyntheticLine
from replay.goodput.synthetic_tape import synthetic_records
from tests.support.builders import sealed, settings_changed
from tests.support.line_runs import STEP_TOKENS, final_state, sized_opening

INNER_STEPS = 12
STEPS, FREE_STEPS = 180, 32 * VERSIONS_MIN  # H rises only in a run that is long enough


def opening_of(is_free=False, carry=True, **settings):
    return sized_opening(
        **{
            "fragments": 6,
            "inner_steps": INNER_STEPS,
            "learners_min": 2,
            "adoption": {"carry": carry},
            "adapt": {"inner_steps_max": INNER_STEPS * (4 if is_free else 1)},
            "end": {"tokens": 2 * (FREE_STEPS if is_free else STEPS) * STEP_TOKENS},
            **settings,
        }
    )


def rates_of(opening, *loads):
    """Bytes per second that give these loads at the opening, with steps of a second."""
    return [model_bytes(opening.layout, "q4") / INNER_STEPS / load for load in loads]


def records_of(opening, up, down, merge_seconds=0.1):
    lines = (SyntheticLine(1, *rates_of(opening, up, down)),)
    cluster = SyntheticCluster((1.0, 1.0), 0.05, 0.05, merge_seconds, 0.01, lines=lines)
    return synthetic_records(opening, cluster, 0)


def outlook(opening, up, down, step_seconds=None, steps=None, **told):
    outline = RunOutline(opening.run, opening.layout, TrafficSettings.of(opening.run), "", **told)
    line = MeasuredBandwidth(*rates_of(opening, up, down), 0.0, 0.0)
    return outlook_of(outline, line, 0.0, step_seconds, steps)


@pytest.mark.long
@pytest.mark.parametrize("carry", [True, False])
@pytest.mark.parametrize(
    ("up", "down", "is_free", "merge_seconds"),
    [
        (0.05, 0.02, False, 2.0),
        (0.8, 0.6, False, 0.1),
        (1.5, 0.3, False, 0.1),
        (4.0, 0.8, False, 0.1),
        (12.0, 1.5, False, 0.1),
        (4.0, 0.8, True, 0.1),
        (12.0, 1.5, True, 0.1),
        (0.9, 3.0, True, 0.1),
    ],
)
def test_the_forecast_is_within_ten_points_of_a_run(up, down, is_free, merge_seconds, carry):
    opening = opening_of(is_free, carry)
    speeds = LearnerSpeeds(1.0, *rates_of(opening, up, down), 0.06, merge_seconds)
    steps = FREE_STEPS if is_free else STEPS

    found = forecast(opening.run, opening.layout, TrafficSettings.of(opening.run), speeds, steps)

    state = final_state(opening, records_of(opening, up, down, merge_seconds))
    learner = state.learners["l01"]
    merged = sum(learner.token_fates(fragment)["merged"] for fragment in range(6))
    assert found.merged_share == pytest.approx(merged / (6 * learner.tokens_trained), abs=0.1)
    assert found.settled == TrafficSettings.of(state.settings)


def test_a_line_down_that_the_limits_cannot_mend_is_fatal():
    found = outlook(opening_of(end={}), 0.5, 4.0)
    assert (found.forecast.falls_behind, found.forecast.merged_share) == (True, 0.0)
    assert any("rejected as too old" in line for line in found.lines())
    assert not outlook(opening_of(is_free=True, end={}), 0.5, 4.0).forecast.falls_behind


@pytest.mark.parametrize(
    ("settings", "up", "bound", "advice"),
    [
        ({}, 0.1, None, []),
        ({"carry": False}, 0.5, "overwrite", ["set adoption.carry = true"]),
        ({"end": {"merges": 12}}, 0.5, "run length", ["a longer run"]),
        ({}, 4.0, "line up", ["a faster connection"]),
        (
            {"end": {}},
            4.0,
            "line up",
            ["a faster connection", "create the run with inner_steps = 30,"],
        ),
        ({"window": {"overlap": 1}}, 0.1, None, ["window.overlap is 1"]),
    ],
)
def test_the_bound_comes_with_the_setting_that_helps(settings, up, bound, advice):
    plain = outlook(opening_of(**settings), up, 0.1).as_json()
    assert plain["bound"] == bound
    assert all(map(str.startswith, plain["advice"], advice, strict=False)) and len(advice) == len(
        plain["advice"]
    )


def test_the_released_keys_count_in_the_real_step_time():
    plain = outlook(opening_of(carry=False, end={}), 2.0, 0.25, step_seconds=4.0).as_json()
    assert (plain["overlap_needed"], plain["inner_steps_needed"]) == (2, 6)
    assert plain["lost_share"] == pytest.approx(1 - plain["merged_share"])


def test_the_tape_goes_before_the_option_and_the_option_before_the_config():
    opening = opening_of()
    told = replace(outlook(opening, 1, 1).outline, step_seconds=0.25, step_tokens=512.0)
    found = [
        outlook(opening, 1, 1),
        outlook(opening, 1, 1, 0.5, 77),
        outlook_of(told, MeasuredBandwidth(1.0, 1.0, 0.0, 0.0), 0.0, 0.5, None),
    ]
    assert [(each.speeds.step_seconds, each.steps) for each in found] == [
        (1.0, STEPS),
        (0.5, 77),
        (0.25, 2 * STEPS),
    ]


@pytest.mark.long
@pytest.mark.parametrize("is_whole", [True, False])
def test_the_settings_in_force_are_read_from_the_tape_or_from_its_end(is_whole):
    opening = opening_of(is_free=True)
    records = records_of(opening, 4.0, 0.8)

    found = outline_of(opening, records if is_whole else records[-60:], is_whole)

    assert (found.settings.delta, found.settings.fragment) == ("q2", "q4")
    assert found.settings.inner_steps == pytest.approx(30, abs=0 if is_whole else 2)
    assert (found.step_seconds, found.merge_seconds) == pytest.approx((1.0, 0.1), rel=0.1)
    assert (found.step_tokens, found.learners) == (STEP_TOKENS, 2)


def test_the_size_of_the_built_in_decoder_is_estimated_before_the_opening():
    run = RunConfig(name="trial")
    found = estimate_outline(run)
    parameters = sum(each.numel() for each in build_gpt(run.model).parameters())
    assert model_bytes(found.layout, "fp32") == pytest.approx(4 * parameters, rel=0.01)
    assert found.source.startswith("an estimate")


@pytest.mark.parametrize("size_bytes", [100_000, 2_000_000, 60_000_000])
@pytest.mark.parametrize("rate", [50e3, 2.5e6])
def test_the_burst_of_a_token_bucket_neither_counts_nor_prolongs_the_measurement(rate, size_bytes):
    tokens, spent = 0.5 * rate + 200e3, 0.0

    def batch_seconds(size):
        nonlocal tokens, spent
        seconds = max(1e-4, (STREAMS * size - tokens) / rate)
        tokens, spent = max(0.0, tokens - STREAMS * size), spent + seconds
        return seconds

    assert steady_rate(batch_seconds, size_bytes) == pytest.approx(rate, rel=0.1)
    assert spent < 1.5 * BANDWIDTH_PROBE_SECONDS_MAX


@pytest.mark.parametrize("size_bytes", [2_000, 19_000, 1_700_000])
@pytest.mark.parametrize("latency_seconds", [0.001, 0.15, 0.6])
@pytest.mark.parametrize("rate", [50e3, 2.5e6, 100e6])
def test_the_round_trip_is_not_taken_for_a_low_rate(rate, latency_seconds, size_bytes):
    spent = []

    def batch_seconds(size):
        spent.append(latency_seconds + STREAMS * size / rate)
        return spent[-1]

    assert 0.9 * rate <= steady_rate(batch_seconds, size_bytes, latency_seconds) <= 1.001 * rate
    assert sum(spent) < 1.5 * BANDWIDTH_PROBE_SECONDS_MAX


@pytest.mark.parametrize(
    ("up", "put_seconds", "settled", "advice"),
    [
        (0.05, 6.0, (24, "q4", "q4"), []),
        (0.05, 60.0, (48, "q4", "q4"), ["a shorter round trip", "create the run"]),
        (1.5, 0.5, (12, "q2", "q4"), []),
    ],
)
def test_the_forecast_answers_latency_with_h_and_bytes_with_the_codec(
    up, put_seconds, settled, advice
):
    opening = opening_of(is_free=True, end={})
    line = MeasuredBandwidth(*rates_of(opening, up, 0.05), put_seconds, 0.15)

    plain = outlook_of(outlook(opening, 1, 1).outline, line, 0.0, None, None).as_json()

    assert tuple(plain["settled"].values()) == settled and plain["round_trip_seconds"] == 0.15
    assert all(map(str.startswith, plain["advice"], advice, strict=False)) and len(advice) == len(
        plain["advice"]
    )


@pytest.mark.parametrize(("end", "steps"), [(str(60 * STEP_TOKENS), 30), ("none", None)])
def test_the_steps_follow_an_end_that_was_set_later(end, steps):
    outline = outline_of(opening_of(), [sealed(settings_changed(5, end__tokens=end), 9)], True)
    assert (
        outlook_of(outline, MeasuredBandwidth(1.0, 1.0, 0.0, 0.0), 0.0, None, None).steps == steps
    )
