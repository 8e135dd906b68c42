"""One system under one schedule: `trial.py FOLDER SYSTEM MTBF SEED [SETTING ...]`.

A failure is `kill -9` of all processes of a machine. The result goes to FOLDER/trial.json.
"""

import json
import os
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import psutil

from benchmarks.failures import schedule
from benchmarks.failures.systems import SYSTEMS
from benchmarks.peers.kill_trial import NEVER
from benchmarks.turns import ROOT
from replay import open_tape
from streams.events import DeltaOffered, FragmentMerged, RunClosed

TOKENS_PER_ROW = 64
CRASHES_MAX = 8
LOAD_SECONDS_MAX = 300.0
VARIABLES = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "PYTHONPATH": str(ROOT)}


class Processes:
    """Each has a folder and a log of its name."""

    def __init__(self, folder):
        self.folder = folder
        self.running = {}

    def start(self, name, *command):
        (home := self.folder / "homes" / name).mkdir(parents=True, exist_ok=True)
        with (self.folder / f"{name}.log").open("ab") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            words = [*map(str, command)]
            self.running[name] = psutil.Popen(
                words, cwd=home, env=os.environ | VARIABLES, **streams
            )
        return self.running[name]

    def kill(self, name):
        process = self.running.pop(name)
        with suppress(psutil.NoSuchProcess):
            process.suspend()
            for each in (process, *process.children(recursive=True)):
                each.kill()
        process.wait()


def trial(folder, system, mtbf_seconds, seed, settings):
    processes = Processes(folder)
    try:
        with SYSTEMS[system](folder, processes.start, *settings) as command_of:
            began = start_machines(processes, command_of)
            crashes = follow(schedule.failures(mtbf_seconds, seed), began, processes, command_of)
    finally:
        for name in [*processes.running]:
            processes.kill(name)
    ended, loss = min(numbers_in(path)[0] for path in folder.glob("*.result"))
    steps_by_machine = {x: numbers_in(folder / f"{x}.steps") for x in schedule.MACHINES}
    progress = sorted(line for lines in steps_by_machine.values() for line in lines)
    if system == "decodiloco":
        progress = merged_rows(folder / "run.tape")
    return {
        "system": system,
        "mtbf_seconds": mtbf_seconds,
        "seed": seed,
        "seconds": ended - began,
        "loss": loss,
        "crashes": crashes,
        "progress": [(at - began, rows) for at, rows in progress if at <= ended],
        "steps": {x: [at - began for at, _ in lines] for x, lines in steps_by_machine.items()},
    }


def start_machines(processes, command_of):
    """Returns the time at which they may begin."""
    for machine in schedule.MACHINES:
        processes.start(machine, *command_of(machine))
    deadline = time.monotonic() + LOAD_SECONDS_MAX
    while len([*processes.folder.glob("*.ready")]) < len(schedule.MACHINES):
        assert time.monotonic() < deadline, f"a machine did not start; see {processes.folder}"
        NEVER.wait(0.1)
    (processes.folder / "go").touch()
    return time.time()


def follow(failures, began, processes, command_of):
    """Until one has the final model. Returns how often a command failed and was started again."""
    crashes = 0
    while not any(processes.folder.glob("*.result")):
        seconds = time.time() - began
        assert seconds < schedule.SECONDS_MAX, f"the run does not end; see {processes.folder}"
        up = schedule.machines_up(failures, seconds)
        for machine in schedule.MACHINES:
            process = processes.running.get(machine)
            if process and machine not in up:
                processes.kill(machine)
            elif machine in up and (process is None or process.poll()):
                crashes += process is not None
                assert crashes < CRASHES_MAX, f"{machine} keeps failing; see {processes.folder}"
                processes.start(machine, *command_of(machine))
        NEVER.wait(0.05)
    return crashes


def merged_rows(tape):
    """Over time. A row that is merged into only some fragments counts as that part of a row."""
    envelopes = [*open_tape(tape)]
    [fragments] = (len(x.event.versions) for x in envelopes if isinstance(x.event, RunClosed))
    tokens = {x.position: x.event.tokens for x in envelopes if isinstance(x.event, DeltaOffered)}
    merged = 0
    for envelope in envelopes:
        if isinstance(envelope.event, FragmentMerged):
            merged += sum(map(tokens.get, envelope.event.contributions))
            yield envelope.time_seconds, merged / fragments / TOKENS_PER_ROW


def numbers_in(path):
    lines = path.read_text().splitlines() if path.exists() else []
    return [tuple(map(float, line.split())) for line in lines]


if __name__ == "__main__":
    (place := Path(sys.argv[1]).absolute()).mkdir(parents=True)
    result = trial(place, sys.argv[2], int(sys.argv[3]), int(sys.argv[4]), sys.argv[5:])
    (place / "trial.json").write_text(json.dumps(result))
