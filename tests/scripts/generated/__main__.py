"""python -m tests.scripts.generated FIRST STOP: compares the scripts of these seeds."""

import multiprocessing
import sys
from collections import Counter

from tests.scripts.generated.comparison import compare
from tests.scripts.generated.parts import Recipe

multiprocessing.set_forkserver_preload([Recipe.__module__])  # or each worker would import torch
counts = Counter()
for recipe in map(Recipe.drawn, range(*map(int, sys.argv[1:]))):
    try:
        named, faults = compare(recipe)
    except Exception as error:
        named, faults = [], [repr(error)]
    counts["fail" if faults else f"name a {named[0]}" if named else "agree"] += 1
    print(recipe.seed, end="\r", file=sys.stderr)
    if faults:
        print(recipe, *faults, sep="\n  ", flush=True)
print(", ".join(f"{count} {verdict}" for verdict, count in counts.most_common()))
sys.exit("fail" in counts)
