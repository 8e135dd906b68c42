"""CPU time of an offer, an event, a small round and a simulated run, against earlier releases.

The releases take turns with this code, in processes of their own. Needs the repository's history.
"""

import json
import os
import subprocess
import sys
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from tests.bench.figures import Figure, Timings, at_most, format_number
from tests.bench.large_fragment import LAST_RELEASE, ROOT, old_release

SECOND_RELEASE = "19f52c6"
TURNS = 3

CASES = {
    "decode and fold an event": (("event", 8), {LAST_RELEASE: at_most(0.5)}),
    "an offer among 512 learners": (
        ("offer", 512),
        {LAST_RELEASE: at_most(0.5), SECOND_RELEASE: at_most(1)},
    ),
    "an offer among 16 learners": (("offer", 16), {LAST_RELEASE: None, SECOND_RELEASE: None}),
    "a round of 200,000 elements": (("round", 15), {LAST_RELEASE: at_most(0.5)}),
    "a simulated seed": (("seeds", 1, 13), {LAST_RELEASE: at_most(0.4)}),
}
"""The arguments of `core_costs.py`, and the target against each release."""


def figures(quick):
    with TemporaryDirectory() as folder:
        trees = {x: old_release(Path(folder, x), x) for x in (LAST_RELEASE, SECOND_RELEASE)}
        for tree in () if quick else (ROOT, *trees.values()):
            _compile_kernels(tree)
        for name, (work, targets) in list(CASES.items())[: 1 if quick else None]:
            turns = {tree: [] for tree in (ROOT, *map(trees.get, targets))}
            for tree in [*turns] * TURNS:
                printed = _run(tree, Path(__file__).with_name("core_costs.py"), *work)
                turns[tree].append(json.loads(printed.splitlines()[-1]))
            for release, target in targets.items():
                ours, theirs = turns[ROOT], turns[trees[release]]
                ratio = _totals(ours).over(_totals(theirs))
                detail = f"{_shown(ours)} ms; {release}: {_shown(theirs)} ms"
                yield Figure(f"core: {name}", ratio, f"of {release}", target, detail)


def _compile_kernels(tree):
    """Or a release would pay for the compiler in its first turn."""
    for path in tree.glob("decodiloco/**/*kernels.py"):
        _run(tree, "-c", f"import {'.'.join(path.relative_to(tree).with_suffix('').parts)}")


def _run(tree, *arguments):
    command, environment = [sys.executable, "-P", *map(str, arguments)], {"PYTHONPATH": str(tree)}
    done = subprocess.run(
        command, cwd=tree, env=os.environ | environment, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr[-4000:]
    return done.stdout


def _totals(turns):
    return Timings(tuple(sum(each.values()) for each in turns))


def _shown(turns):
    medians = {name: median(each[name] for each in turns) for name in turns[0]}
    return ", ".join(f"{name} {format_number(1e3 * seconds)}" for name, seconds in medians.items())
