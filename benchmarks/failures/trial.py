"""Runs the case in a folder: `trial.py FOLDER`, within `network.NAMESPACE`.

A failure is `kill -9` of all processes of a machine. The result goes to FOLDER/trial.json.
"""

from __future__ import annotations

import json
import signal
import sys
import time
from contextlib import nullcontext
from dataclasses import asdict
from pathlib import Path

from benchmarks.failures.case import Case
from benchmarks.failures.network import Loopback, Network, slow_network
from benchmarks.failures.ours import CommandOf
from benchmarks.failures.outcome import logged_rows, outcome_of
from benchmarks.failures.processes import CpuMeter, Processes, processes_in
from benchmarks.failures.schedule import MACHINES, SECONDS_MAX
from benchmarks.failures.script import count_parameters, write_text
from benchmarks.failures.systems import SYSTEMS
from benchmarks.peers.kill_trial import NEVER

CRASHES_MAX = 8
LOAD_SECONDS_MAX = 300.0
HOPELESS_SECONDS = 300.0  # a system is cut off here already, if it has less than
HOPELESS_SHARE = 0.1  # of the rows


class Cluster:
    """The machines of a trial. `crashes` counts commands that failed and were started again."""

    def __init__(self, processes: Processes, network: Network, command_of: CommandOf) -> None:
        self.processes = processes
        self.folder = processes.folder
        self.network = network
        self.command_of = command_of
        self.crashes = 0

    def load(self) -> float:
        """Starts all machines, and returns the time at which they may begin."""
        for machine in MACHINES:
            self.start(machine)
        deadline = time.monotonic() + LOAD_SECONDS_MAX
        while len([*self.folder.glob("*.ready")]) < len(MACHINES):
            has_ended = any(self.processes.running[x].poll() is not None for x in MACHINES)
            is_late = time.monotonic() > deadline
            assert not (has_ended or is_late), f"a machine did not start; see {self.folder}"
            NEVER.wait(0.1)
        began = time.time()
        (self.folder / "go.tmp").write_text(str(began))
        (self.folder / "go.tmp").rename(self.folder / "go")
        return began

    def start(self, machine: str) -> None:
        self.network.recover(machine)
        self.processes.start(machine, *self.network.prefix(machine), *self.command_of(machine))

    def keep_up(self, up: list[str]) -> None:
        for machine in MACHINES:
            process = self.processes.running.get(machine)
            if machine not in up:
                if process:
                    self.network.fail(machine)
                    self.processes.kill(machine)
            elif process is None:
                self.start(machine)
            elif process.poll():
                self.crashes += 1
                assert self.crashes < CRASHES_MAX, f"{machine} keeps failing; see {self.folder}"
                self.start(machine)


def follow(case: Case, cluster: Cluster, began: float) -> float | None:
    """Until a machine has the final model. Or until the run is cut off, and then returns when."""
    schedule, cutoff = case.schedule(), HOPELESS_SECONDS
    while not any(cluster.folder.glob("*.result")):
        seconds = time.time() - began
        if seconds >= cutoff:
            rows = max((rows for _, rows in logged_rows(cluster.folder)), default=0)
            if cutoff == SECONDS_MAX or rows < HOPELESS_SHARE * case.rows:
                return cutoff
            cutoff = SECONDS_MAX
        cluster.keep_up(schedule.machines_up(seconds))
        NEVER.wait(0.05)
    return None


def trial(folder: Path) -> dict:
    case = Case.read(folder)
    write_text(folder)
    (folder / "models").mkdir()
    links = slow_network(count_parameters()) if case.has_slow_network else nullcontext(Loopback())
    with (
        links as network,
        processes_in(folder) as processes,
        SYSTEMS[case.system](case, processes, network) as command_of,
    ):
        cluster = Cluster(processes, network, command_of)
        began = cluster.load()
        meter = CpuMeter(processes)
        cutoff_seconds = follow(case, cluster, began)
        conditions = {"cpu": meter.shares(), "link": network.figures(), "crashes": cluster.crashes}
    return asdict(case) | conditions | outcome_of(folder, began, cutoff_seconds)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that it stops its servers
    place = Path(sys.argv[1]).absolute()
    (place / "trial.json").write_text(json.dumps(trial(place)))
