"""Injects random faults into a real cluster, heals it, and checks the result.

Exits with 0 if every figure is within its bound, else with 1. The folder is always kept.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import secrets
import signal
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from tests.chaos.soak.plan import BY_NAME
from tests.chaos.soak.report import lines_of, write_json
from tests.chaos.soak.settings import PACE_SECONDS
from tests.chaos.soak.soak import SoakOptions, soak


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=30.0, help="how long to inject faults")
    parser.add_argument("--seed", type=int, help="seed of the fault plan (default: random)")
    parser.add_argument("--dir", type=Path, help="a new output folder (default: temporary)")
    parser.add_argument(
        "--kind", action="append", choices=BY_NAME, metavar="KIND", help="only these kinds of fault"
    )
    args = parser.parse_args(argv)
    seed = secrets.randbelow(2**31) if args.seed is None else args.seed
    folder = args.dir or Path(tempfile.mkdtemp(prefix=f"soak-{seed}-"))
    print(f"soak of {args.minutes:g} minutes, seed {seed}, in {folder}", flush=True)
    report = asyncio.run(soak(SoakOptions(seed, args.minutes, folder.resolve(), args.kind)))
    print("\n".join(lines_of(report, PACE_SECONDS)))
    print(f"written: {write_json(report)}")
    return 0 if report.ok else 1


if __name__ == "__main__":
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the children too
    sys.exit(main())
