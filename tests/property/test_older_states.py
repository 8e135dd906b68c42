"""For any order of merges, horizons keep pins, the best state and a series, within their room."""

from __future__ import annotations

from itertools import pairwise
from random import Random

import pytest

from decodiloco.config.settings import RetentionConfig
from decodiloco.store.run.inventory import Inventory
from decodiloco.store.run.retention import (
    KeptStates,
    OlderStates,
    PositionedBlobEvent,
    thinned,
)
from streams.event_parts import KEPT_MAX
from tests.support.builders import buffers_stored, horizon_raised, manifest, merged, sealed


@pytest.mark.parametrize("seed", range(30))
def test_horizons_keep_pins_and_the_best_and_no_more_than_the_room_holds(seed):
    random = Random(seed)
    first = [random.randrange(3) for _ in range(random.choice((1, 2, 5)))]  # as in a fork
    start, versions, events = sum(first), list(first), []
    pins, best = random.sample(range(start, 150), 3), random.randrange(start, 150)
    retention = RetentionConfig(states_mb=random.choice((None, 0, 2, 20)), pins=pins)
    tape, newest, made_of = KeptStates(start), {}, {start: set()}

    for step in range(start + 1, 200):
        fragment, position = random.randrange(len(first)), step + 1
        versions[fragment] += 1
        event = merged(step - 1, fragment, versions[fragment], parameters=manifest("p", 300_000))
        events.append(PositionedBlobEvent(position, event))
        tape.add(sealed(event, position))
        newest[fragment] = position
        made_of[step] = set(newest.values())
        if random.random() < 0.9:
            continue
        older = OlderStates(events, position, first)
        kept = set(older.added_to(made_of[step], retention, best, step + 10))
        events = [each for each in events if each.position in kept]
        tape.add(sealed(horizon_raised(position, *sorted(kept)), position + 1))

        assert [each for each in made_of if tape.has(each)] == [
            each for each in made_of if made_of[each] <= kept
        ]
        assert all(tape.has(pin) for pin in pins if pin <= step)
        assert tape.has(best) or best > step or retention.states_mb == 0
        optional = kept.difference(made_of[step], *(made_of.get(pin, ()) for pin in pins))
        assert len(optional) * 308_192 <= older.room_bytes(retention)


def test_running_statistics_go_with_their_states():
    events, tape = [], KeptStates()
    for step in range(10):
        events += [buffers_stored(step), merged(step, 0, step + 1)]
    events = [PositionedBlobEvent(position, each) for position, each in enumerate(events, 2)]
    horizon, retention = events[-1].position, RetentionConfig(states_mb=0, pins=(4,))

    kept = OlderStates(events, horizon, [0]).added_to([horizon], retention, None, 10)

    inventory = Inventory("r")
    for position, event in (*events, (horizon + 1, horizon_raised(horizon, *kept))):
        inventory.add(sealed(event, position))
        tape.add(sealed(event, position))
    # The opening's; for the pin, those of a fork and of an export; the newest.
    assert [each.step for each in tape.statistics.values()] == [0, 3, 4, 9]
    assert sum("/buffers/" in key for key in inventory.released_keys()) == 6


def test_the_ages_of_a_long_run_stay_roughly_geometric():
    series = []
    for horizon in range(500, 100_001, 500):
        series = thinned([0, *series, *range(horizon - 496, horizon + 1, 4)], 8, horizon + 500)

    ages = [100_500 - step for step in (0, *series, 100_000)]
    assert len(series) == 8
    assert max(old / young for old, young in pairwise(ages)) <= (ages[0] / ages[-1]) ** (2 / 8)


@pytest.mark.parametrize(("fragments", "states"), [(1024, 1), (500, 3)])
def test_optional_states_never_overfill_a_horizon(fragments, states):
    events = [
        PositionedBlobEvent(each + 2, merged(each, each % fragments, each // fragments + 1))
        for each in range(5 * fragments)
    ]
    needed = [each.position for each in events[-fragments:]]
    older = OlderStates(events, needed[-1], [0] * fragments)

    kept = older.added_to(needed, RetentionConfig(), fragments, 6 * fragments)

    assert len(kept) == states * fragments <= KEPT_MAX
