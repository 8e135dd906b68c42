"""Measures how many seeds each planted bug needs: `python -m tests.simulation.catching [NAME...]`.

It writes `caught.json`, from which tests take the seed to try first and the docs their table.
"""

import json
import sys
from pathlib import Path

from replay.world.world import World
from tests.simulation.planted_bugs import BUGS, planted
from tests.support.reference_fold import ReferenceFold

MERGES = 40
SEEDS_MAX = 80
CAUGHT = Path(__file__).with_name("caught.json")


def catching_seed(name, likely=1):
    """A seed from 1 on with which the bug breaks its invariant, or 0. `likely` is tried first."""
    bug = BUGS[name]
    for seed in sorted(range(1, SEEDS_MAX + 1), key=lambda seed: seed != likely):
        with planted(bug):
            world = World(seed, bug.faults, MERGES, ReferenceFold if bug.reference_fold else None)
            if world.config.rules < bug.rules_min:
                continue
            outcome = world.play()
        if outcome.broken and outcome.broken.invariant == bug.invariant:
            return seed
        if outcome.broken:
            print(f"    seed {seed} breaks another invariant: {outcome.broken}", flush=True)
    return 0


def measured():
    return json.loads(CAUGHT.read_text())


if __name__ == "__main__":
    seeds = {name: measured().get(name, 0) for name in BUGS}
    for name in sys.argv[1:] or BUGS:
        seeds[name] = catching_seed(name)
        print(f"{seeds[name] or 'NOT CAUGHT':3} {name}", flush=True)
    CAUGHT.write_text(json.dumps(seeds, indent=1) + "\n")
    sys.exit(not all(seeds.values()))
