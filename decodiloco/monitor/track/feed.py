"""Reads a run's records from its server, or from its archive while the server does not answer."""

from __future__ import annotations

import asyncio
from itertools import islice

from decodiloco.connect.archive import ArchiveReader
from decodiloco.connect.run_connection import (
    RunAddress,
    check_reader,
    connect_server,
    read_run_opening,
)
from decodiloco.connect.wait_for_open import wait_until_open
from decodiloco.process.logs import get_logger
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.blobs import BlobStore
from decodiloco.store.run.opening import Opening
from streams.envelope import Envelope
from streams.errors import ServerUnreachable
from streams.events import RunOpened
from streams.nats.connection import Connection
from streams.tape import BATCH_MAX

ROLE = "track"


class RecordFeed:
    """`outage` is the server's error, for as long as it does not answer."""

    def __init__(self, address: RunAddress) -> None:
        self.outage: ServerUnreachable | None = None
        self._address = address
        self._connection: Connection | None = None
        self._store: BlobStore | None = None
        self._archive: ArchiveReader | None = None

    async def open(self, wait_seconds: float) -> tuple[Envelope, Opening]:
        """The first record and the opening. Raises ServerUnreachable if there is no archive."""
        address = self._address
        try:
            check_reader(address)
            await wait_until_open(address, ROLE, wait_seconds)
        except ServerUnreachable as error:
            if address.store is None:
                raise
            await self._open_store(address.store)
            self._use_archive(error)
        records = await self.read(0)
        if not records:
            raise ServerUnreachable(f"{self.outage}; run {address.run} has no archive either")
        opened = records[0].event
        assert isinstance(opened, RunOpened)
        store = self._store or await self._open_store(address.store_of(opened))
        return records[0], await read_run_opening(store, address, opened)

    async def read(self, after: int) -> list[Envelope]:
        """The next records; none at the end. After the archive's end the server is tried again."""
        if self._archive is None:
            try:
                return await self._read_live(after)
            except ServerUnreachable as error:
                if self._store is None:
                    raise
                self._use_archive(error)
        assert self._archive is not None
        batch = islice(self._archive.read(after), BATCH_MAX)
        records = await asyncio.to_thread(lambda: list(batch))
        if not records:
            self._archive = None
        return records

    async def close(self) -> None:
        if self._connection is not None:
            await self._connection.close()
        if self._store is not None:
            await asyncio.to_thread(self._store.close)

    async def _read_live(self, after: int) -> list[Envelope]:
        self._connection = self._connection or await connect_server(self._address, ROLE)
        records = await self._connection.tape(self._address.run).read(after)
        if self.outage is not None:
            get_logger(ROLE).info("the server answers again")
        self.outage = None
        return records

    def _use_archive(self, error: ServerUnreachable) -> None:
        if self.outage is None:
            get_logger(ROLE).warning("no server; reading the archive", error=str(error))
        assert self._store is not None
        self.outage, self._archive = error, ArchiveReader(self._store, self._address.run)

    async def _open_store(self, url: str) -> BlobStore:
        self._store = await asyncio.to_thread(open_store, url, self._address.store_endpoint)
        return self._store
