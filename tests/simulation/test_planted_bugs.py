"""Each planted bug is caught by the invariant that it names."""

from dataclasses import replace
from pathlib import Path

import pytest

from decodiloco.process.progress import ignore_progress
from replay.world import campaign
from replay.world.world import World
from tests.simulation.planted_bugs import BUGS, planted
from tests.simulation.stored import how_to_find, stored
from tests.support.invariant_lists import WORLD_INVARIANTS, invariant_classes
from tests.support.reference_fold import ReferenceFold

# The state machine asserts these before an event is written; unit tests break them directly.
ASSERTED_EARLIER = {"versions by one", "facts follow", "bounded state", "refusals tell why"}
BROKEN_WITHOUT_A_BUG = {"model stays bounded"}  # it has a test


@pytest.mark.long
@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_breaks_its_invariant(name):
    why = BUGS[name].why_not_shown(stored(name))
    assert not why, f"{why}; if the checks are right, run: {how_to_find(name)}"


@pytest.mark.long
@pytest.mark.exhaustive
def test_the_scenarios_break_nothing_without_their_bugs():
    for scenario, name in {stored(name): name for name in BUGS}.items():
        assert World(scenario, ReferenceFold).play().broken is None, name


def test_every_invariant_can_be_broken():
    names = {invariant.name for invariant in (*invariant_classes(), *WORLD_INVARIANTS)}
    assert (
        names - {bug.invariant for bug in BUGS.values()} == ASSERTED_EARLIER | BROKEN_WITHOUT_A_BUG
    )


def test_a_planted_bug_is_removed_afterwards():
    for bug in BUGS.values():
        before = [getattr(owner, name) for owner, name, _ in bug.patches()]
        with planted(bug):
            pass
        assert [getattr(owner, name) for owner, name, _ in bug.patches()] == before


@pytest.mark.parametrize(
    ("limit", "value", "faults"),
    [
        ("SHRUNK_MAX", 1, "malformed.0"),
        ("SHRUNK_MAX", 0, "malformed,churn"),
        ("SHRINK_EVENTS_MAX", 1, "malformed.0,churn.0"),
    ],
)
def test_a_failing_seed_is_shrunk_and_saved(limit, value, faults, tmp_path, monkeypatch, capsys):
    def draw(seed, names, merges):
        scenario = stored("empty message crashes")
        both = *scenario.faults, replace(scenario.faults[0], kind="churn")
        return replace(scenario, seed=seed, faults=both[: len(names)])

    monkeypatch.setattr(campaign, "draw_scenario", draw)
    monkeypatch.setattr(campaign, limit, value)
    with planted(BUGS["empty message crashes"]):
        result = campaign.run_campaign(
            range(21, 22), ("malformed", "churn"), tmp_path, 1, ignore_progress, 5
        )

    (failed,) = result.failed
    assert failed.command == f"replay simulate --seed 21 --merges 5 --faults {faults}"
    assert capsys.readouterr().err.startswith("seed 21 fails: ")
    folder = Path(failed.folder)
    assert sorted(path.name for path in folder.iterdir()) == ["run.tape", "store", "world.log"]
    assert "ValueError: an empty message" in (folder / "world.log").read_text()
