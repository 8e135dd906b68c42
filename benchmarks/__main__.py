"""`make bench`: what a run costs its user, beside a peer, the script alone or a physical limit.

Exits with 1 if a figure is worse than with the baseline commit, and with 3 if a suite cannot be
measured. It needs two idle cores.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
import time
from dataclasses import asdict
from functools import partial
from pathlib import Path

from benchmarks import turns
from benchmarks.machine import machine
from benchmarks.page import RESULTS, cells_of
from benchmarks.suites import QUICK_SUITES, SUITES
from benchmarks.turns import ROOT, Result


def main() -> int:
    options = _parse_options()
    begun = time.monotonic()
    report = {"machine": machine(), "figures": []}
    regressions: list[Result] = []
    failed: list[str] = []
    with tempfile.TemporaryDirectory(prefix="bench-baseline-") as folder:
        baseline = Path(folder)
        turns.export(options.against, baseline)
        print(f"{turns.TURNS} turns of each suite, alternating with commit {options.against}")
        for tree in (ROOT, baseline):
            turns.compile_kernels(tree)
        for suite in options.suite or (QUICK_SUITES if options.quick else SUITES):
            try:
                results, worse = _compare(suite, baseline)
            except subprocess.CalledProcessError:  # its traceback is on the terminal
                failed.append(suite)
                continue
            for result in results:
                print(_describe(result), flush=True)
            regressions += worse
            report["figures"] += [[*map(asdict, result.turns)] for result in results]
            report["seconds"] = round(time.monotonic() - begun)
            options.json.write_text(json.dumps(report, indent=1) + "\n")
    for result in regressions:
        print(f"REGRESSION: {result.name}: {result.change:+.0%} against commit {options.against}")
    for suite in failed:
        print(f"FAILED: the suite {suite} could not be measured; its error is above")
    minutes = (time.monotonic() - begun) / 60
    print(f"{len(report['figures'])} figures in {minutes:.0f} minutes; {len(regressions)} worse")
    if regressions:
        return 1
    return 3 if failed else 0


def _compare(suite: str, baseline: Path) -> tuple[list[Result], list[Result]]:
    def baseline_turn():
        has_suite = (baseline / "benchmarks" / "suites" / f"{suite}.py").exists()
        return turns.measure_in(baseline, suite) if has_suite else []

    return turns.compare(partial(turns.measure_in, ROOT, suite), baseline_turn)


def _describe(result: Result) -> str:
    name, ours, control, ratio, noise = cells_of(result.turns)
    change = "not in the baseline" if result.change is None else f"{result.change:+.0%} to baseline"
    return f"{name}\n    {ours}; {control}; ratio {ratio} ({noise}); {change}"


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    parser.add_argument("--quick", action="store_true", help=f"only {' and '.join(QUICK_SUITES)}")
    parser.add_argument("--suite", action="append", choices=SUITES, help="only this; repeatable")
    parser.add_argument(
        "--against",
        metavar="COMMIT",
        help="the baseline; by default the commit that recorded the manual's figures",
    )
    parser.add_argument("--json", type=Path, default=Path("bench.json"), help="where to write")
    options = parser.parse_args()
    chosen = [options.against, "--"] if options.against else ["--", str(RESULTS)]
    log = ["git", "log", "-1", "--format=%h", *chosen]
    found = subprocess.run(log, cwd=ROOT, capture_output=True, text=True)
    if not found.stdout:
        parser.error(f"the baseline must be a commit of this clone: {found.stderr.strip()}")
    options.against = found.stdout.strip()
    return options


if __name__ == "__main__":
    sys.exit(main())
