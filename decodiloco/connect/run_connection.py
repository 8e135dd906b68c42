"""Connects a command to a run given as a run folder, a run.toml or `nats://host:port/run`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING

from decodiloco.config import TimesConfig, load_config
from decodiloco.connect.backends import opened_store
from decodiloco.errors import BlobMissing, StoreDenied, StoreUnreachable
from decodiloco.process.script_command import command_suffix
from decodiloco.store.backends.open_store import recorded_store
from decodiloco.store.blobs import BlobStore
from decodiloco.store.run.opening import Opening
from decodiloco.store.run.stored_opening import read_opening
from streams.address import parse_run_address, redacted_address, strip_credentials
from streams.envelope import Envelope
from streams.errors import ServerUnreachable, UsageError
from streams.events import RunOpened
from streams.heartbeats import Heartbeats
from streams.inbox import Inbox
from streams.tape import BATCH_MAX, Tape, read_existing

if TYPE_CHECKING:
    from streams.nats.connection import Connection


@dataclass(frozen=True, slots=True)
class RunAddress:
    """The server and name of a run, and its store if the address came from a run.toml.

    `nats` may name key and CA files in its query: `nats://host:port/run?key=FILE&ca=FILE`.
    `recorded_folder` is the run folder, if it has a tape file that can be read without the server.
    `nats_folder` has the data of the server that `demo` or `up` started.
    """

    nats: str = field(repr=False)
    run: str
    store: str | None = None
    store_endpoint: str | None = None
    region: str | None = None
    recorded_folder: Path | None = None
    nats_folder: Path | None = None
    times: TimesConfig | None = None

    def is_stopped(self) -> bool:
        """Whether the server is the folder's own and has exited, which deletes its ports file."""
        if self.nats_folder and not any(self.nats_folder.glob("nats-server_*.ports")):
            with suppress(OSError, ValueError):
                port = int((self.nats_folder / "port").read_text())
                return redacted_address(self.nats) == f"nats://127.0.0.1:{port}"
        return False

    def has_no_port(self) -> bool:
        """Whether the folder's own server has yet to choose one, as in a new fork or a copy."""
        return self.nats.partition("?")[0].endswith(":0")

    def store_of(self, opened: RunOpened) -> str:
        """The configured store, else the tape's. Raises UsageError if it needs an endpoint."""
        return self.store or recorded_store(opened, self.store_endpoint)


@dataclass(frozen=True, slots=True)
class RunConnection:
    """Open connections to a run. `inbox` belongs to the caller's region."""

    opening: Opening
    connection: Connection
    tape: Tape
    inbox: Inbox
    heartbeats: Heartbeats
    store: BlobStore


def resolve_run(location: str, store_endpoint: str | None = None) -> RunAddress:
    """Parses a command's RUN argument: a run folder, a run.toml or nats://host:port/run.

    Raises UsageError if it does not refer to a run. No server is contacted. `replay.tape.source`
    adds the fallbacks: tape file, then archive.
    """
    if "://" in location:
        url, run = parse_run_address(location)
        return RunAddress(url, run, store_endpoint=store_endpoint)
    path = Path(location)
    toml = path if _is_file(path) else path / "run.toml"
    if not _is_file(toml):
        raise UsageError(
            f"{strip_credentials(location)}: no run found; give a run folder, a run.toml or "
            "nats://host:port/run"
        )
    config = load_config(toml)
    here = config.here
    endpoint = store_endpoint or here.store_endpoint
    recorded = toml.parent if _is_file(toml.parent / "run.tape") else None
    nats = toml.parent / "nats"
    own_key = "access/operator.nk"
    configured_key = here.nats_key or ""
    if configured_key.endswith(f"/{own_key}") and not _is_file(Path(configured_key)):
        # `up --listen` wrote the key into the run's folder, which has since been moved or copied.
        # Use the key at its new place, or none if the copy lacks it.
        key = toml.parent / own_key
        here = here.model_copy(update={"nats_key": str(key) if _is_file(key) else None})
    return RunAddress(
        here.nats_endpoint,
        config.run.name,
        here.store,
        endpoint,
        here.region,
        recorded,
        nats if _is_file(nats / "nats-server.conf") else None,
        config.run.times,
    )


def _is_file(path: Path) -> bool:
    try:
        return path.is_file()
    except OSError:  # a name that no file can have, or another user's folder
        return False


def check_reader_key(url: str, needs_all: bool = False) -> None:
    """Raises UsageError if the address names a key whose role may read only a part of the run.

    With such a key, a healthy run would look broken. `needs_all` is for a command that also reads
    heartbeats, or all kinds of blobs.
    """
    from streams.nats.endpoint import Endpoint  # keys are read only where they are used

    key = Endpoint.from_url(url).key
    fit = ["viewer", "operator", "syncer"]
    if not needs_all:
        fit.append("evaluator")
    if key is not None and key.identity.role not in fit:
        raise UsageError(
            f"the key {key} reads only a part of the run; use a viewer's key: viewer.nk of "
            "`decodiloco keys`, or an invitation from `decodiloco invite NAME --viewer`"
        )


def check_reader(address: RunAddress, needs_all: bool = False) -> None:
    """Checks before connecting that the run can be read at this address.

    Raises ServerUnreachable if the run folder's own server is stopped or has never run, and
    UsageError for a key that may not read enough; see `check_reader_key` for `needs_all`.
    """
    if address.nats_folder and address.is_stopped():  # its port may be another server's by now
        folder = address.nats_folder.parent
        up = f"decodiloco up {quote(str(folder))}{command_suffix(folder)}"
        raise ServerUnreachable(f"no NATS server answers: the folder's own is stopped; run `{up}`")
    if address.has_no_port():
        raise ServerUnreachable("no NATS server answers: none has run in this folder; run `up`")
    check_reader_key(address.nats, needs_all)


async def connect_server(address: RunAddress, name: str) -> Connection:
    """Connect to the server of a run, to read its whole tape. Raises as `check_reader` does."""
    from streams.nats.connection import connect

    try:
        check_reader(address)
        return await connect(address.nats, name)
    except ServerUnreachable as error:
        if address.recorded_folder is None:
            raise
        raise ServerUnreachable(
            f"{error}; `replay show {address.recorded_folder}` prints the recorded events"
        ) from None


async def read_first_event(connection: Connection, run: str) -> RunOpened:
    """The run's `RunOpened`. Raises StreamMissing if the run is not open."""
    first = await connection.tape(run).read(0, 1)
    if not first or not isinstance(first[0].event, RunOpened):
        raise connection.link.missing(
            f"run {run} at {connection.address} does not exist; run `decodiloco open`"
        )
    return first[0].event


@asynccontextmanager
async def connect_run(address: RunAddress, name: str) -> AsyncIterator[RunConnection]:
    """Connect to an open run. Raises ServerUnreachable or StreamMissing."""
    async with await connect_server(address, name) as connection:
        tape = connection.tape(address.run)
        opened = await read_first_event(connection, address.run)
        location = address.store_of(opened)
        async with opened_store(location, address.store_endpoint) as store:
            opening = await read_run_opening(store, address, opened)
            region = address.region or opening.run.regions[0]
            inbox = connection.inbox(address.run, region)
            heartbeats = connection.heartbeats(address.run)
            yield RunConnection(opening, connection, tape, inbox, heartbeats, store)


async def read_events(tape: Tape, last: int, after: int = 0) -> AsyncIterator[Envelope]:
    """Yield the records at positions `after + 1` to `last`. Raises ChainBroken at a gap."""
    while after < last:
        records = await read_existing(tape, after, min(BATCH_MAX, last - after))
        for envelope in records:
            yield envelope
        after = records[-1].position


async def read_run_opening(store: BlobStore, address: RunAddress, opened: RunOpened) -> Opening:
    """Reads the blob with the run's settings and layout.

    If the store's address was taken from the tape, an error also says how to name another.
    """
    try:
        return await asyncio.to_thread(read_opening, store, opened)
    except (BlobMissing, StoreDenied, StoreUnreachable) as error:
        if address.store is not None:
            raise
        raise type(error)(
            f"{error}. The tape gives the store as {address.store_of(opened)}; if this machine "
            "reaches it differently, pass the run's run.toml, or the S3 server with "
            "--store-endpoint"
        ) from None
