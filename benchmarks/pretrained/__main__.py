"""Compares pre-trained models under the launcher with the same scripts alone, at their best rate.

DATA holds BANKING77 as banking77-train.csv.gz and banking77-test.csv.gz, and the four .gz files of
Fashion-MNIST in fashion-mnist/. Each measurement has a folder in WORK; delete it to measure again.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
from dataclasses import asdict, dataclass
from pathlib import Path

HERE = Path(__file__).parent
# The ResNet's loss varies by about 4 % between runs, which hides any gap between 0.1 and 0.2.
RATES = {"resnet": (0.05, 0.1, 0.2), "minilm": (5e-4, 1e-3, 2e-3), "smollm": (2e-3, 4e-3, 8e-3)}
LAUNCHER = sys.executable, "-m", "decodiloco", "up", "--learners", "4", "--no-page", "--"
TORCHRUN = "-m", "torch.distributed.run", "--nproc-per-node=4", "--local-addr=127.0.0.1"
COMMANDS = {
    "alone": (sys.executable,),
    "ddp": (sys.executable, *TORCHRUN, "--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0"),
    "launcher": (*LAUNCHER, sys.executable),
}
FINAL = re.compile(r"final loss (\S+) accuracy ([\d.]+)")
PART = re.compile(r"learners? ([\w, ]+?) (?:takes|each take) (.+)")


@dataclass(frozen=True)
class Result:
    loss: float
    accuracy: float
    parts: str
    cpu_seconds: float


def main():
    parser = argparse.ArgumentParser(prog="python -m benchmarks.pretrained", description=__doc__)
    parser.add_argument("names", nargs="*", default=[*RATES], help=", ".join(RATES))
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--work", type=Path, required=True)
    parser.add_argument("--seed", type=int, default=0, help="seed 0 always chooses the rate")
    parser.add_argument("--no-launcher", action="store_true", help="measure only the baselines")
    options = parser.parse_args()
    if unknown := [name for name in options.names if name not in RATES]:
        parser.error(f"no script is named {unknown[0]}; choose from {', '.join(RATES)}")
    print("| script | mode | rate | loss | accuracy | above alone | parts | CPU seconds |")
    print("|---" * 8 + "|", flush=True)
    for name in options.names:
        compare(options, name)


def compare(options, name):
    losses = {rate: measure(options, name, "alone", rate, seed=0).loss for rate in RATES[name]}
    best = min(losses, key=losses.get)
    if best != RATES[name][1]:
        print(f"{name}: the best rate, {best}, is not the middle one", file=sys.stderr)
    alone = measure(options, name, "alone", best, options.seed)
    cases = [("alone", rate) for rate in RATES[name] if options.seed == 0 or rate == best]
    if name == "resnet":
        cases.append(("ddp", best))
    if not options.no_launcher:
        cases.append(("launcher", best))
    for mode, rate in cases:
        result = measure(options, name, mode, rate, options.seed)
        print(
            f"| {name} | {mode} | {rate} | {result.loss:.4f} | {result.accuracy:.1%} "
            f"| {result.loss / alone.loss - 1:+.1%} | {result.parts} | {result.cpu_seconds:.0f} |",
            flush=True,
        )


def measure(options, name, mode, rate, seed):
    folder = options.work / f"{name}-{mode}-{rate}-seed{seed}"
    cached = folder / "result.json"
    if not cached.exists():
        # The launcher would continue an interrupted run, and its CPU time would be incomplete.
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        arguments = f"--data={options.data.resolve()}", f"--lr={rate}", f"--seed={seed}"
        result = run([*COMMANDS[mode], HERE / f"{name}.py", *arguments], folder)
        cached.write_text(json.dumps(asdict(result)))
    return Result(**json.loads(cached.read_text()))


def run(command, folder):
    """Runs on this checkout's code, with one thread a process. The worst learner's loss counts."""
    environment = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(HERE.parents[1])}
    log = folder / "output.txt"
    began = children_cpu_seconds()
    with log.open("w") as file:
        code = subprocess.call(command, cwd=folder, env=environment, stdout=file, stderr=file)
    output = log.read_text()
    finals = [(float(loss), float(accuracy)) for loss, accuracy in FINAL.findall(output)]
    if code or not finals:
        sys.exit(f"no result, and exit code {code}: see {log}")
    parts = "; ".join(dict.fromkeys(f"{ids}: {part}" for ids, part in PART.findall(output)))
    return Result(*max(finals), parts, children_cpu_seconds() - began)


def children_cpu_seconds():
    times = os.times()
    return times.children_user + times.children_system


if __name__ == "__main__":
    main()
