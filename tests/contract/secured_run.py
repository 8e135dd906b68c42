"""NATS servers that require authentication, with accounts and keys from `decodiloco keys`."""

from __future__ import annotations

import re
import shutil
import subprocess
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from pathlib import Path

from decodiloco.config import Config, parse_config
from decodiloco.operate.keys import ACCOUNTS_FILE, KeyRequest, apply_keys, make_keys
from streams.address import add_key_files
from streams.errors import PermissionDenied
from streams.nats.connection import Connection
from streams.nats.provision import provision
from streams.nats.server import NatsServer
from tests.contract.nats_faults import raises_within
from tests.contract.ports import connected
from tests.support.nats_cluster import NatsCluster
from tests.tidy.repository import text_of

LEARNERS = ("a", "b")
MODEL = {"layers": 1, "width": 8, "heads": 1, "context": 16}
DENIAL_SECONDS_MAX = 1.0
ACCOUNTS_CONFIG = f'accounts {{ include "./{ACCOUNTS_FILE}" }}\n'


@dataclass(frozen=True)
class SecuredRun:
    """A run, the folder of its keys, and a server that accepts only those keys."""

    config: Config
    server: NatsServer | NatsCluster
    keys: Path

    @property
    def run(self) -> str:
        return self.config.run.name

    def key(self, name: str) -> str:
        return str(self.keys / f"{name}.nk")

    def url(self, name: str) -> str:
        return add_key_files(self.server.url, self.key(name), self.config.here.nats_ca)

    def config_of(self, name: str, **here: object) -> Config:
        """The run's config for a process that uses the key `name`."""
        settings = {"nats": self.server.url, "nats_key": self.key(name), **here}
        return self.config.model_copy(update={"here": self.config.here.model_copy(update=settings)})

    @asynccontextmanager
    async def connect(self, *names: str) -> AsyncIterator[Sequence[Connection]]:
        """Opens one connection for each key name."""
        async with AsyncExitStack() as stack:
            yield [await stack.enter_async_context(connected(self.url(n), n)) for n in names]

    async def open(self) -> None:
        """Creates the run's streams and its learners' consumers."""
        async with self.connect("operator") as (operator,):
            run = self.config.run
            await provision(operator, run.name, run.regions, run.tape_replicas)
        await apply_keys(self.config_of("operator"), self.keys)


@contextmanager
def secured_run(
    folder: Path,
    tables: dict[str, object] | None = None,
    extra_config: str = "",
    mergers: Sequence[str] = (),
) -> Iterator[SecuredRun]:
    """Starts one server in `folder`. `tables` is the [run] section of the config."""
    config, keys = _prepare(folder, tables or {"name": "auth"}, mergers)
    server = NatsServer.start(folder / "nats", extra_config=ACCOUNTS_CONFIG + extra_config)
    try:
        yield SecuredRun(config, server, keys)
    finally:
        server.stop()


@contextmanager
def secured_cluster(folder: Path) -> Iterator[SecuredRun]:
    """Starts three servers, for a tape with three replicas."""
    config, keys = _prepare(folder, {"name": "auth", "tape_replicas": 3})
    with NatsCluster(folder / "nats", ACCOUNTS_CONFIG) as nats_cluster:
        yield SecuredRun(config, nats_cluster, keys)


def _prepare(
    folder: Path, tables: dict[str, object], mergers: Sequence[str] = ()
) -> tuple[Config, Path]:
    """Creates config and keys, and copies the accounts file to the servers' folder."""
    config = parse_config({"run": tables, "here": {"store": f"file://{folder}/blobs"}})
    keys = folder / "keys"
    wanted = [KeyRequest("learner", id_) for id_ in LEARNERS]
    make_keys(config, keys, [*wanted, *(KeyRequest("merger", id_) for id_ in mergers)])
    (folder / "nats").mkdir()
    shutil.copy(keys / ACCOUNTS_FILE, folder / "nats")
    return config, keys


def denied(match: str):
    """Expects PermissionDenied at once, not after a time-out."""
    return raises_within(DENIAL_SECONDS_MAX, PermissionDenied, match)


def make_certificates(folder: Path) -> None:
    """Creates a CA and a server certificate with the commands of the how-to."""
    page = text_of("docs/how-to/secure-a-run.md")
    (script,) = [block for block in re.findall(r"(?s)```sh\n(.*?)```", page) if "openssl" in block]
    folder.mkdir(exist_ok=True)
    subprocess.run(["bash", "-euc", script], cwd=folder, check=True, capture_output=True)
