"""A run of `script.py` under `up`, with its store in its folder or behind a counting S3 proxy."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import psutil

from decodiloco.store.backends.local import LocalStore
from tests.contract.proxy import Proxy
from tests.support.s3_server import S3Server

SETTINGS = (
    *("name=long", "fragments=8", "inner_steps=8", "adapt.inner_steps_max=8", "divide=steps"),
    "retention.keep_merges=256",
)
WAIT_SECONDS_MAX = 3600


class LongRun:
    """The run in `place/long`. `python` is that of the checkout to measure."""

    def __init__(self, place, python):
        self.place, self.folder = place, place / "long"
        self.store = LocalStore(self.folder / "store")
        self.requests = Counter()  # to S3, and the keys that it has listed
        self._python = python
        self._settings = SETTINGS
        self._environment = {**os.environ, "XDG_CACHE_HOME": str(place / "cache")}
        self._environment.pop("PYTHONDONTWRITEBYTECODE", None)  # compiling would hide a difference
        shutil.copy(Path(__file__).with_name("script.py"), place)

    @contextmanager
    def started(self, *arguments):
        """A command of `decodiloco`, which gets Ctrl-C at the end of the block."""
        with (self.place / f"{arguments[0]}.log").open("a") as log:
            process = psutil.Popen(
                [self._python, "-m", "decodiloco", *arguments],
                cwd=self.place,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        try:
            yield process
        finally:
            if process.poll() is None:
                process.send_signal(signal.SIGINT)
            process.wait()

    def up(self):
        options = ("--dir", "long", "--learners", "2", "--page-port", "0")
        settings = (f"--set={each}" for each in self._settings)
        return self.started("up", *options, *settings, "--", self._python, "script.py")

    def call(self, *arguments):
        """Runs a command to its end, and returns its CPU seconds."""
        before = os.times()
        with self.started(*arguments) as process:
            assert process.wait() == 0, (self.place / f"{arguments[0]}.log").read_text()
        after = os.times()
        return sum(after[2:4]) - sum(before[2:4])

    def processes(self):
        entries = json.loads((self.folder / "processes.json").read_text())
        return {name: psutil.Process(pid) for name, pid, _ in entries}

    def merges(self):
        return len(self.store.keys("long/report/"))

    @contextmanager
    def on_s3(self, delay_seconds=0.0):
        """Moves the store to a new S3 server, whose proxy delays each request."""

        def on_request(line):
            self.requests["listings" if b"list-type" in line else "other requests"] += 1
            time.sleep(delay_seconds)

        def on_reply(_, chunk):
            self.requests["listed keys"] += chunk.count(b"<Key>")
            return chunk

        with S3Server.start(self.place / "s3") as server, Proxy(server.endpoint) as proxy:
            with closing(server.store("runs", 60)) as bucket, ThreadPoolExecutor(8) as pool:
                keys = self.store.keys("long/")
                read = ([(self.store.folder / key).read_bytes()] for key in keys)
                list(pool.map(bucket.put, keys, read))
            shutil.rmtree(self.store.folder)
            here = {"store": f"{server.url}/runs", "store_endpoint": proxy.endpoint}
            config = self.folder / "run.toml"
            lines = "\n".join(f'{key} = "{value}"' for key, value in here.items())
            config.write_text(re.sub(r"(?m)^store = .*$", lines, config.read_text()))
            self._settings += tuple(f"here.{key}={value}" for key, value in here.items())
            self._settings += ("here.nats=nats://127.0.0.1:0",)
            self._environment |= server.environment() | {"AWS_EC2_METADATA_DISABLED": "true"}
            proxy.refusal, proxy.fault = on_request, on_reply
            yield


def wait_until(condition, process):
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not condition():
        assert process.poll() is None and time.monotonic() < deadline, process.args
        time.sleep(1)


def cpu_seconds(process):
    return round(sum(process.cpu_times()[:2]), 2)
