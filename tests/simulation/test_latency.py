"""The shipped processes on lines with a long round trip, in virtual time."""

from dataclasses import replace
from functools import partial

import pytest

from decodiloco.config import RunConfig
from decodiloco.protocol.bandwidth import TrafficSettings
from replay.world.case import LearnerConfig, WorldScenario
from replay.world.store import WorldStoreClient
from replay.world.world import World
from streams.events import DeltaOffered, SettingsChanged

pytestmark = pytest.mark.long

STEP_SECONDS, ROUND_TRIP_SECONDS = 0.025, 0.15
RUN = {"name": "world", "fragments": 3, "inner_steps": 6, "learners_min": 2}
RUN |= {"adapt": {"inner_steps_max": 24, "codecs": True}, "window": {"step_seconds": STEP_SECONDS}}
RUN |= {"outer": {"lr": 0.7, "momentum": 0.5}}


def played(rules=4, far_seconds=ROUND_TRIP_SECONDS):
    """The settings at the end, the reasons of the changes, and the last line of the far learner."""
    near = LearnerConfig("near", "home", STEP_SECONDS, 0.001, 8)
    learners = replace(near, id="far", transfer_seconds=far_seconds), near
    run = RunConfig.model_validate(RUN)
    world = World(WorldScenario(1, 75, rules, run, learners, ("syncer-1",), (), 0.001, 0, 256, 256))
    assert world.play().broken is None
    events = [each.event for each in world.checks.records]
    lines = [
        each.line for each in events if isinstance(each, DeltaOffered) and each.learner == "far"
    ]
    assert all(lines), "a learner that cannot follow the merges makes only its first offers"
    reasons = [each.reason for each in events if isinstance(each, SettingsChanged)]
    return TrafficSettings.of(world.checks.tape.state.settings), reasons, lines[-1]


def with_slow_puts(monkeypatch, wait):
    """`wait(client, key)` comes before each put of the far learner."""
    put = WorldStoreClient.put

    def slow_put(client, key, parts):
        if client._process.machine.name == "far":
            wait(client._process, key)
        put(client, key, parts)

    monkeypatch.setattr(WorldStoreClient, "put", slow_put)


def test_a_round_trip_raises_h_and_keeps_the_codecs_that_rules_3_lowered():
    settings, reasons, line = played()

    assert (settings.delta, settings.fragment) == ("q4", "q4") and settings.inner_steps > 6
    assert all(each.startswith("the latency up of far") for each in reasons)
    latencies = [line.up_latency_seconds, line.down_latency_seconds]
    assert latencies == pytest.approx([ROUND_TRIP_SECONDS] * 2, rel=0.25)
    assert played(rules=3)[0].delta == "q2"


def test_a_store_that_becomes_slow_to_write_keeps_the_codecs(monkeypatch):
    with_slow_puts(
        monkeypatch, lambda process, _: process.threads.sleep(0.2 * (process.loop.time() > 2))
    )

    settings, _, line = played(far_seconds=0.001)

    assert (settings.delta, settings.fragment) == ("q4", "q4") and settings.inner_steps > 6
    assert line.up_latency_seconds > 0.19 > 4 * line.down_latency_seconds


def queue_behind(busy_until, process, key):
    """The bytes of a delta take as long as the round trip, and a probe waits behind them."""
    now = process.loop.time()
    busy_until[0] = max(busy_until[0], now) + ROUND_TRIP_SECONDS * ("/delta/" in key)
    process.threads.sleep(busy_until[0] - now)


def test_a_line_that_is_also_too_slow_still_lowers_its_codec(monkeypatch):
    with_slow_puts(monkeypatch, partial(queue_behind, [0.0]))

    settings, reasons, line = played()

    assert (settings.delta, settings.fragment) == ("q2", "q4")
    assert reasons[0].startswith("the line up of far")
    assert line.up_latency_seconds == pytest.approx(ROUND_TRIP_SECONDS, rel=0.25)
