"""What a script's run writes and keeps, and what can be rebuilt from it. Linux only.

python -m benchmarks.history CASE [--beside COMMIT] [--set KEY=VALUE]

Runs are in a folder below TMPDIR, which must be on a disk, since writes to a tmpfs are not counted.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.history import cases
from benchmarks.history.run import TREE, call
from benchmarks.turns import ROOT

PACKAGES = ("decodiloco", "replay", "streams")
FIGURES_FILE = "figures.json"
CASES = {
    "bytes": cases.written_bytes,
    "distilgpt2": cases.distilgpt2,
    "states": cases.states,
    "rebuild": cases.rebuild,
    "restore": cases.restore,
    "large": cases.large,
}
"""The keyword arguments of a case are its options."""


def main():
    options = _parse_options()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("interrupted"))
    if options.tree:
        _measure(options)
        return
    ours = _figures_of(ROOT, "this tree", options.keep)
    if options.beside:
        with tempfile.TemporaryDirectory(prefix="history-tree-") as tree:
            tar = subprocess.check_output(["git", "archive", options.beside, *PACKAGES], cwd=ROOT)
            subprocess.run(["tar", "-x", "-C", tree], input=tar, check=True)
            theirs = _figures_of(Path(tree), options.beside, options.keep)
        print(f"\n{'this tree':>66}{options.beside:>14}{'ratio':>14}")
        for name in ours | theirs:
            ratio = ours[name] / theirs[name] if name in ours and theirs.get(name) else None
            _print_row(name, ours.get(name), theirs.get(name), ratio)


def _figures_of(tree, title, keep):
    """Runs the case in a process that imports the product from `tree`, and the tests from here."""
    folder = Path(tempfile.mkdtemp(prefix="history-"))
    print(f"{title}, in {folder}", flush=True)
    command = [sys.executable, "-m", "benchmarks.history", *sys.argv[1:], "--tree", tree]
    environment = os.environ | {"PYTHONPATH": f"{tree}:{ROOT}"}
    process = subprocess.Popen(command, cwd=folder, env=environment, start_new_session=True)
    try:
        if process.wait():
            sys.exit(f"the case failed on {title}")
        return json.loads((folder / FIGURES_FILE).read_text())
    finally:
        process.terminate()
        process.wait()
        if not keep:
            shutil.rmtree(folder)


def _measure(options):
    assert options.tree == TREE, f"decodiloco was imported from {TREE}"
    began = time.monotonic()
    call("doctor", "--model", "1e6")  # compiles the kernels, which a fresh export lacks
    case = CASES[options.case]
    sizes = {name: getattr(options, name) for name in case.__kwdefaults__}
    figures = {}
    for name, value in case(options, **sizes):
        _print_row(name, value)
        figures[name] = value
    Path(FIGURES_FILE).write_text(json.dumps(figures))
    print(f"took {time.monotonic() - began:.0f} s")


def _print_row(name, *values):
    cells = ("-" if x is None else f"{round(x, 5 if x < 1 else 2):,}" for x in values)
    print(f"{name:52}" + "".join(f"{cell:>14}" for cell in cells), flush=True)


def _parse_options():
    parser = argparse.ArgumentParser(prog="python -m benchmarks.history", description=__doc__)
    commands = parser.add_subparsers(dest="case", required=True)
    for name, case in CASES.items():
        add = commands.add_parser(name, help=case.__doc__).add_argument
        add("--beside", metavar="COMMIT", help="also run the case on this commit")
        add("--set", action="append", default=[], help="a setting for `up`; repeatable")
        add("--keep", action="store_true", help="do not delete the runs")
        add("--tree", type=Path, help=argparse.SUPPRESS)
        for size, default in case.__kwdefaults__.items():
            add(f"--{size}", type=type(default), default=default, help=f"default {default:g}")
        if name == "states":
            add("--variant", choices=("folder", "s3", "mergers"), default="folder")
    return parser.parse_args()


if __name__ == "__main__":
    main()
