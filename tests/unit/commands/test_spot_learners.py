"""Spot learners join and leave by their trace."""

import math
from itertools import islice

from decodiloco.config.availability import Availability
from decodiloco.launch.faults.schedule import spot_faults
from decodiloco.launch.plan import spot_ids, spot_processes


def periods(*spans: tuple[float, float], slot: int) -> list[tuple[float, float]]:
    return list(islice(Availability(spans).presence(slot), 3))


def test_the_last_slot_to_be_filled_is_emptied_first():
    spans = ((10.0, 0.0), (5.0, 2.0), (5.0, 1.0))
    assert periods(*spans, slot=0) == [(10.0, 20.0), (30.0, 40.0), (50.0, 60.0)]
    assert periods(*spans, slot=1) == [(10.0, 15.0), (30.0, 35.0), (50.0, 55.0)]
    assert periods(*spans, slot=2) == []


def test_a_period_continues_into_the_repetition_of_the_trace():
    assert periods((4.0, 1.0), (6.0, 0.0), (2.0, 1.0), slot=0) == [
        (0.0, 4.0), (10.0, 16.0), (22.0, 28.0),
    ]  # fmt: skip


def test_a_slot_that_is_always_filled_has_one_endless_period():
    assert periods((4.0, 1.0), (6.0, 3.0), slot=0) == [(0.0, math.inf)]


def test_learner_counts_are_rounded():
    assert Availability(((1.0, 0.4), (1.0, 2.6))).learners_max == 3
    assert periods((1.0, 0.4), (1.0, 0.6), slot=0)[0] == (1.0, 2.0)


def simulate(leave_seconds, seconds, *spans):
    """The faults within `seconds`. The first leave delays the next fault by `leave_seconds`."""
    availability, log, now = Availability(spans), [], [0.0]
    for fault in spot_faults(availability, spot_ids(availability.learners_max), lambda: now[0]):
        now[0] = max(now[0], fault.seconds)
        if now[0] > seconds:
            break
        log.append((now[0], fault.kind, fault.target))
        if fault.kind == "leave":
            now[0] += leave_seconds
            leave_seconds = 0.0
    return log


def test_a_constant_trace_has_no_further_faults():
    assert simulate(0.0, math.inf, (10.0, 1.0), (5.0, 1.2)) == [(0.0, "join", "spot-1")]


def test_learners_start_and_stop_by_the_trace():
    assert simulate(0.0, 45.0, (10.0, 0.0), (10.0, 2.0), (10.0, 1.0)) == [
        (10.0, "join", "spot-1"),
        (10.0, "join", "spot-2"),
        (20.0, "leave", "spot-2"),
        (30.0, "leave", "spot-1"),
        (40.0, "join", "spot-1"),
        (40.0, "join", "spot-2"),
    ]


def test_a_slow_stop_delays_the_next_start():
    assert simulate(12.0, 35.0, (10.0, 1.0), (10.0, 0.0)) == [
        (0.0, "join", "spot-1"),
        (10.0, "leave", "spot-1"),
        (22.0, "join", "spot-1"),
        (30.0, "leave", "spot-1"),
    ]


def test_a_period_that_ends_during_a_stop_is_skipped():
    assert simulate(25.0, 45.0, (10.0, 1.0), (10.0, 0.0)) == [
        (0.0, "join", "spot-1"),
        (10.0, "leave", "spot-1"),
        (40.0, "join", "spot-1"),
    ]


def test_a_learner_that_is_always_available_is_never_stopped():
    log = simulate(0.0, 100.0, (10.0, 1.0), (10.0, 2.0))
    assert [what for _, what, who in log if who == "spot-1"] == ["join"]


def test_spot_learners_have_ids_of_their_own():
    names = [process.name for process in spot_processes("runs/x", 2)]
    assert names == ["learner-spot-1", "learner-spot-2"]
