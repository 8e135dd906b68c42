"""What `decodiloco up --learners 2 -- python train.py` costs, against release a7ac471.

python -m tests.bench --suite launcher [--quick]

The script alone and both releases take turns, with a batch for which a step takes 0.1 s here. Each
release runs unwatched, and with a browser that keeps the dashboard open from the moment that its
address is printed. The waits are in wall time, so this needs two idle cores.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from http.client import HTTPException
from pathlib import Path
from statistics import median
from urllib.request import ProxyHandler, build_opener

import psutil

from tests.bench.figures import Figure, at_most
from tests.bench.large_fragment import ROOT, old_release

RELEASE = "a7ac471"
TURNS, STEPS, QUICK_STEPS = 3, 1200, 200
MODEL_BYTES = 4 * 834_432
POLL_SECONDS = 0.05
STEP_SECONDS, TRIED_BATCH, TIMED_STEPS = 0.1, 16, 40


@dataclass(frozen=True)
class Launched:
    """One run. `processor_seconds` are by process, as last seen; `others_seconds` is exact."""

    first_steps_seconds: list[float]
    exit_seconds: float
    wall_seconds: float
    learners_seconds: float
    others_seconds: float
    processor_seconds: Counter[str]
    folder_bytes: int


def figures(quick: bool) -> Iterator[Figure]:
    steps, turns = (QUICK_STEPS, 1) if quick else (STEPS, TURNS)
    batch = round(TRIED_BATCH * STEP_SECONDS / run_alone(TRIED_BATCH)[1])
    with tempfile.TemporaryDirectory() as folder:
        released = old_release(Path(folder, "release"), RELEASE)
        for source in (released, ROOT):  # compiles the modules and the kernels
            launch(source, 60, batch, is_watched=True)
        for title, is_watched in (("launcher", False), ("watched launcher", True)):
            alone, old, new = [], [], []
            for _ in range(turns):
                old.append(launch(released, steps, batch, is_watched))
                alone.append(run_alone(batch))
                new.append(launch(ROOT, steps, batch, is_watched))
            yield Figure(f"{title}: a step alone", median(step for _, step in alone), "s")
            yield from _compared(title, [first for first, _ in alone], old, new)


def _compared(
    title: str, alone: list[float], old: list[Launched], new: list[Launched]
) -> Iterator[Figure]:
    def figure(name, unit, value, target=None, over=None) -> Figure:
        """The median over the turns; `over` divides each turn's value."""
        now, before = [*map(value, new)], [*map(value, old)]
        divisors = before if over == RELEASE else over or [1] * len(now)
        detail = f"{_listed(now)}; {RELEASE}: {_listed(before)}"
        detail += f"; alone: {_listed(alone)}" if over is alone else ""
        ratio = median(a / b for a, b in zip(now, divisors, strict=True))
        return Figure(f"{title}: {name}", ratio, unit, target and at_most(target), detail)

    yield figure("last first step", "x alone", lambda x: max(x.first_steps_seconds), 2, alone)
    yield figure("exit after the last script", "s", lambda x: x.exit_seconds, 2)
    yield figure("CPU of other processes", "x before", lambda x: x.others_seconds, 0.4, RELEASE)
    yield figure("CPU of the learners", "x before", lambda x: x.learners_seconds, 1, RELEASE)
    yield figure("whole command", "x before", lambda x: x.wall_seconds, None, RELEASE)
    yield figure("run folder", "x model", lambda x: x.folder_bytes / MODEL_BYTES)
    for name in sorted({*new[0].processor_seconds, *old[0].processor_seconds}):
        yield figure(f"CPU of {name}", "s", lambda x, name=name: x.processor_seconds[name])


def run_alone(batch: int) -> tuple[float, float]:
    """The seconds until the first step, and of each further one."""
    began, script = time.time(), Path(__file__).with_name("launched_script.py")
    command = [sys.executable, script, str(1 + TIMED_STEPS), str(batch), "plain"]
    output = subprocess.check_output(command, text=True)
    first, last = map(float, re.findall(r"step at ([\d.]+)", output))
    return first - began, (last - first) / TIMED_STEPS


def launch(source: Path, steps: int, batch: int, is_watched: bool) -> Launched:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        shutil.copy(Path(__file__).with_name("launched_script.py"), folder / "train.py")
        up = sys.executable, "-m", "decodiloco", "up", "--learners", "2", "--page-port", "0"
        os.sync()  # or the files of the last turn would delay the first synced writes
        began = time.time()
        with (folder / "output").open("w") as output:
            process = psutil.Popen(
                [*up, "--", sys.executable, "train.py", str(steps), str(batch)],
                cwd=folder,
                env=os.environ | {"PYTHONPATH": str(source), "PYTHONDONTWRITEBYTECODE": ""},
                stdout=output,
                stderr=output,
            )
        if is_watched:
            threading.Thread(target=_browse, args=[folder / "output"], daemon=True).start()
        seconds, scripts_ended, total_seconds = _watch(process, folder / "runs/train")
        ended, text = time.time(), (folder / "output").read_text()
        assert "same model" in text, text
        learners = sum(seconds.pop(f"learner-{id_}") for id_ in "ab")
        size = sum(path.stat().st_size for path in folder.glob("runs/**/*") if path.is_file())
        waits = _first_steps(text, began), ended - scripts_ended, ended - began
        return Launched(*waits, learners, total_seconds - learners, seconds, size)


def _watch(up: psutil.Process, run: Path) -> tuple[Counter[str], float, float]:
    """Until `up` exits: CPU time by name, when a script last ran, and the CPU time of all."""
    processes, seen, scripts_ended = {("up", up.pid): up}, {}, 0.0
    while not (waited := os.wait4(up.pid, os.WNOHANG))[0]:
        with suppress(OSError, psutil.Error):
            for name, pid, _ in json.loads((run / "processes.json").read_text()):
                if (name, pid) not in processes:
                    processes[name, pid] = psutil.Process(pid)
        for (name, pid), process in processes.items():
            with suppress(psutil.Error):
                seen[name, pid] = sum(process.cpu_times()[:2])
                scripts_ended = time.time() if name.startswith("learner") else scripts_ended
        time.sleep(POLL_SECONDS)
    seconds: Counter[str] = Counter()
    for (name, _), used in seen.items():
        seconds[name] += used
    return seconds, scripts_ended, waited[2].ru_utime + waited[2].ru_stime


def _browse(output: Path) -> None:
    """Follows the dashboard's updates, as an open tab does."""
    with suppress(OSError, HTTPException):  # the run has ended
        while not (found := re.search(r"http://127\.0\.0\.1:\d+/", output.read_text())):
            time.sleep(0.5)
        browser = build_opener(ProxyHandler({}))
        browser.open(found[0]).read()
        for _ in browser.open(f"{found[0]}updates"):
            pass


def _first_steps(output: str, began: float) -> list[float]:
    return [float(each) - began for each in re.findall(r"first step at ([\d.]+)", output)]


def _listed(values: list[float]) -> str:
    return ", ".join(f"{value:.2f}" for value in values)
