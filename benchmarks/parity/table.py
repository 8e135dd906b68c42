"""The table of results: each setup's loss in percent above the script alone, over seeds."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from statistics import fmean, stdev

from benchmarks.markdown import row, table
from benchmarks.parity.cases import ALONE, DDP, FAR, KILLED, SCRIPTS
from benchmarks.parity.results import Result

COLUMNS = {DDP: "DDP", "2": "2 learners", "4": "4", "8": "8", KILLED: "with kills", FAR: "far"}
RATES = {1: "best", 0.25: "¼"}
Seeds = Mapping[int, Result]


def render(results: Iterable[Result]) -> str:
    """One row for each script, learning rate and list of settings that has runs alone."""
    found: dict[tuple, dict[str, dict[int, Result]]] = defaultdict(lambda: defaultdict(dict))
    for result in results:
        case = result.case
        found[case.script, case.lr_factor, case.settings][case.setup][case.seed] = result
    lines = [*table("script, steps × batch", "learning rate", "alone", *COLUMNS.values())]
    for name, factor, settings in sorted(
        found, key=lambda key: ([*SCRIPTS].index(key[0]), -key[1])
    ):
        alone = found.get((name, factor, ()), {}).get(ALONE)
        if not alone:
            continue
        rate = " ".join([RATES.get(factor, f"{factor:g} ×"), *settings])
        loss = f"{fmean(result.loss for result in alone.values()):#.4g}{_accuracy(alone)}"
        cells = [_cell(found[name, factor, settings][setup], alone) for setup in COLUMNS]
        lines.append(row(SCRIPTS[name].label, rate, loss, *cells))
    return "\n".join(lines)


def _cell(runs: Seeds, alone: Seeds) -> str:
    """The difference of the means, ± the standard error of the differences of equal seeds."""
    seeds = sorted(runs.keys() & alone.keys())
    if not seeds:
        return ""
    control = fmean(alone[seed].loss for seed in seeds)
    gaps = [100 * (runs[seed].loss - alone[seed].loss) / control for seed in seeds]
    error = f" ± {stdev(gaps) / len(gaps) ** 0.5:.1f}" if len(gaps) > 1 else ""
    return f"{fmean(gaps):+.1f}{error}{_accuracy(runs)}".replace("-", "−")


def _accuracy(runs: Seeds) -> str:
    values = [result.accuracy for result in runs.values() if result.accuracy is not None]
    return f" ({100 * fmean(values):.1f} %)" if values else ""
