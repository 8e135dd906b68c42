"""Measures failover by killing and pausing real processes. Exits with 1 if a bound is missed.

Takes up to twenty minutes; `--only syncer --tries 3` runs a part. Use an idle machine: the first
line prints the load.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import shutil
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from tests.chaos.failover.trials import TRIALS


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.failover", description=__doc__)
    parser.add_argument("--only", action="append", choices=sorted(TRIALS))
    parser.add_argument("--tries", type=int, help="per trial (default: 10, or 20 pauses)")
    args = parser.parse_args(argv)
    folder = Path(tempfile.mkdtemp(prefix="failover-"))
    all_met = True
    for name, (trial, tries) in TRIALS.items():
        if args.only and name not in args.only:
            continue
        load = " ".join(f"{each:.1f}" for each in os.getloadavg())
        print(f"{name}: load {load} on {os.cpu_count()} cores, in {folder / name}", flush=True)
        for figure in asyncio.run(trial(folder / name, args.tries or tries)):
            print(figure, flush=True)
            all_met = all_met and figure.met
    if all_met:
        shutil.rmtree(folder)
    return 0 if all_met else 1


if __name__ == "__main__":
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    sys.exit(main())
