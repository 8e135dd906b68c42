"""What each system runs: its coordinator, which never fails, and the command of a machine."""

import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

from benchmarks.failures.schedule import MACHINES
from benchmarks.peers.kill_trial import environment
from benchmarks.turns import ROOT
from decodiloco.config.loading import apply_override
from decodiloco.launch.folder import write_config
from streams.nats.server import NatsServer
from tests.support.hosted_run import free_port

VENV = Path(".venv/bench")
# torchft imports a class that newer releases of OpenTelemetry lack.
PACKAGES = ("torch==2.13.0", "torchft-nightly==2026.10.26", "opentelemetry-sdk<1.42", "numpy")
PACKAGES += ("safetensors", "matplotlib")
SCRIPT = str(Path(__file__).with_name("train.py"))
OURS = sys.executable, "-m", "decodiloco"
STORE = """
import sys, threading, torch.distributed
store = torch.distributed.TCPStore("127.0.0.1", int(sys.argv[1]), is_master=True)
threading.Event().wait()
"""
# The defaults wait 30 s for latecomers, 15 s for a dead machine, and 60 s for one in a rendezvous.
RENDEZVOUS = "is_host=0,last_call_timeout=2,keep_alive_interval=1,read_timeout=5"


@contextmanager
def decodiloco(folder, start, *settings):
    """`settings` are as for `--set`. Afterwards, the folder has the run's tape."""
    server = NatsServer.start(folder / "nats")
    try:
        here = {"nats": server.url, "store": f"file://{folder}/store", "disk": f"{folder}/disk"}
        tables = {"run": {"name": "gpt", "learners_min": len(MACHINES)}, "here": here}
        for setting in settings:
            apply_override(tables, setting)
        write_config(folder, tables)
        config = folder / "run.toml"
        script = sys.executable, SCRIPT, "decodiloco", folder
        assert start("open", *OURS, "open", config, "--", *script, "open").wait() == 0
        start("syncer", *OURS, "syncer", config, "--id", "syncer-1")
        run = f"DECODILOCO_RUN={config}"
        yield lambda machine: ("env", run, f"DECODILOCO_LEARNER={machine}", *script, machine)
        record = sys.executable, "-m", "replay.cli", "record", config, "-o", folder / "run.tape"
        subprocess.run(record, check=True, capture_output=True)
    finally:
        server.stop()


@contextmanager
def ddp(folder, start):
    port = free_port()
    start("store", sys.executable, "-c", STORE, port)
    torchrun = (
        # With the agent's store, workers of a later round would read the keys of an earlier one.
        *("env", "TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1"),
        *(sys.executable, "-m", "benchmarks.failures.elastic_agent"),
        *("--nnodes", f"4:{len(MACHINES)}", "--max-restarts", 10_000, "--local-addr", "127.0.0.1"),
        *("--rdzv-backend", "c10d", "--rdzv-endpoint", f"127.0.0.1:{port}", "--rdzv-id", "gpt"),
        *("--rdzv-conf", RENDEZVOUS, "--start-method", "fork", "--run-path"),
    )
    yield lambda machine: (*torchrun, SCRIPT, "ddp", folder, machine)


@contextmanager
def torchft(folder, start):
    python, address = peers_python(), f"127.0.0.1:{free_port()}"
    # The defaults wait 5 s for a dead replica, and 60 s for a late one.
    times = "--heartbeat_timeout_ms", 1000, "--join_timeout_ms", 10_000, "--quorum_tick_ms", 20
    lighthouse = python.with_name("torchft_lighthouse")
    start("lighthouse", lighthouse, "--bind", address, "--min_replicas", 1, *times)
    command = "env", f"TORCHFT_LIGHTHOUSE=http://{address}", python, SCRIPT, "torchft", folder
    yield lambda machine: (*command, machine)


def peers_python():
    return environment(ROOT / VENV, *PACKAGES)


SYSTEMS = {each.__name__: each for each in (decodiloco, ddp, torchft)}
