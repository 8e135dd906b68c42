"""Start-up times: of commands relative to an idle interpreter, and of the demo to a merge.

Commands are measured in CPU time, which other load affects less. The demo's processes wait for each
other, so it is measured in wall time and needs a quiet machine.
"""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from statistics import median

import psutil

from replay.tape.source import open_tape
from streams.events import (
    DeltaOffered,
    Event,
    FragmentMerged,
    LearnerJoined,
    RoundOpened,
    RunOpened,
    SyncerTookOver,
)
from tests.bench.figures import Figure, at_most
from tests.tidy.repository import ROOT

TAPE = str(ROOT / "tests/golden/tapes/live.tape")
IDLE = "-c", "pass"
COMMANDS: Mapping[str, tuple[str, ...]] = {
    "decodiloco --help": ("decodiloco.cli", "--help"),
    "replay --help": ("replay.cli", "--help"),
    "replay show": ("replay.cli", "show", TAPE),
    "replay diff": ("replay.cli", "diff", TAPE, TAPE),
    "decodiloco status": ("decodiloco.cli", "status", "nats://{closed}/nowhere"),
}
IMPORTED = {  # what a role loads before it can do anything
    "syncer": "decodiloco.syncer.service",
    "recorder": "replay.tape.recording",
    "archive": "decodiloco.connect.archiver",
    "learner": "decodiloco.training.trainer",
}
SHOW_MAX = 30.0  # times an empty interpreter: pydantic, typer and the events are most of it
DEMO_SECONDS_MAX = 300.0


@dataclass(frozen=True, slots=True)
class ProcessTimes:
    wall_seconds: float
    processor_seconds: float


def figures(quick: bool) -> Iterator[Figure]:
    """Commands; unless quick, also the roles' imports and the demo, with and without a cache."""
    if quick:
        yield from _commands(["decodiloco --help", "replay show"], repeats=3)
        return
    yield from _commands([*COMMANDS, *IMPORTED], repeats=4)
    with tempfile.TemporaryDirectory() as folder:
        fresh = demo_parts({"NUMBA_CACHE_DIR": folder})
    for name, parts in (("", demo_parts({})), (", empty compiler cache", fresh)):
        detail = ", ".join(f"{part} {seconds:.1f}" for part, seconds in parts.items())
        yield Figure(f"start: demo to its first merge{name}", parts["merge"], "s", None, detail)


def _commands(names: Sequence[str], repeats: int) -> Iterator[Figure]:
    results: dict[str, list[ProcessTimes]] = {name: [] for name in ("nothing", *names)}
    for number in range(repeats + 1):
        for name, each in results.items():
            times = _run(_program(name))
            if number:  # the first fills the caches
                each.append(times)
    for name in names:
        pairs = zip(results[name], results["nothing"], strict=True)
        ratio = median(times.processor_seconds / idle.processor_seconds for times, idle in pairs)
        busy = min(times.processor_seconds for times in results[name])
        wall = min(times.wall_seconds for times in results[name])
        yield Figure(
            f"start: {name}", ratio, "x idle python", at_most(SHOW_MAX) if "show" in name else None,
            f"CPU {1e3 * busy:.0f} ms, wall {1e3 * wall:.0f} ms, {_modules(name)} modules",
        )  # fmt: skip


@cache
def _closed_socket() -> socket.socket:
    """Refuses connections. It stays bound, so that no other process can take its port."""
    reserved = socket.socket()
    reserved.bind(("127.0.0.1", 0))
    return reserved


def _command(name: str) -> list[str]:
    closed = f"127.0.0.1:{_closed_socket().getsockname()[1]}"
    return [argument.replace("{closed}", closed) for argument in COMMANDS[name]]


def _program(name: str) -> tuple[str, ...]:
    if name in COMMANDS:
        return "-m", *_command(name)
    return ("-c", f"import {IMPORTED[name]}") if name in IMPORTED else IDLE


def _run(program: Sequence[str]) -> ProcessTimes:
    """Times a Python process, ignoring its output and exit code."""
    began = time.perf_counter()
    child = subprocess.Popen(
        [sys.executable, *program], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    )
    _, status, used = os.wait4(child.pid, 0)
    child.returncode = os.waitstatus_to_exitcode(status)
    return ProcessTimes(time.perf_counter() - began, used.ru_utime + used.ru_stime)


def _modules(name: str) -> int:
    """How many modules are loaded at the end of a command or of a role's import."""
    count = "import sys; print(len(sys.modules))"
    if name in IMPORTED:
        program = f"import {IMPORTED[name]}\n{count}"
    else:
        module, *arguments = _command(name)
        program = (
            f"import sys, {module}\nsys.argv = {[name, *arguments]}\n"
            f"try:\n    {module}.main()\nexcept SystemExit:\n    pass\n{count}"
        )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    return int(done.stdout.splitlines()[-1])


def demo_parts(environment: Mapping[str, str]) -> dict[str, float]:
    """Seconds from a demo's start to each milestone up to the first merge.

    `processor` is the CPU time of all its processes until two merges were stored.
    """
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary) / "demo"
        began = time.time()
        options = "--dir", str(folder), "--kill", "none"
        demo = subprocess.Popen(
            [sys.executable, "-m", "decodiloco.cli", "demo", *options],
            env={**os.environ, **environment},
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        try:
            _until_merged(folder, demo)
            processor_seconds = _processor_seconds(demo.pid)
        finally:
            demo.send_signal(signal.SIGINT)
            demo.wait(60.0)
        server = (folder / "nats" / "port").stat().st_mtime
        parts = {"server": server - began, **_parts(folder, began)}
        return {**parts, "processor": processor_seconds}


def _until_merged(folder: Path, demo: subprocess.Popen[bytes]) -> None:
    """Waits until two merges are stored: the first is then on the tape."""
    watch = threading.Event()  # never set: something to wait on
    deadline = time.monotonic() + DEMO_SECONDS_MAX
    while sum(1 for _ in folder.glob("store/*/global/f*/1-*")) < 2:
        assert demo.poll() is None, "the demo ended by itself"
        assert time.monotonic() < deadline, f"no merge in {DEMO_SECONDS_MAX:.0f} s"
        watch.wait(0.05)


def _processor_seconds(pid: int) -> float:
    """The CPU time of a process and all its children, running or exited."""
    demo = psutil.Process(pid)
    ended = demo.cpu_times()
    seconds = ended.children_user + ended.children_system
    for process in (demo, *demo.children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            used = process.cpu_times()
            seconds += used.user + used.system
    return float(seconds)


def _parts(folder: Path, began: float) -> dict[str, float]:
    """When the first event of each kind was written; for joins, the last before round 1."""
    names: dict[type[Event], str] = {
        RunOpened: "opened",
        SyncerTookOver: "syncer leads",
        LearnerJoined: "all joined",
        RoundOpened: "round",
        DeltaOffered: "offer",
        FragmentMerged: "merge",
    }
    parts: dict[str, float] = {}
    for envelope in open_tape(folder):
        name = names.get(type(envelope.event))
        if name is not None and (
            name not in parts or (name == "all joined" and "round" not in parts)
        ):
            parts[name] = envelope.time_seconds - began
        if name == "merge":
            break
    return parts
