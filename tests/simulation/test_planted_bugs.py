"""Each planted bug is caught by the invariant that it names."""

from pathlib import Path

import pytest

from replay.invariants.checker import invariant_classes
from replay.progress import ignore_progress
from replay.world import campaign
from replay.world.invariants import WORLD_INVARIANTS
from tests.simulation.catching import catching_seed, measured
from tests.simulation.planted_bugs import BUGS, planted

# The state machine asserts these before an event is written; unit tests break them directly.
ASSERTED_EARLIER = {"versions by one", "facts follow", "bounded state", "refusals tell why"}
BROKEN_BY_RULES_1 = {"model stays bounded"}  # see test_world.py


@pytest.mark.long
@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_breaks_its_invariant(name):
    assert catching_seed(name, likely=measured()[name])


def test_the_seed_of_each_bug_is_recorded():
    assert [name for name, seed in measured().items() if seed] == list(BUGS)


def test_every_invariant_can_be_broken():
    names = {invariant.name for invariant in (*invariant_classes(), *WORLD_INVARIANTS)}
    assert names - {bug.invariant for bug in BUGS.values()} == ASSERTED_EARLIER | BROKEN_BY_RULES_1


def test_a_planted_bug_is_removed_afterwards():
    for bug in BUGS.values():
        before = [getattr(owner, name) for owner, name, _ in bug.patches()]
        with planted(bug):
            pass
        assert [getattr(owner, name) for owner, name, _ in bug.patches()] == before


@pytest.mark.parametrize(("shrunk", "faults"), [(1, "malformed.0"), (0, "malformed,churn")])
def test_a_failing_seed_is_shrunk_and_saved(shrunk, faults, tmp_path, monkeypatch):
    monkeypatch.setattr(campaign, "SHRUNK_MAX", shrunk)
    with planted(BUGS["empty message crashes"]):
        result = campaign.run_campaign(
            range(21, 22), ("malformed", "churn"), tmp_path, 1, ignore_progress, 5
        )

    (failed,) = result.failed
    assert failed.command == f"replay simulate --seed 21 --merges 5 --faults {faults}"
    folder = Path(failed.folder)
    assert sorted(path.name for path in folder.iterdir()) == ["run.tape", "store", "world.log"]
    assert "ValueError: an empty message" in (folder / "world.log").read_text()
