"""decodiloco's servers for a trial. On the slow network, learners are guests of its gateway."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.failures.case import Case
from benchmarks.failures.network import Network
from benchmarks.failures.processes import Processes
from benchmarks.failures.schedule import MACHINES
from benchmarks.peers.kill_trial import NEVER
from decodiloco.config.loading import apply_override, read_tables
from decodiloco.gateway.access import AccessFolder
from decodiloco.gateway.address import DEFAULT_PORT
from decodiloco.launch import invitations
from decodiloco.launch.config import folder_store
from decodiloco.launch.embedded_server import is_reachable, start_server
from decodiloco.launch.folder import write_config

RUN = "gpt"
PROGRAM = sys.executable, "-m", "decodiloco"
SCRIPT = sys.executable, "-m", "benchmarks.failures.train_ours"
GATEWAY_SECONDS_MAX = 60.0

CommandOf = Callable[[str], tuple]  # from a machine to the words that it runs


@contextmanager
def decodiloco(case: Case, processes: Processes, network: Network) -> Iterator[CommandOf]:
    """Afterwards, the trial's folder has the run's tape."""
    folder, access = processes.folder, AccessFolder(processes.folder)
    config = folder / "run.toml"
    if case.has_slow_network:
        access.create(RUN, ("home",), f"{network.store}:{DEFAULT_PORT}")
    server = start_server(folder, None)
    try:
        write_config(folder, tables_of(case, folder, server.url))
        opening = processes.start("open", *PROGRAM, "open", config, "--", *SCRIPT, folder, "open")
        assert opening.wait() == 0, f"see {folder}/open.log"
        processes.start("syncer", *PROGRAM, "syncer", config, "--id", "syncer-1")
        configs = dict.fromkeys(MACHINES, config)
        if case.has_slow_network:
            start_gateway(processes, access.address)
            configs = {each: guest_config(folder, each, network) for each in MACHINES}
        yield lambda machine: (
            *("env", f"DECODILOCO_RUN={configs[machine]}", f"DECODILOCO_LEARNER={id_of(machine)}"),
            *(*SCRIPT, folder, machine),
        )
        record = sys.executable, "-m", "replay.cli", "record", config, "-o", folder / "run.tape"
        subprocess.run(record, check=True, capture_output=True)
    finally:
        server.stop()


def tables_of(case: Case, folder: Path, nats: str) -> dict:
    run = {"name": RUN, "learners_expected": len(MACHINES)}  # as `up --learners` sets it
    here = {"nats": nats, "store": folder_store(folder), "disk": str(folder / "disk")}
    if case.has_slow_network:
        here["nats_key"] = str(AccessFolder(folder).operator_key)
    tables = {"run": run, "here": here}
    for override in case.overrides:
        apply_override(tables, override)
    return tables


def id_of(machine: str) -> str:
    """A guest cannot have a single letter for its name."""
    return f"machine-{machine}"


def start_gateway(processes: Processes, address: str) -> None:
    """It listens on both addresses of the hub's namespace."""
    processes.start(
        "gateway", sys.executable, "-m", "decodiloco.gateway", processes.folder, address
    )
    deadline = time.monotonic() + GATEWAY_SECONDS_MAX
    while not is_reachable(f"wss://{address}"):
        assert time.monotonic() < deadline, f"see {processes.folder}/gateway.log"
        NEVER.wait(0.1)


def guest_config(folder: Path, machine: str, network: Network) -> Path:
    """An invitation, but with NATS at the coordinator's address and a disk of the machine's own."""
    home = folder / "homes" / machine
    home.mkdir(parents=True)
    invitation = home / "machine.invite"
    list(invitations.invite(folder, id_of(machine), False, invitation, None))
    tables = read_tables(invitation)
    tables["here"]["nats"] = f"wss://{network.coordinator}:{DEFAULT_PORT}"
    tables["here"]["disk"] = str(home / "disk")
    write_config(home, tables)
    return home / "run.toml"
