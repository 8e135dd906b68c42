"""python -m benchmarks.failures [FOLDER] [--systems ...] [--set KEY=VALUE ...] [--plot FILE]

Runs the trials that FOLDER lacks, which takes over two hours for all, and prints their table. Each
runs in a network namespace, since the peers' servers listen on all addresses.
"""

import argparse
import json
import shutil
import subprocess
import sys
from pathlib import Path

from benchmarks.failures.figures import prediction_lines, table_lines
from benchmarks.failures.systems import SYSTEMS, peers_python

CASES = (0, 0), (120, 0), (120, 1), (45, 0), (45, 1)  # seconds between failures, and a seed
PLOTTED = 45, 0
NAMESPACE = "unshare", "--map-root-user", "--net", "--uts", "sh", "-c"
NAMESPACE += 'ip link set lo up && hostname localhost && exec "$@"', "sh"


def run_module(python, name, *arguments):
    subprocess.run([*python, "-m", f"{__package__}.{name}", *map(str, arguments)], check=True)


def measured(root, system, mtbf_seconds, seed, settings=()):
    """The path of a trial's result."""
    folder = root / f"{system}-{mtbf_seconds}-{seed}"
    if not (folder / "trial.json").exists():
        print(f"running {folder}", flush=True)
        shutil.rmtree(folder, ignore_errors=True)
        case = system, mtbf_seconds, seed, *(settings if system == "decodiloco" else ())
        run_module((*NAMESPACE, sys.executable), "trial", folder, *case)
    return folder / "trial.json"


def loss_alone(root):
    if not (root / "alone.result").exists():
        run_module([sys.executable], "train", "alone", root, "alone")
    return float((root / "alone.result").read_text().split()[1])


if __name__ == "__main__":
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("folder", nargs="?", type=Path, default="runs/failures")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=[*SYSTEMS])
    parser.add_argument("--plot", type=Path, help="default: FOLDER/failures.svg")
    parser.add_argument("--set", nargs="+", default=[], help="for decodiloco; use a new FOLDER")
    options = parser.parse_args()
    folder, systems = options.folder, options.systems
    with_matplotlib = peers_python()  # it is installed here, where there is a network
    paths = [measured(folder, system, *case, options.set) for case in CASES for system in systems]
    trials = [json.loads(path.read_text()) for path in paths]
    print(*table_lines(trials, loss_alone(folder)), "", *prediction_lines(trials), sep="\n")
    plotted = [measured(folder, system, *PLOTTED) for system in systems]
    run_module([with_matplotlib], "plot", options.plot or folder / "failures.svg", *plotted)
