"""`make bench`: prints one line per figure and writes all as JSON. Compare within one run only.

python -m tests.bench [--quick] [--suite merge --suite record] [--json bench.json]
"""

from __future__ import annotations

import argparse
import json
import platform
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from importlib.metadata import version
from pathlib import Path
from typing import Any

import psutil

from tests.bench import (
    bench_burden,
    bench_bytes,
    bench_core,
    bench_device_memory,
    bench_goodput,
    bench_hivemind,
    bench_large_learner,
    bench_large_merge,
    bench_launcher,
    bench_load,
    bench_merge,
    bench_outer_step,
    bench_pauses,
    bench_record,
    bench_replay,
    bench_start,
    bench_stream,
    bench_torchft,
    bench_watch,
)
from tests.bench.figures import Figure
from tests.bench.limits import beyond_limits

Suite = Callable[[bool], Iterator[Figure]]

SUITES: dict[str, Suite] = {
    "core": bench_core.figures,
    "record": bench_record.figures,
    "replay": bench_replay.figures,
    "watch": bench_watch.figures,
    "load": bench_load.figures,
    "merge": bench_merge.figures,
    "isotropic": bench_outer_step.figures,
    "stream": bench_stream.figures,
    "bytes": bench_bytes.figures,
    "goodput": bench_goodput.figures,
    "burden": bench_burden.figures,
    "pauses": bench_pauses.figures,
    "large-learner": bench_large_learner.figures,
    "large-merge": bench_large_merge.figures,
    "host-memory": bench_device_memory.figures,
    "start": bench_start.figures,
    "launcher": bench_launcher.figures,
    "torchft": bench_torchft.figures,
    "hivemind": bench_hivemind.figures,
}
"""Each yields its figures, or a subset if its argument `quick` is true."""


def main() -> None:
    options = _parse_options()
    begun, host = time.monotonic(), machine()
    results: list[Figure] = []
    failed: list[str] = []
    for suite in options.suite or SUITES:
        try:
            for figure in SUITES[suite](options.quick):
                print(figure, flush=True)
                results.append(figure)
        except Exception:  # such as a full disk, which need not cost the others their hour
            traceback.print_exc()
            failed.append(suite)
        seconds = time.monotonic() - begun
        report = {  # after each suite, in case the run is interrupted
            "command": ["python", "-m", "tests.bench", *sys.argv[1:]],
            "machine": host,
            "seconds": round(seconds, 1),
            "figures": [figure.as_json() for figure in results],
        }
        options.json.write_text(json.dumps(report, indent=1) + "\n")
    missed = [figure.name for figure in results if figure.met is False]
    print(f"{len(results)} figures in {seconds:.0f} s; {len(missed)} targets missed")
    for name in beyond_limits([figure.as_json() for figure in results]):
        print(f"not within a limit of tests/bench/limits.py either: {name}")
    if failed:
        sys.exit(f"these suites failed, with the errors above: {', '.join(failed)}")


def machine() -> dict[str, Any]:
    return {
        "processor": _processor(),
        "cores": psutil.cpu_count(),
        "memory_bytes": psutil.virtual_memory().total,
        "load_before": psutil.getloadavg()[0],
        "system": platform.platform(),
        "python": platform.python_version(),
        "releases": {name: version(name) for name in ("numpy", "numba", "torch", "blake3")},
    }


def _processor() -> str:
    cpuinfo = Path("/proc/cpuinfo")
    lines = cpuinfo.read_text().splitlines() if cpuinfo.exists() else []
    names = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]
    return names[0] if names else platform.processor() or platform.machine()


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.bench", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="a subset, in under 3 minutes")
    parser.add_argument("--suite", action="append", choices=SUITES, help="only this; repeatable")
    parser.add_argument(
        "--room", dest="suite", action="append", choices=SUITES, help=argparse.SUPPRESS
    )
    parser.add_argument("--json", type=Path, default=Path("bench.json"), help="where to write")
    return parser.parse_args()


if __name__ == "__main__":
    main()
