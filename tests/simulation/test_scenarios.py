"""Stored scenarios reach their cases, and do not depend on what else the simulator draws."""

from dataclasses import replace

import pytest

from replay.world import invariants
from replay.world.case import draw_scenario
from replay.world.draws import Draws
from replay.world.world import World
from tests.simulation import find
from tests.simulation.cases import CASES
from tests.simulation.planted_bugs import BUGS
from tests.simulation.stored import SCENARIO, as_entry, entries, how_to_find, stored
from tests.support.reference_fold import ReferenceFold


@pytest.mark.long
@pytest.mark.parametrize("name", CASES)
def test_a_named_case_is_reached_and_ends_as_expected(name):
    why = CASES[name].why_not_shown(stored(name))
    assert not why, f"{why}; if the code is right, run: {how_to_find(name)}"


def test_each_bug_and_case_has_a_scenario():
    named = {name for name in entries() if not name.startswith("world: ")}
    assert named == {*BUGS, *CASES}, "run: python -m tests.simulation.find"


def test_a_scenario_is_stored_without_loss_and_states_its_outer_step():
    for scenario in map(draw_scenario, range(12)):
        assert SCENARIO.validate_python(as_entry(scenario)) == scenario
        stated = as_entry(scenario)["run"]["outer"].keys()
        assert stated - {"method", "options"} == {"lr", "momentum"}


def test_a_new_kind_of_draw_changes_no_run(monkeypatch):
    def with_another_draw(draws, purpose):
        dict.__getitem__(draws, "new").random()
        return dict.__getitem__(draws, purpose)

    before = World(stored("world: small")).play(10.0)
    monkeypatch.setattr(Draws, "__getitem__", with_another_draw)
    assert World(stored("world: small")).play(10.0) == before and before.merges


@pytest.mark.long
def test_a_scenario_is_shrunk_to_what_its_bug_needs(monkeypatch):
    needed = stored("empty message crashes")
    more = replace(needed, faults=(*needed.faults, replace(needed.faults[0], kind="clock-jump")))
    monkeypatch.setattr(find, "candidates", lambda *_: [more])
    found = find.find("empty message crashes")
    assert (found.faults, len(found.learners)) == (needed.faults, 1)


@pytest.mark.long
def test_too_many_verdicts_on_stale_deltas_are_not_excused(monkeypatch):
    monkeypatch.setattr(invariants, "FREE_VERDICTS", 0)
    monkeypatch.setattr(invariants, "VERDICTS_SHARE_MAX", 0.001)
    broken = World(stored("a stale delta quarantines its learner")).play().broken
    assert broken.invariant == "stale verdicts are rare"


@pytest.mark.long
@pytest.mark.parametrize(
    "name",
    [
        "carried deltas quarantine a sound learner",
        "stale deltas outvote a fresh one",
        "world: a carried delta spans six times the usual",
        "most steps of a delta were trained before its base",
    ],
)
def test_under_rules_5_no_sound_delta_is_outvoted(name):
    world = World(replace(stored(name), rules=5), ReferenceFold)
    assert world.play().broken is None
    assert not any(getattr(each.event, "left_out", ()) for each in world.checks.records)
