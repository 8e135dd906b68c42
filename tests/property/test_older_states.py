"""For any order of merges, horizons keep pins, the best state and a series, within their room."""

from __future__ import annotations

from itertools import pairwise
from random import Random

import pytest

from decodiloco.config.settings import RetentionConfig
from decodiloco.retention.inventory import Inventory
from decodiloco.retention.plan import (
    older_states_bytes_max,
    plan_horizon,
    positions_in_use,
    thinned,
    whole_state_bytes,
)
from streams.event_parts import KEPT_MAX
from tests.support.builders import (
    buffers_stored,
    evaluated,
    horizon_raised,
    manifest,
    merged,
    sealed,
)
from tests.support.inventories import inventory_of


@pytest.mark.parametrize("seed", range(30))
def test_horizons_keep_pins_and_the_best_and_no_more_than_the_room_holds(seed):
    random = Random(seed)
    first = [random.randrange(3) for _ in range(random.choice((1, 2, 5)))]  # as in a fork
    start, versions = sum(first), list(first)
    pins, best = random.sample(range(start, 150), 3), random.randrange(start, 150)
    retention = RetentionConfig(states_mb=random.choice((None, 0, 2, 20)), pins=pins)
    inventory, newest, made_of = Inventory("r", first_step=start), {}, {start: set()}
    inventory.add(sealed(evaluated(step=best)))
    tape = inventory.states

    for step in range(start + 1, 200):
        fragment, position = random.randrange(len(first)), step + 1
        versions[fragment] += 1
        event = merged(step - 1, fragment, versions[fragment], parameters=manifest("p", 300_000))
        inventory.add(sealed(event, position))
        newest[fragment] = position
        made_of[step] = set(newest.values())
        if random.random() < 0.9:
            continue
        in_use = positions_in_use(inventory, position, ())
        room_bytes = older_states_bytes_max(retention, whole_state_bytes(inventory))
        kept = set(plan_horizon(inventory, position, (), retention, len(first), step + 10))
        inventory.add(sealed(horizon_raised(position, *sorted(kept)), position + 1))

        assert [each for each in made_of if tape.has(each)] == [
            each for each in made_of if made_of[each] <= kept
        ]
        assert all(tape.has(pin) for pin in pins if pin <= step)
        assert tape.has(best) or best > step or retention.states_mb == 0
        optional = kept.difference(in_use, *(made_of.get(pin, ()) for pin in pins))
        assert len(optional) * 308_192 <= room_bytes


@pytest.mark.parametrize(
    ("stored_steps", "kept_steps"),
    [
        (range(10), [0, 3, 4, 9]),  # the initial; for the pin, a fork's and an export's; the newest
        ((0, 1, 2, 5, 7, 9), [0, 2, 5, 9]),  # an export of the pin takes the nearest, a later one
    ],
)
def test_running_statistics_go_with_their_states(stored_steps, kept_steps):
    events = []
    for step in range(10):
        events += [buffers_stored(step)] if step in stored_steps else []
        events.append(merged(step, 0, step + 1))
    inventory = inventory_of("r", enumerate(events, 2))
    horizon, retention = inventory.position, RetentionConfig(states_mb=0, pins=(4,))

    kept = plan_horizon(inventory, horizon, (), retention, 1, 10)

    inventory.add(sealed(horizon_raised(horizon, *kept), horizon + 1))
    assert [each.step for each in inventory.states.statistics.values()] == kept_steps
    deleted = [key for key in inventory.released().keys if "/buffers/" in key]
    assert len(deleted) == len(stored_steps) - len(kept_steps)


def test_the_ages_of_a_long_run_stay_roughly_geometric():
    series = []
    for horizon in range(500, 100_001, 500):
        series = thinned([0, *series, *range(horizon - 496, horizon + 1, 4)], 8, horizon + 500)

    ages = [100_500 - step for step in (0, *series, 100_000)]
    assert len(series) == 8
    assert max(old / young for old, young in pairwise(ages)) <= (ages[0] / ages[-1]) ** (2 / 8)


@pytest.mark.parametrize(("fragments", "states"), [(800, 2), (500, 3)])
def test_optional_states_never_overfill_a_horizon(fragments, states):
    """The newest two versions of each fragment are in use."""
    merges = [merged(x, x % fragments, x // fragments + 1) for x in range(5 * fragments)]
    inventory = inventory_of("r", enumerate([evaluated(step=fragments), *merges], 2))

    horizon = inventory.position
    kept = plan_horizon(inventory, horizon, (), RetentionConfig(), fragments, 6 * fragments)

    assert len(kept) == states * fragments <= KEPT_MAX
