"""Trains the cases that the results file lacks, and prints or updates the table of losses.

Without options that is the table of docs/explanation/global-batch.md, which also says what data it
needs. To try other settings, rates or seeds, name another file with --results.
"""

from __future__ import annotations

import argparse
import sys
from concurrent.futures import ProcessPoolExecutor, as_completed
from dataclasses import replace
from itertools import product
from multiprocessing import get_context
from pathlib import Path

from benchmarks.markdown import fill_tables
from benchmarks.parity.cases import ALONE, DDP, SCRIPTS, Case, planned_cases
from benchmarks.parity.results import add_result, read_results
from benchmarks.parity.runs import measure
from benchmarks.parity.table import render
from tests.parity.scripts import pretrained

PAGE = Path(__file__).parents[2] / "docs/explanation/global-batch.md"
RESULTS = PAGE.with_name("global-batch") / "results.jsonl"


def main() -> None:
    options = parse_options()
    known = read_results(options.results)
    missing = [case for case in chosen_cases(options) if case not in known]
    if any(case.script == "lora" for case in missing):
        pretrained()  # once, before two processes would write its file
    with ProcessPoolExecutor(options.processes, get_context("spawn")) as pool:
        for future in as_completed([pool.submit(measure, case) for case in missing]):
            if error := future.exception():
                print(error, file=sys.stderr, flush=True)
                continue
            add_result(options.results, future.result())
            print(future.result(), flush=True)
    results = read_results(options.results)
    text = render(results.values())
    if options.results == RESULTS:
        PAGE.write_text(fill_tables(PAGE.read_text("utf-8"), {"losses": text}, "parity"), "utf-8")
    print(text)
    print(f"{sum(result.cpu_seconds for result in results.values()) / 3600:.1f} core-hours")
    sys.exit(any(case not in results for case in missing))


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.parity", description=__doc__)
    parser.add_argument("names", nargs="*", default=[*SCRIPTS], help=", ".join(SCRIPTS))
    parser.add_argument("--setups", nargs="+", help="alone, DDP, killed, far, or learners")
    parser.add_argument("--seeds", nargs="+", type=int)
    parser.add_argument("--lr-factors", nargs="+", type=float, help="of the best learning rate")
    parser.add_argument("--set", nargs="+", default=[], help="settings of the run, as KEY=VALUE")
    parser.add_argument("--results", type=Path, default=RESULTS)
    parser.add_argument("--processes", type=int, default=2)
    options = parser.parse_args()
    if unknown := [name for name in options.names if name not in SCRIPTS]:
        parser.error(f"no script is named {unknown[0]}; choose from {', '.join(SCRIPTS)}")
    return options


def chosen_cases(options: argparse.Namespace) -> list[Case]:
    """The planned cases; with options, those in place of the plan's setups, rates or seeds."""
    cases: dict[Case, None] = {}
    for planned in (case for name in options.names for case in planned_cases(name)):
        setups = options.setups or [planned.setup]
        factors = options.lr_factors or [planned.lr_factor]
        for setup, factor, seed in product(setups, factors, options.seeds or [planned.seed]):
            settings = () if setup.startswith((ALONE, DDP)) else tuple(options.set)
            case = replace(planned, setup=setup, lr_factor=factor, seed=seed, settings=settings)
            cases[case] = None
    return [*cases]


if __name__ == "__main__":
    main()
