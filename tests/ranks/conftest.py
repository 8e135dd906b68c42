"""A run on a real NATS server and a folder, with a syncer process."""

import asyncio
from contextlib import aclosing
from itertools import count

import pytest

import decodiloco
import replay
from decodiloco.launch.folder import write_config
from streams.nats.connection import connect
from streams.nats.server import NatsServer
from tests.ranks.models import Uneven
from tests.support.forked import ForkedProcess

_NUMBERS = count()


class LiveRun:
    def __init__(self, folder, url, **here):
        self.folder, self.path, self.syncers = folder, str(folder / "run.toml"), []
        self._here = {"nats": url, "store": f"file://{folder}/store", **here}

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for syncer in self.syncers:
            syncer.kill()
            syncer.wait()

    def configure(self, **settings):
        run = {
            "name": f"ranks{next(_NUMBERS)}",
            "fragments": 3,
            "inner_steps": 12,
            "window": {"step_seconds": 0.01, "upload_seconds": 0.02},
            "outer": {"momentum": 0.5},
            "merge": {"staleness_versions_max": 8},
            "gates": {"strikes": 0},
            "times": {"heartbeat_seconds": 0.2, "takeover_seconds": 1.5},
        }
        self.config = write_config(self.folder, {"run": run | settings, "here": self._here})
        return self.config

    def start(self, **settings):
        decodiloco.open_run(self.configure(**settings), Uneven())
        self.start_syncer()
        return self.config

    def start_syncer(self):
        arguments = ("syncer", "--config", self.path, "--id", f"s{len(self.syncers)}")
        self.syncers.append(ForkedProcess("decodiloco.cli", *arguments, stdout=self.folder / "log"))

    def events_of(self, kind, **fields):
        tape = replay.open_tape(self.path)
        events = [record.event for record in tape if isinstance(record.event, kind)]
        return [event for event in events if has_fields(event, fields)]

    def wait_for_more(self, kind, number=1, **fields):
        async def follow(missing):
            connection = await connect(self._here["nats"], "test")
            tape = connection.tape(self.config.run.name)
            try:
                async with asyncio.timeout(120), aclosing(tape.follow(await tape.last())) as new:
                    while missing:
                        event = (await anext(new)).event
                        missing -= isinstance(event, kind) and has_fields(event, fields)
            finally:
                await connection.close()

        asyncio.run(follow(number))


def has_fields(event, fields):
    return all(getattr(event, key) == fields[key] for key in fields)


@pytest.fixture(scope="package")
def server(tmp_path_factory):
    server = NatsServer.start(tmp_path_factory.mktemp("nats"))
    yield server
    server.stop()


@pytest.fixture
def run(tmp_path, server):
    with LiveRun(tmp_path, server.url) as run:
        yield run
