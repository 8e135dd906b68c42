"""Finds, shrinks and stores the scenario of a planted bug or a named case.

python -m tests.simulation.find [NAME...]     # without names: all that have no scenario
"""

import sys
from dataclasses import replace
from difflib import get_close_matches

from replay.world.case import ROWS_MIN, draw_faults, draw_scenario
from replay.world.world import World
from tests.simulation.cases import CASES
from tests.simulation.planted_bugs import BUGS
from tests.simulation.stored import entries, store, stored

SEEDS_MAX = 200
MERGES = 10
JITTERS = 3  # a scenario that works with several is likely to outlast changes of timing
FRAGILE_MAX = 8  # scenarios that work with their own jitter only, before the first one is taken
SHRINK_TRIES_MAX = 60


def candidates(name, faults):
    if name in entries():
        yield from (replace(stored(name), seed=seed) for seed in range(10))
    for seed in range(1, SEEDS_MAX):
        scenario = replace(draw_scenario(seed, (), MERGES), fault_seconds=30.0)
        yield replace(scenario, faults=draw_faults(scenario, faults))


def simpler(scenario):
    """Scenarios with less of one thing, the largest cuts first."""
    faults, run = scenario.faults, scenario.run
    yield replace(scenario, fork=None)
    yield replace(scenario, idle=None)
    size = len(faults)
    while size:
        for start in range(0, len(faults), size):
            yield replace(scenario, faults=faults[:start] + faults[start + size :])
        size //= 2
    count = max(run.quorum, run.learners_min, len(scenario.learners) // 2)
    yield replace(scenario, learners=scenario.learners[-count:])
    yield replace(scenario, rows=min(scenario.rows, ROWS_MIN))
    yield replace(scenario, syncers=scenario.syncers[:1])
    if not faults:
        yield replace(scenario, mergers=())
    end = max((each.at_seconds + each.seconds for each in faults), default=0.0)
    yield replace(scenario, merges=1, fault_seconds=end + 1.0)


def shrunk(scenario, works):
    untried = simpler(scenario)
    for _ in range(SHRINK_TRIES_MAX):
        smaller = next((each for each in untried if each != scenario), None)
        if smaller is None:
            break
        if works(smaller):
            scenario, untried = smaller, simpler(smaller)
    return scenario


def find(name):
    """A small scenario that shows the bug or case, or None. Without the bug it breaks nothing."""
    target, fragile = (BUGS | CASES)[name], []

    def works(scenario, jitters=1):
        others = (replace(scenario, seed=scenario.seed + each) for each in range(jitters))
        if any(map(target.why_not_shown, others)):
            return False
        return name in CASES or World(scenario).play().broken is None

    for scenario in filter(works, candidates(name, target.faults)):
        if works(scenario, JITTERS):
            return shrunk(scenario, lambda each: works(each, JITTERS))
        fragile.append(scenario)
        if len(fragile) == FRAGILE_MAX:
            break
    return shrunk(fragile[0], works) if fragile else None


def main(names):
    known = BUGS | CASES
    for name in names or [each for each in known if each not in entries()]:
        if name not in known:
            (nearest,) = get_close_matches(name, known, n=1, cutoff=0.0)
            sys.exit(f"no bug or case is called {name!r}; did you mean {nearest!r}?")
        print(f"{name}: searching", flush=True)
        if (scenario := find(name)) is None:
            sys.exit(f"{name}: none of {SEEDS_MAX} seeds shows it; name the faults that it needs")
        store(name, scenario)
        print(f"{name}: stored, with the faults {[each.name for each in scenario.faults]}")


if __name__ == "__main__":
    main(sys.argv[1:])
