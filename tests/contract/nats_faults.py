"""Tools for NATS fault tests: a TCP proxy that injects faults, and a continuous tape writer."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress

import pytest

from streams.codec import make_envelope
from streams.envelope import Envelope, genesis_digest
from streams.tape import Appended, Tape, append_confirmed
from tests.support.builders import opened, round_opened


class NatsProxy:
    """A TCP proxy that can drop connections, refuse new ones, or discard the server's replies."""

    def __init__(self, target_port: int) -> None:
        self._target_port = target_port
        self._writers: list[asyncio.StreamWriter] = []
        self._tasks: list[asyncio.Task[None]] = []
        self.drops_replies = False  # discard all bytes from the server
        self.down = False  # abort new connections
        self.url = ""

    @asynccontextmanager
    async def open(self) -> AsyncIterator[NatsProxy]:
        server = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        self.url = f"nats://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        try:
            yield self
        finally:
            server.close()
            self.cut()
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

    def cut(self) -> None:
        """Aborts all open connections."""
        writers, self._writers = self._writers, []
        for writer in writers:
            writer.transport.abort()

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self.down:
            writer.transport.abort()
            return
        try:
            upstream_reader, upstream_writer = await asyncio.open_connection(
                "127.0.0.1", self._target_port
            )
        except OSError:
            writer.transport.abort()
            return
        self._writers += [writer, upstream_writer]
        self._tasks.append(asyncio.create_task(self._pump(reader, upstream_writer, False)))
        self._tasks.append(asyncio.create_task(self._pump(upstream_reader, writer, True)))

    async def _pump(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, from_server: bool
    ) -> None:
        with suppress(OSError):
            while chunk := await reader.read(65536):
                if not (from_server and self.drops_replies):
                    writer.write(chunk)
        writer.transport.abort()


class RoundWriter:
    """Appends batches of `size` events until it is cancelled; keeps the acknowledged records."""

    def __init__(self, run: str, tape: Tape, size: int) -> None:
        self.run = run
        self.tape = tape
        self.size = size
        self.acknowledged: list[Envelope] = []

    async def write(self) -> None:
        previous = genesis_digest(self.run)
        rounds = itertools.count()
        while True:
            batch: list[Envelope] = []
            for _ in range(self.size):
                position = len(self.acknowledged) + len(batch) + 1
                event = opened(self.run) if position == 1 else round_opened(round=next(rounds))
                batch.append(make_envelope(position, previous, 0, "writer", None, 0.0, event))
                previous = batch[-1].digest
            assert await append_confirmed(self.tape, batch) == Appended(batch[-1].position)
            self.acknowledged += batch


def port_of(url: str) -> int:
    return int(url.rpartition(":")[2])


@contextmanager
def raises_within(
    limit_seconds: float, error: type[Exception], match: str
) -> Iterator[pytest.ExceptionInfo[Exception]]:
    """Expects an error sooner than a time-out would raise it."""
    start = asyncio.get_running_loop().time()
    with pytest.raises(error, match=match) as caught:
        yield caught
    assert asyncio.get_running_loop().time() - start < limit_seconds
