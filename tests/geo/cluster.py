"""The run of the geo test: hub, store and syncer on this machine, two regions in namespaces."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from decodiloco.config import Config
from decodiloco.launch.demo import demo_tables
from decodiloco.launch.folder import write_config
from tests.geo.net import ROUND_TRIP_MS, RegionNetwork
from tests.geo.servers import GEO, GeoServer, free_ports, stop_process
from tests.geo.store_cache import StoreCache
from tests.support import pace
from tests.support.s3_server import S3Server

REGIONS = ("east", "west")
STOP_SECONDS_MAX = 40.0
LOST_SECONDS = 150.0
LEARNERS = {"east": ("e1", "e2"), "west": ("w1", "w2")}


class GeoCluster:
    """All processes and links. A context manager that stops them in reverse order."""

    def __init__(
        self, folder: Path, is_large: bool = False, codec: str | None = None, is_short: bool = False
    ) -> None:
        self.folder = folder
        self._step_seconds = 0.2 if is_short else 0.0  # a long run measures its steps' own time
        self._settings: dict[str, Any] = {"codecs": {"delta": codec}} if codec else {}
        if is_large:  # 4.2 M parameters, with steps that two cores can make for four learners
            self._settings["model"] = {"width": 292, "context": 16}
            self._settings["training"] = {"batch_sequences": 1}
        self.networks = {name: RegionNetwork(name, n) for n, name in enumerate(REGIONS, start=1)}
        self.servers: dict[str, GeoServer] = {}
        self.caches: dict[str, StoreCache] = {}
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self._stack = ExitStack()

    def __enter__(self) -> GeoCluster:
        try:
            self._begin()
        except BaseException:
            self._stack.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def _begin(self) -> None:
        self.s3 = self._stack.enter_context(S3Server.start(self.folder / "weed"))
        listen, leaves = (f"127.0.0.1:{port}" for port in free_ports(2))
        variables = {"LISTEN": listen, "LEAF_LISTEN": leaves}
        self.hub = GeoServer(self.folder / "hub", GEO / "hub.conf", variables)
        self._stack.callback(self.hub.stop)
        store = self.s3.endpoint.removeprefix("http://")
        for name in REGIONS:
            self._region(name, leaves, store)
        storage = {"store": f"{self.s3.url}/runs", "store_endpoint": self.s3.endpoint}
        self.config = self._config("hub", {**storage, "nats": self.hub.url, "region": "hub"})
        for name in REGIONS:
            here = {"store_endpoint": self.caches[name].endpoint, "nats": "nats://127.0.0.1:4222"}
            self._config(name, {**storage, **here, "region": name})
        self.run("open", "--config", self.toml("hub"))
        self.spawn("s1", "syncer", "--config", self.toml("hub"), "--id", "s1")
        for name, learners in LEARNERS.items():
            for learner in learners:
                args = ("learner", "--config", self.toml(name), "--id", learner)
                self.spawn(learner, *args, within=self.networks[name].within)

    def _region(self, name: str, leaves: str, store: str) -> None:
        network = self._stack.enter_context(self.networks[name])
        pairs = (f"{network.hub}:7422", leaves, f"{network.hub}:8333", store)
        self._proxy(f"{name}-near", 0, pairs, ())
        far = ("127.0.0.1:7422", f"{network.hub}:7422", "127.0.0.1:8333", f"{network.hub}:8333")
        self._proxy(name, ROUND_TRIP_MS / 2, far, network.within)
        network.shape(True)
        variables = {"LISTEN": "0.0.0.0:4222", "REGION": name, "HUB_LEAF": "nats://127.0.0.1:7422"}
        server = GeoServer(self.folder / name, GEO / "region.conf", variables, network.within)
        self._stack.callback(server.stop)
        server.wait_for_log("JetStream using domains")
        self.servers[name] = server
        cache_folder = self.folder / f"cache-{name}"
        cache = StoreCache(cache_folder, "127.0.0.1:8334", "127.0.0.1:8333", network.within)
        self.caches[name] = self._stack.enter_context(cache)

    def _proxy(self, name: str, ms: float, pairs: Sequence[str], within: Sequence[str]) -> None:
        args = (sys.executable, "-m", "tests.geo.delay", str(ms), *pairs)
        self._start(f"line-{name}", (*within, *args))

    def _config(self, name: str, here: dict[str, str]) -> Config:
        tables = demo_tables("geo", 4, 1, None, here)
        run = tables["run"] | {"regions": ["hub", *REGIONS], "inner_steps": 24, "quorum": 1}
        run |= self._settings
        run["times"] = {"lost_seconds": LOST_SECONDS, "takeover_seconds": 4.0}
        del run["end"]
        folder = self.folder / f"at-{name}"
        folder.mkdir()
        return write_config(folder, {"run": run, "here": here})

    def toml(self, region: str) -> str:
        return str(self.folder / f"at-{region}" / "run.toml")

    def region_url(self, name: str) -> str:
        return f"nats://{self.networks[name].watched}:4222"

    def shape(self, name: str, is_shaped: bool) -> None:
        """Turn the latency and rate limit of a region's link on or off."""
        self.networks[name].shape(is_shaped)
        number = signal.SIGUSR1 if is_shaped else signal.SIGUSR2
        self.processes[f"line-{name}"].send_signal(number)

    def run(self, *args: str, module: str = "decodiloco.cli") -> str:
        """Runs a command and returns its stdout. Each of its waits has a limit of its own."""
        command = [sys.executable, "-m", module, *args]
        done = subprocess.run(command, env=self._environment(), capture_output=True, text=True)
        assert done.returncode == 0, f"{args}: {done.stdout} {done.stderr}"
        return done.stdout

    def verified(self) -> dict[str, Any]:
        """Record the tape as `geo.tape` and return the report of `replay verify`."""
        tape = str(self.folder / "geo.tape")
        self.run("record", f"{self.hub.url}/geo", "-o", tape, module="replay.cli")
        where = ("--store", f"{self.s3.url}/runs", "--store-endpoint", self.s3.endpoint)
        args = ("verify", tape, *where, "--invariants", "--json")
        return json.loads(self.run(*args, module="replay.cli").splitlines()[-1])

    def spawn(self, name: str, *args: str, within: Sequence[str] = ()) -> None:
        paced = (pace.__name__,) if args[0] == "learner" else ()
        self._start(name, (*within, sys.executable, "-m", *paced, "decodiloco.cli", *args))

    def _start(self, name: str, command: Sequence[str]) -> None:
        with (self.folder / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(command, env=self._environment(), stdout=log, stderr=log)
        self.processes[name] = process
        self._stack.callback(stop_process, process, STOP_SECONDS_MAX)

    def _environment(self) -> dict[str, str]:
        own = {"OMP_NUM_THREADS": "1", pace.VARIABLE: str(self._step_seconds)}
        return {**os.environ, **self.s3.environment(), **own}

    def log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text(encoding="utf-8")
