"""python -m benchmarks.deaths

One of three learners is killed, under `up` and on servers run by hand, where it never returns. The
first row of each is the control. It takes about ten minutes.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path

from benchmarks.deaths import script
from decodiloco.launch.folder import write_config
from streams.nats.server import NatsServer

LEARNERS = "abc"
PROGRAM = sys.executable, "-m", "decodiloco"
MOMENTS = {"join": "before its join", "step": "in its first step", "end": "in the last merges"}


def start(stack: ExitStack, folder: Path, *words: str, **variables: str) -> subprocess.Popen[bytes]:
    log = stack.enter_context((folder / "output.log").open("ab"))
    environment = os.environ | variables | {"OMP_NUM_THREADS": "1"}
    process = subprocess.Popen(words, cwd=folder, env=environment, stdout=log, stderr=log)
    stack.enter_context(process)
    stack.callback(process.terminate)
    return process


def under_up(stack: ExitStack, folder: Path, command: tuple[str, ...]) -> float:
    """Trains to the end, and returns the time at which the learners were started."""
    began = time.time()
    up = start(stack, folder, *PROGRAM, "up", "--learners", str(len(LEARNERS)), "--", *command)
    assert up.wait() == 0, (folder / "output.log").read_text()
    return began


def by_hand(stack: ExitStack, folder: Path, command: tuple[str, ...]) -> float:
    """As `under_up`, but nothing restarts a learner."""
    server = NatsServer.start(folder / "nats")
    stack.callback(server.stop)
    here = {"nats": server.url, "store": (folder / "store").as_uri(), "disk": str(folder / "disk")}
    write_config(folder, {"run": {"name": "run", "learners_expected": len(LEARNERS)}, "here": here})
    assert start(stack, folder, *PROGRAM, "open", "run.toml", "--", *command).wait() == 0
    start(stack, folder, *PROGRAM, "syncer", "run.toml", "--id", "syncer")
    began = time.time()
    learners = [
        start(stack, folder, *command, DECODILOCO_RUN="run.toml", DECODILOCO_LEARNER=learner)
        for learner in LEARNERS
    ]
    for learner in learners:
        learner.wait()
    return began


def figures(folder: Path, victim: str, began: float) -> str:
    """The worst of the surviving learners."""
    files = (folder / f"{learner}.times" for learner in LEARNERS if learner != victim)
    times = [[*map(float, file.read_text().split())] for file in files]
    first = max(own[0] for own in times) - began
    gap = max(after - before for own in times for before, after in pairwise(own[:-1]))
    final = max(own[-1] - own[-2] for own in times)
    return f"{first:>10.1f} s {gap / script.STEP_SECONDS - 1:>8.2f} steps {final:>11.1f} s"


def main() -> None:
    cases = [("", "")] + [(victim, moment) for moment in MOMENTS for victim in "ab"]
    print(f"{'':<38}{'first step':>12}{'longest stall':>15}{'final model':>14}")
    for launch in (under_up, by_hand):
        for victim, moment in cases:
            with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
                began = launch(stack, Path(name), (sys.executable, script.__file__, victim, moment))
                case = f"{victim} dies {MOMENTS[moment]}" if victim else "none dies"
                row = f"{launch.__name__.replace('_', ' ')}, {case}"
                print(f"{row:<38}{figures(Path(name), victim, began)}", flush=True)


if __name__ == "__main__":
    main()
