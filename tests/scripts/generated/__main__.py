"""python -m tests.scripts.generated FIRST STOP: compares the scripts of these seeds."""

import sys

from tests.scripts.generated.comparison import faults_of
from tests.scripts.generated.parts import Recipe

seeds, failed = range(*map(int, sys.argv[1:])), 0
for recipe in map(Recipe.drawn, seeds):
    try:
        faults = faults_of(recipe)
    except Exception as error:
        faults = [repr(error)]
    if faults:
        failed += 1
        print(recipe, *faults, sep="\n  ", flush=True)
print(f"{len(seeds) - failed} of {len(seeds)} agree with themselves alone, or name the difference")
sys.exit(bool(failed))
