"""Repeats a suite with this checkout and with a baseline commit, and decides on regressions.

A ratio differs between processors by more than a regression would change it, so no stored figure
is a limit. The baseline is measured on the same machine, in turns with the checkout.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from benchmarks.figures import Figure

ROOT = Path(__file__).resolve().parents[1]
TURNS = 3
TOLERANCE = 0.10

Turn = Callable[[], list[Figure]]


@dataclass(frozen=True, slots=True)
class Result:
    """One figure in every turn, of the checkout and of the baseline."""

    turns: Sequence[Figure]
    baseline_turns: Sequence[Figure]

    @property
    def name(self) -> str:
        return self.turns[0].name

    @property
    def change(self) -> float | None:
        """How much the median ratio has grown; None if the baseline lacks the figure."""
        if not self.baseline_turns:
            return None
        return median(_ratios(self.turns)) / median(_ratios(self.baseline_turns)) - 1

    @property
    def is_worse(self) -> bool:
        """Whether the ratio has grown beyond the tolerance, and beyond the noise of both sides."""
        if self.change is None or self.change <= TOLERANCE:
            return False
        return min(_ratios(self.turns)) > max(_ratios(self.baseline_turns))


def compare(ours: Turn, baseline: Turn) -> tuple[list[Result], list[Result]]:
    """Returns the results of a suite, and those of them that are regressions.

    By chance alone, three turns are all worse than three others once in twenty times. So a figure
    is a regression only if it is worse again in a second series of turns.
    """
    first = _take_turns(ours, baseline)
    suspects = {result.name for result in first if result.is_worse}
    if not suspects:
        return first, []
    second = _take_turns(ours, baseline)
    return second, [result for result in second if result.is_worse and result.name in suspects]


def measure_in(tree: Path, suite: str) -> list[Figure]:
    """One turn of a suite, in a new process with the product and the benchmarks of `tree`."""
    output = _python(tree, "-m", "benchmarks.suites", suite)
    return [Figure(**fields) for fields in json.loads(output.splitlines()[-1])]


def compile_kernels(tree: Path) -> None:
    """Fills the caches that a new tree lacks, which its first turn would otherwise pay for."""
    _python(tree, "-m", "decodiloco", "doctor", "--model", "1e6")


def export(commit: str, folder: Path) -> None:
    """Writes the files of a commit into `folder`."""
    archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)


def _take_turns(ours: Turn, baseline: Turn) -> list[Result]:
    our_figures: list[Figure] = []
    baseline_figures: list[Figure] = []
    for _ in range(TURNS):
        our_figures += ours()
        baseline_figures += baseline()
    names = dict.fromkeys(figure.name for figure in our_figures)
    return [Result(_named(our_figures, name), _named(baseline_figures, name)) for name in names]


def _named(figures: Sequence[Figure], name: str) -> list[Figure]:
    return [figure for figure in figures if figure.name == name]


def _ratios(figures: Sequence[Figure]) -> list[float]:
    return [figure.ratio for figure in figures]


def _python(tree: Path, *arguments: str) -> str:
    variables = {"PYTHONPATH": str(tree), "OMP_NUM_THREADS": "1", "PYTHONDONTWRITEBYTECODE": ""}
    command = [sys.executable, *arguments]
    return subprocess.check_output(command, cwd=tree, env=os.environ | variables, text=True)
