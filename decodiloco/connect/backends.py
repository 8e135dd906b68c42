"""Opens a run's tape, inboxes, heartbeats and blob store from a config."""

from __future__ import annotations

import asyncio
import os
import tempfile
from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from decodiloco.config import Config
from decodiloco.connect.retries import retry_unreachable
from decodiloco.errors import ConfigInvalid
from decodiloco.process.host import REAL_HOST, Host
from decodiloco.process.signals import first_error
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.blobs import BlobStore
from streams.calls import Calls
from streams.errors import PermissionDenied
from streams.heartbeats import Heartbeats
from streams.inbox import Inbox
from streams.tape import Tape

if TYPE_CHECKING:
    from streams.nats.connection import Connection


@dataclass(frozen=True, slots=True)
class Backends(AbstractAsyncContextManager["Backends"]):
    """The open backends of a run, real or in memory.

    Without `calls`, no merger is used. `disk` replaces a learner's folder below `here.disk`.
    Without a `cache_folder`, each process folds the tape from its start.
    """

    tape: Tape
    inboxes: Mapping[str, Inbox]
    heartbeats: Heartbeats
    store: BlobStore
    calls: Calls | None = None
    connections: tuple[Connection, ...] = ()  # the one that tape, inboxes and heartbeats share
    host: Host = REAL_HOST
    disk: BlobStore | None = None
    cache_folder: Path | None = None

    async def close(self) -> None:
        """Closes the connections and the store; stored data is not affected."""
        for connection in self.connections:
            await connection.close()
        await asyncio.to_thread(self.store.close)

    async def __aexit__(self, *_: object) -> None:
        await self.close()


def disk_folder(config: Config) -> Path:
    """The folder of `here.disk`."""
    return cache_folder(config.here.disk)


def run_folder_name(run: str, opened_digest: bytes) -> str:
    """A run's folder in `here.disk`. Its first record's digest tells runs of one name apart."""
    return f"{run}-{opened_digest.hex()[:16]}"


def cache_folder(disk: str | None) -> Path:
    """The folder for local files: `disk` if given, else decodiloco/ in the user's cache folder.

    For a user without a home, it is in the temporary folder.
    """
    if disk:
        return Path(os.path.expanduser(disk)).absolute()  # noqa: PTH111  # never raises
    caches = (os.environ.get("XDG_CACHE_HOME", ""), os.path.expanduser("~/.cache"))  # noqa: PTH111
    for cache in caches:
        if Path(cache).is_absolute():
            return Path(cache, "decodiloco")
    return Path(tempfile.gettempdir(), "decodiloco")


def check_backends(config: Config) -> None:
    """Raises UsageError for a bad key, or an address that processes cannot share."""
    from streams.nats.endpoint import Endpoint  # keys are read only where they are used

    Endpoint.from_url(config.here.nats_endpoint)
    if config.here.store.startswith("memory://"):
        raise ConfigInvalid(
            f"here.store {config.here.store}: each process would have a memory of its own; "
            "use file:///folder or s3://bucket/prefix"
        )
    open_store(config.here.store, config.here.store_endpoint).close()


def check_key(config: Config, role: str, id_: str) -> None:
    """Raises PermissionDenied unless the NATS key is this process's or the operator's.

    The server would refuse it too, but only at the first forbidden operation.
    """
    from streams.nats.endpoint import Endpoint  # keys are read only where they are used

    key = Endpoint.from_url(config.here.nats_endpoint).key
    if key is None:
        return
    owner = key.identity
    expected = (config.run.name, role, id_)
    if (owner.run, owner.role, owner.id) == expected:
        return
    if (owner.run, owner.role) == (config.run.name, "operator"):
        return
    raise PermissionDenied(
        f"{role} {id_} of run {config.run.name} may not use the key {key}: name its own with "
        "here.nats_key"
    )


@asynccontextmanager
async def opened_store(url: str, endpoint: str | None) -> AsyncIterator[BlobStore]:
    """Opens and closes a store in a thread, since both may block."""
    store = await asyncio.to_thread(open_store, url, endpoint)
    try:
        yield store
    finally:
        await asyncio.to_thread(store.close)


async def connect_role(url: str, name: str, seconds_max: float) -> Connection:
    """Connects to NATS, and retries for `seconds_max` if the server goes away in the handshake.

    An address at which nothing listens fails at once.
    """
    from streams.nats.connection import connect  # the NATS client loads only where it is used
    from streams.nats.link import HandshakeCut

    try:
        return await connect(url, name)
    except HandshakeCut:
        if seconds_max <= 0:
            raise
    return await retry_unreachable(lambda: connect(url, name), REAL_HOST.logger(name), seconds_max)


async def open_backends(config: Config, name: str) -> Backends:
    """Connects to the run's server and store under a name that shows in their logs.

    Raises ServerUnreachable or StoreUnreachable, naming the address and what to do.
    """
    seconds_max = config.run.times.orphan_seconds_max
    store = await asyncio.to_thread(open_store, config.here.store, config.here.store_endpoint)
    connection = await connect_role(config.here.nats_endpoint, name, seconds_max)
    run = config.run.name
    return Backends(
        tape=connection.tape(run),
        inboxes={region: connection.inbox(run, region) for region in config.run.regions},
        heartbeats=connection.heartbeats(run),
        store=store,
        calls=connection.calls(run),
        connections=(connection,),
        cache_folder=disk_folder(config),
    )


@asynccontextmanager
async def role_backends(
    config: Config, name: str, given: Backends | None = None
) -> AsyncIterator[Backends]:
    """Yields the connections to NATS and the store for the whole work of a process.

    Unless they are `given`, they are opened here and closed at the end. An exception group from the
    block is reduced to its first error.
    """
    async with nullcontext(given) if given else await open_backends(config, name) as backends:
        try:
            yield backends
        except ExceptionGroup as group:  # a task group wraps the error of its failed task
            raise first_error(group) from None
