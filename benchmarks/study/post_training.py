"""DPO and GRPO beside plain TRL: `python -m benchmarks.study.post_training NEW_FOLDER [SEEDS]`.

It gives figures of docs/explanation/study.md. The control is the example without its two lines.
"""

import json
import os
import subprocess
import sys
from itertools import product
from pathlib import Path

import torch

from replay import open_tape
from streams.events import LearnerLost
from tests.scripts.ordinary import EXAMPLES, REPOSITORY, ordinary_script
from tests.scripts.sorting import scores, write_base

BASE_STEPS = 60
KILL_AT = {"grpo": 50, "dpo": 75}  # an eighth of the script's steps


def python(folder, *arguments):
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=True).stdout


def trained(folder, base, method):
    lines = [json.loads(x) for log in folder.glob("*.jsonl") for x in log.read_text().splitlines()]
    result = {name: round(value, 3) for name, value in scores(folder / method, base).items()}
    processes = len({line["pid"] for line in lines})
    return result | {"samples": sum(line["samples"] for line in lines), "processes": processes}


def compare(folder, method, seed, base):
    name, alone, two = f"train_{method}.py", folder / "alone", folder / "two"
    watched = ("-m", "benchmarks.study.watched_trl", str(KILL_AT[method]))
    options = ("--model", base, "--lr", "3e-4", "--seed", seed)
    alone.mkdir(parents=True)
    (alone / name).write_text(ordinary_script(name))
    python(alone, *watched, name, *options)
    print(f"{method} seed {seed} alone: {trained(alone, base, method)}", flush=True)
    two.mkdir()
    up = ("-m", "decodiloco", "up", "--learners", "2", "--dir", "run", "--no-page", "--")
    output = python(two, *up, sys.executable, *watched, EXAMPLES / name, *options)
    verdict = python(two, "-m", "decodiloco", "verify", "run", "--invariants")
    status = python(two, "-m", "decodiloco", "status", "run", "--json")
    events = [each.event for each in open_tape(two / "run/run.tape")]
    checks = {
        "kills": output.count("was ended by SIGKILL"),
        "quarantines": [x.reason for x in events if isinstance(x, LearnerLost)].count(
            "quarantined"
        ),
        "spikes": len(json.loads(status)["spikes"]),
        "verified": "verified" in verdict,
    }
    print(f"{method} seed {seed} two:   {trained(two, base, method) | checks}", flush=True)


def main(folder, seeds="012"):
    os.environ.update(OMP_NUM_THREADS="1", PYTHONPATH=str(REPOSITORY))
    torch.set_num_threads(1)
    for seed, method in product(seeds, KILL_AT):
        if not (base := Path(folder, f"base-{seed}").resolve()).exists():
            write_base(base, int(seed), BASE_STEPS)
            print(f"seed {seed} base: reward {scores(base, base)['reward']:.3f}", flush=True)
        compare(Path(folder, f"{method}-{seed}"), method, seed, base)


if __name__ == "__main__":
    main(*sys.argv[1:])
