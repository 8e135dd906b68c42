"""The exporter's metrics agree with the state of the run."""

from typing import get_args, get_type_hints

import pytest
from prometheus_client import generate_latest
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.registry import CollectorRegistry

from decodiloco.health.diagnosis import reason_class
from decodiloco.monitor.metrics.exporter import MetricsPage, parse_listen_address
from decodiloco.monitor.metrics.families import FAMILIES, FAMILY_BY_NAME
from decodiloco.monitor.metrics.values import (
    LEARNER_STATES,
    REASONS_MAX,
    Histogram,
    Observations,
    RunCounters,
    Values,
    metric_values,
)
from decodiloco.protocol.state import Learner
from streams.errors import UsageError
from streams.heartbeats import Heartbeat
from streams.nats.stream_sizes import StreamSize
from tests.support.builders import (
    closed,
    closing,
    digest,
    evaluated,
    fault_injected,
    left,
    left_out,
    lost,
    message_refused,
    refused,
    took_over,
)
from tests.support.syncer_driver import SyncerDriver

HOME = StreamSize("IN_trial_home", "home", 20, 4000, 20, 10_000, 0)
TAPE = StreamSize("TAPE_trial", None, 50, 9000, 50, None, 1)


def observed(*heartbeats, streams=(), now=0.0) -> Observations:
    heard = {f"{each.role}/{each.sender}": each for each in heartbeats}
    return Observations(now, True, heard, streams, ("0.1", "3.11"))


def counters_of(driver: SyncerDriver) -> RunCounters:
    counters = RunCounters(driver.opening)
    for envelope in driver.tape:
        counters.apply(envelope)
    assert counters.state == driver.state
    return counters


@pytest.fixture
def driver() -> SyncerDriver:
    """Round 1 is merged from a and b; round 2 is open, and nobody has answered."""
    driver = SyncerDriver(fragments=2, inner_steps=4, quorum=2)
    driver.join("a")
    driver.join("b")
    first = driver.open_round()
    driver.answer("a", first)
    driver.answer("b", first)
    driver.close_window(first)
    driver.merge(first)
    driver.open_round()
    return driver


def value(values: Values, name: str, *labels: str) -> float:
    return values[name][labels]


def test_a_merge_is_counted_with_its_learners_and_its_fragment(driver):
    values = metric_values(counters_of(driver), observed())
    assert value(values, "merges", "0") == value(values, "step") == 1
    assert value(values, "offers", "a") == value(values, "offers", "b") == 1
    assert value(values, "participation_ratio") == 1.0
    assert value(values, "fragment_version", "0") == 1
    assert value(values, "tokens_trained", "a") == driver.state.learners["a"].tokens_trained == 400
    assert value(values, "tokens_settled", "a", "merged") == 200  # of one fragment in two
    assert value(values, "facts", "delta_offered") == 2
    assert value(values, "learners", "live") == 2


def test_a_round_below_quorum_is_reported_with_its_age(driver):
    values = metric_values(counters_of(driver), observed())
    assert value(values, "rounds_below_quorum") == 1
    assert value(values, "oldest_round_timestamp_seconds") == driver.tape[-1].time_seconds
    driver.answer("a", 2)
    driver.answer("b", 2)
    assert value(metric_values(counters_of(driver), observed()), "rounds_below_quorum") == 0


def test_refusals_are_labelled_by_their_reason_class(driver):
    driver.write(refused("a", reason="old incarnation 5; 7 is the newest"))
    driver.write(refused("a", reason="old incarnation 6; 7 is the newest"))
    driver.write(message_refused(reason="the run is closed", count=7))
    values = metric_values(counters_of(driver), observed())
    assert values["offers_refused"] == {("a", "old incarnation"): 2}
    assert values["messages_refused"] == {("the run is closed",): 7}


def test_an_offer_left_out_is_counted_and_an_abandoned_merge_too():
    driver = SyncerDriver(fragments=2, inner_steps=4)
    driver.join("a")
    first = driver.open_round()
    driver.answer("a", first)
    driver.close_window(first)
    position = max(driver.state.offers)
    driver.abandon(first, (left_out(position, "not finite: t000"),))
    values = metric_values(counters_of(driver), observed())
    assert values["offers_left_out"] == {("not finite",): 1}
    assert value(values, "merges_abandoned") == 1


def test_the_number_of_label_values_is_bounded(driver):
    for number in range(REASONS_MAX + 30):
        reason = "".join("abcdefghij"[int(digit)] for digit in str(number))
        driver.write(message_refused(reason=reason, count=1))
    values = metric_values(counters_of(driver), observed())
    assert len(values["messages_refused"]) <= REASONS_MAX + 1
    assert value(values, "messages_refused", "other") >= 30
    assert sum(values["messages_refused"].values()) == REASONS_MAX + 30


def test_each_metric_has_its_own_bound_on_label_values(driver):
    for number in range(REASONS_MAX):
        reason = "".join("abcdefghij"[int(digit)] for digit in str(number))
        driver.write(message_refused(reason=reason, count=1))
    driver.write(refused("a", reason="too old: 3 versions behind"))
    assert metric_values(counters_of(driver), observed())["offers_refused"] == {("a", "too old"): 1}


@pytest.mark.parametrize(
    ("reason", "expected"),
    [
        ("too old: 3 versions behind", "too old"),
        ("grace ended", "grace ended"),
        ("kill-learner", "kill learner"),
        ("norm out of bounds: t000 3e9", "norm out of bounds"),
        ("7 of 9", "other"),
    ],
)
def test_a_reason_class_omits_the_details(reason, expected):
    assert reason_class(reason) == expected


def test_losses_takeovers_and_faults_are_counted(driver):
    driver.write(lost("b", incarnation=driver.state.learners["b"].incarnation))
    driver.write(took_over("syncer-2", fence=2), fence=2)
    driver.write(fault_injected("kill -9"))
    driver.write(evaluated(3.5))
    driver.write(evaluated(3.0, said=2))
    driver.write(evaluated(3.2, said=3))
    values = metric_values(counters_of(driver), observed())
    assert value(values, "learners_lost", "b", "silent") == 1
    assert value(values, "learners", "lost") == 1
    assert value(values, "learners", "quarantined") == 0
    assert value(values, "syncer_takeovers") == value(values, "tape_fence") == 2
    assert value(values, "hardships_injected", "kill") == 1
    assert value(values, "evaluation_loss") == 3.2
    assert value(values, "evaluation_loss_best") == 3.0


def test_a_quarantined_learner_counts_as_live_after_it_rejoins(driver):
    incarnation = driver.state.learners["b"].incarnation
    driver.write(
        lost(
            "b", incarnation=incarnation, reason="quarantined", silent_seconds=0.0, why="direction"
        )
    )
    counters = counters_of(driver)
    values = metric_values(counters, observed())
    assert value(values, "learners_lost", "b", "quarantined") == 1
    states = {state: value(values, "learners", state) for state in LEARNER_STATES}
    assert states == {"live": 1, "left": 0, "lost": 0, "quarantined": 1}
    driver.join("b")
    values = metric_values(counters_of(driver), observed())
    assert (value(values, "learners", "live"), value(values, "learners", "quarantined")) == (2, 0)


def test_every_state_of_a_learner_is_counted():
    assert set(get_args(get_type_hints(Learner)["status"])) == set(LEARNER_STATES)


def test_a_leader_without_heartbeats_is_not_reported_as_leading(driver):
    counters = counters_of(driver)
    silent = metric_values(counters, observed())
    assert silent["syncer_is_leader"] == {("syncer-1",): 0.0}
    leads = Heartbeat("syncer", "syncer-1", {"leading": 1, "position": 4})
    stands_by = Heartbeat("syncer", "syncer-2", {"leading": 0, "position": 9})
    heard = metric_values(counters, observed(leads, stands_by, streams=(TAPE,)))
    assert heard["syncer_is_leader"] == {("syncer-1",): 1.0, ("syncer-2",): 0.0}
    assert heard["tape_lag_facts"] == {
        ("exporter",): 50 - counters.state.position,
        ("syncer/syncer-1",): 46,
        ("syncer/syncer-2",): 41,
    }


def test_mergers_are_reported_while_they_send_heartbeats(driver):
    counters = counters_of(driver)
    idle = Heartbeat("merger", "m2", {"working": 0, "merges": 4})
    busy = Heartbeat("merger", "m1", {"working": 2, "merges": 7})
    heard = metric_values(counters, observed(idle, busy))
    assert heard["mergers"] == {(): 2}
    assert heard["merger_merges"] == {("m1",): 7, ("m2",): 4}
    assert heard["merger_working"] == {("m1",): 2, ("m2",): 0}
    silent = metric_values(counters, observed())
    assert (silent["mergers"], silent["merger_merges"]) == ({(): 0}, {})


def test_stream_sizes_and_pending_messages_are_reported(driver):
    values = metric_values(counters_of(driver), observed(streams=(TAPE, HOME)))
    assert values["stream_bytes_max"] == {("IN_trial_home",): 10_000}
    assert value(values, "stream_bytes", "TAPE_trial") == 9000
    assert value(values, "stream_replicas_behind", "TAPE_trial") == 1
    assert value(values, "inbox_pending_messages", "home") == 20 - driver.sequence


def test_a_different_final_model_is_reported(driver):
    driver.write(closing())
    driver.write(
        closed(step=driver.state.step, versions=driver.state.versions, digest=digest("model"))
    )
    for name, model in (("a", "model"), ("b", "another")):
        incarnation = driver.state.learners[name].incarnation
        driver.write(left(name, incarnation=incarnation, reason="finished", digest=digest(model)))
    values = metric_values(counters_of(driver), observed())
    assert values["digests_differ"] == {("a",): 0.0, ("b",): 1.0}
    assert value(values, "closed") == 1


def test_the_same_tape_gives_the_same_metrics(driver):
    first, again = counters_of(driver), counters_of(driver)
    assert metric_values(first, observed()) == metric_values(again, observed())
    assert first.histograms == again.histograms


def test_histogram_bounds_are_inclusive():
    histogram = Histogram.empty((1.0, 2.0))
    for seen in (0.5, 1.0, 1.5, 9.0):
        histogram.observe(seen)
    assert list(histogram.cumulative()) == [("1.0", 2), ("2.0", 3), ("+Inf", 4)]
    assert histogram.sum == 12.0


def test_the_page_is_what_prometheus_reads(driver):
    counters = counters_of(driver)
    page = MetricsPage("trial")
    page.update(metric_values(counters, observed(streams=(TAPE, HOME))), counters.histograms)
    registry = CollectorRegistry(auto_describe=False)
    registry.register(page)
    families = {
        family.name: family
        for family in text_string_to_metric_families(generate_latest(registry).decode())
    }
    for name, family in families.items():
        assert family.documentation == FAMILY_BY_NAME[name.removeprefix("decodiloco_")].help
        assert all(sample.labels["run"] == "trial" for sample in family.samples)
    assert families["decodiloco_merges"].type == "counter"
    assert families["decodiloco_merge_seconds"].type == "histogram"
    assert {"decodiloco_step", "decodiloco_stream_bytes"} <= set(families)


def test_an_undeclared_metric_is_a_bug():
    with pytest.raises(AssertionError, match="made_up"):
        MetricsPage("trial").update({"made_up": {(): 1.0}}, {})


def test_no_two_families_have_one_name():
    assert len(FAMILY_BY_NAME) == len(FAMILIES)


@pytest.mark.parametrize("text", ["9464", "host", ":9464", "host:", "host:99999", "host:-1"])
def test_an_invalid_listen_address_is_refused(text):
    with pytest.raises(UsageError, match="HOST:PORT"):
        parse_listen_address(text)


def test_the_listen_address_may_be_ipv6():
    assert parse_listen_address("[::1]:9464") == ("::1", 9464)
