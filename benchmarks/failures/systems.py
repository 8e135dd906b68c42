"""What each system runs: its coordinator, which never fails, and the command of a machine."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.failures.case import FREE_RECOVERY, OURS, Case
from benchmarks.failures.network import Network
from benchmarks.failures.ours import CommandOf, decodiloco
from benchmarks.failures.processes import Processes
from benchmarks.failures.schedule import MACHINES
from benchmarks.turns import ROOT

VENV = ROOT / ".venv/bench"
PEERS_PYTHON = "python3.13"  # the newest for which torchft has a wheel
PACKAGES = "torch==2.16.0", "torchft==0.2.0", "numpy", "safetensors", "matplotlib"
# torchft imports a class that newer releases of OpenTelemetry lack.
PACKAGES += "opentelemetry-sdk<1.42", "opentelemetry-exporter-otlp-proto-http<1.42"

PORT = 29400  # of a peer's coordinator; the trial's namespace has no other servers
STORE = """
import sys, threading, torch.distributed
store = torch.distributed.TCPStore(sys.argv[1], int(sys.argv[2]), is_master=True)
threading.Event().wait()
"""
# The defaults wait 30 s for latecomers, 15 s for a dead machine, and 60 s for one in a rendezvous.
RENDEZVOUS = "is_host=0,last_call_timeout=2,keep_alive_interval=1,read_timeout=5"
# The defaults wait 5 s for a dead replica, and 60 s for a late one.
LIGHTHOUSE = "--min_replicas", 1, "--heartbeat_timeout_ms", 1000, "--quorum_tick_ms", 20
FAST_JOIN_MS = 10_000
SLOW_JOIN_MS = 120_000  # a quorum that left out a recovering replica would make it recover again


@contextmanager
def elastic(case: Case, processes: Processes, network: Network) -> Iterator[CommandOf]:
    processes.start("store", sys.executable, "-c", STORE, network.coordinator, PORT)
    torchrun = (
        # With the agent's store, workers of a later round would read the keys of an earlier one.
        *("env", "TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1"),
        *(sys.executable, "-m", "benchmarks.failures.elastic_agent"),
        *("--nnodes", f"4:{len(MACHINES)}", "--max-restarts", 10_000),
        *("--rdzv-backend", "c10d", "--rdzv-endpoint", f"{network.coordinator}:{PORT}"),
        *("--rdzv-id", "gpt", "--rdzv-conf", RENDEZVOUS, "--start-method", "fork", "--run-path"),
    )
    script = Path(__file__).with_name("train_ddp.py"), processes.folder
    yield lambda machine: (*torchrun, "--local-addr", network.address(machine), *script, machine)


@contextmanager
def torchft(case: Case, processes: Processes, network: Network) -> Iterator[CommandOf]:
    python, address = peers_python(), f"{network.coordinator}:{PORT}"
    lighthouse = python.with_name("torchft_lighthouse")
    join = "--join_timeout_ms", SLOW_JOIN_MS if case.has_slow_network else FAST_JOIN_MS
    processes.start("lighthouse", lighthouse, "--bind", address, *LIGHTHOUSE, *join)
    module = "train_torchft" if case.system == "torchft" else "train_diloco"
    script = python, "-m", f"{__package__}.{module}", processes.folder
    yield lambda machine: ("env", f"TORCHFT_LIGHTHOUSE=http://{address}", *script, machine)


def peers_python() -> Path:
    """That of a venv with torchft and matplotlib, which is made at the first call."""
    if not (VENV / "bin/python").exists():
        if not (python := shutil.which(PEERS_PYTHON)):
            sys.exit(
                f"torchft needs {PEERS_PYTHON} on PATH. For example, run `micromamba create -p DIR "
                "-c conda-forge python=3.13`, and add DIR/bin to the end of PATH"
            )
        subprocess.run([python, "-m", "venv", "--clear", VENV], check=True)
    installed, wanted = VENV / "packages.txt", "\n".join(PACKAGES)
    if not installed.exists() or installed.read_text() != wanted:
        subprocess.run([VENV / "bin/python", "-m", "pip", "install", "-q", *PACKAGES], check=True)
        installed.write_text(wanted)
    return VENV / "bin/python"


SYSTEMS = {
    OURS: decodiloco,
    "ddp": elastic,
    "powersgd": elastic,
    "torchft": torchft,
    "diloco": torchft,
    FREE_RECOVERY: torchft,
}
