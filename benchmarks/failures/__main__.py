"""python -m benchmarks.failures [FOLDER] [--systems ...] [--settings ...] [--seeds ...]

Runs the trials that FOLDER lacks, about seven hours for all, then prints their table and
draws the plot of the last seed. Both need only the files FOLDER/*.json. The folder beside each has
its logs. A trial needs idle cores, Linux's user namespaces, `ip` and /dev/net/tun. torchft and the
plot need python3.13 on PATH, for a second venv with torch. In few --steps, the start dominates.
"""

from __future__ import annotations

import argparse
import json
import shutil
import subprocess
import sys
from itertools import product
from pathlib import Path

from benchmarks.failures.case import FREE_RECOVERY, OURS, Case
from benchmarks.failures.figures import check_lines, report_lines
from benchmarks.failures.network import NAMESPACE
from benchmarks.failures.prediction import prediction_lines
from benchmarks.failures.schedule import SETTINGS, STEPS
from benchmarks.failures.script import loss_alone
from benchmarks.failures.systems import SYSTEMS, peers_python, torchft

SEEDS = 0, 1
PLOTTED = "slow-stragglers"


def run_in_namespace(module: str, folder: Path) -> None:
    print(f"running {folder}", flush=True)
    subprocess.run(
        [*NAMESPACE, sys.executable, "-m", f"{__package__}.{module}", folder], check=True
    )


def new_folder(path: Path) -> Path:
    shutil.rmtree(path, ignore_errors=True)
    path.mkdir(parents=True)
    return path


def measured(root: Path, case: Case) -> dict:
    path = root / f"{case.name}.json"
    if not path.exists():
        control = control_loss(root, case)
        folder = new_folder(root / case.name)
        case.write(folder)
        run_in_namespace("trial", folder)
        trial = json.loads((folder / "trial.json").read_text())
        path.write_text(json.dumps(trial | {"loss_alone": control}))
    trial = json.loads(path.read_text())
    if (trial["steps"], trial["overrides"]) != (case.steps, case.overrides):
        sys.exit(f"{path} has other --steps or --set; give the same, or use another FOLDER")
    return trial


def control_loss(root: Path, case: Case) -> float:
    path = root / f"alone-{case.steps}-{case.seed}.json"
    if not path.exists():
        path.write_text(json.dumps(loss_alone(case.seed, case.steps)))
    return json.loads(path.read_text())


def checked_link(root: Path) -> dict:
    path = root / "all-reduce.json"
    if not path.exists():
        folder = new_folder(root / "all-reduce")
        run_in_namespace("all_reduce", folder)
        shutil.copy(folder / path.name, path)
    return json.loads(path.read_text())


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("folder", nargs="?", type=Path, default="runs/failures")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=[*SYSTEMS])
    parser.add_argument("--settings", nargs="+", choices=SETTINGS, default=[*SETTINGS])
    parser.add_argument("--seeds", nargs="+", type=int, default=[*SEEDS])
    parser.add_argument("--steps", type=int, default=STEPS, help="fewer make a smoke test")
    parser.add_argument("--set", nargs="+", default=[], help="for decodiloco; use a new FOLDER")
    parser.add_argument("--report", action="store_true", help="run nothing; show what FOLDER has")
    parser.add_argument("--plot", type=Path, help="default: FOLDER/failures.svg")
    return parser.parse_args()


def main(options: argparse.Namespace) -> None:
    root = options.folder
    root.mkdir(parents=True, exist_ok=True)
    cases = [
        Case(system, setting, seed, options.steps, options.set if system == OURS else [])
        for setting, seed, system in product(options.settings, options.seeds, options.systems)
    ]
    cases = [case for case in cases if case.system != FREE_RECOVERY or case.setting == PLOTTED]
    if options.report:
        cases = [case for case in cases if (root / f"{case.name}.json").exists()]
    plotted = [x for x in cases if (x.setting, x.seed) == (PLOTTED, options.seeds[-1])]
    if plotted or any(SYSTEMS[case.system] is torchft for case in cases):
        peers_python()  # it is installed here, since a trial has no network
    is_check_due = not options.report and any(case.has_slow_network for case in cases)
    if is_check_due or (root / "all-reduce.json").exists():
        print(*check_lines(checked_link(root)), sep="\n", flush=True)
    trials = [measured(root, case) for case in cases]
    print(*report_lines(trials), *prediction_lines(trials), sep="\n")
    if plotted:
        paths = [root / f"{case.name}.json" for case in plotted]
        picture = options.plot or root / "failures.svg"
        subprocess.run([peers_python(), "-m", f"{__package__}.plot", picture, *paths], check=True)


if __name__ == "__main__":
    main(parse_options())
