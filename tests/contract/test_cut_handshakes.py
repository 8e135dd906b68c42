"""A server that goes away at any point of a process's start, and comes back."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest

from decodiloco.connect.backends import connect_role
from decodiloco.connect.run_connection import RunAddress
from decodiloco.connect.wait_for_open import wait_until_open
from decodiloco.store.backends.open_store import open_store
from streams.errors import ServerUnreachable
from streams.nats.connection import connect
from streams.nats.link import HandshakeCut
from streams.nats.provision import create_stream, tape_settings
from tests.contract.nats_faults import NatsProxy, port_of, raises_within
from tests.contract.ports import connected
from tests.support.sample_run import SampleRun

pytestmark = pytest.mark.usefixtures("no_connect_retries")

INFO = b'INFO {"version":"2.14.0","max_payload":1048576,"headers":true}\r\n'
HANDSHAKES = {
    "before the greeting": [],
    "after its first word": [b"INFO"],
    "in the greeting": [INFO[:20]],
    "after the greeting": [INFO],
    "in the upgrade to TLS": [INFO.replace(b"{", b'{"tls_required":true,'), b"\x16"],
    "before the pong": [INFO, b"PING\r\n"],
    "in the pong": [INFO, b"PING\r\n", b"PO"],
}
"""What the server sends and what it reads up to, in turns, before it closes the socket."""
STAGES = {
    **HANDSHAKES,
    "after the pong": [INFO, b"PING\r\n", b"PONG\r\n"],
    "in the first request": [INFO, b"PING\r\n", b"PONG\r\n", b"$JS.API"],
}


class DyingServer(NatsProxy):
    """Plays `script` to the first `cuts` clients, and is the real server for all others."""

    def __init__(self, url, script, cuts, resets=False):
        super().__init__(port_of(url))
        self.script, self.cuts, self.resets = script, cuts, resets

    async def _accept(self, reader, writer):
        if not self.cuts:
            return await super()._accept(reader, writer)
        self.cuts -= 1
        with suppress(OSError, asyncio.IncompleteReadError):
            for turn, part in enumerate(self.script):
                if turn % 2:
                    await reader.readuntil(part)
                else:
                    writer.write(part)
        if self.resets:
            return writer.transport.abort()
        writer.write_eof()
        with suppress(OSError):
            await reader.read()
        return writer.close()


@pytest.fixture
@asynccontextmanager
async def open_run(nats_server, run, tmp_path):
    async with connected(nats_server.url) as connection:
        await create_stream(connection, tape_settings(run))
        tape = SampleRun(open_store(f"file://{tmp_path}"), name=run).tape
        await connection.tape(run).append(tape[:1])
    yield run


@pytest.mark.parametrize("resets", [False, True])
@pytest.mark.parametrize("stage", HANDSHAKES)
async def test_a_handshake_that_is_cut_opens_no_link(nats_server, stage, resets):
    async with DyingServer(nats_server.url, HANDSHAKES[stage], 2, resets).open() as server:
        with pytest.raises(HandshakeCut, match="no NATS server answers"):
            await connect(server.url, "test")


@pytest.mark.parametrize("stage", STAGES)
async def test_a_role_gets_its_first_answer_from_the_next_server(nats_server, open_run, stage):
    async with DyingServer(nats_server.url, STAGES[stage], 3).open() as server:
        connection = await connect_role(server.url, "syncer", 30)
        try:
            assert (await connection.tape(open_run).last(), server.cuts) == (1, 0)
        finally:
            await connection.close()


async def test_the_wait_for_the_opening_outlasts_a_cut_handshake(nats_server, open_run):
    async with DyingServer(nats_server.url, [INFO], 5).open() as server:
        await wait_until_open(RunAddress(server.url, open_run), "learner", 30)


async def test_the_wait_for_a_server_that_keeps_cutting_has_a_limit(nats_server):
    async with DyingServer(nats_server.url, [], 1000).open() as server:
        with raises_within(20, ServerUnreachable, "no NATS server answers"):
            await connect_role(server.url, "syncer", 0.1)


async def test_an_address_without_a_server_is_not_waited_for(closed_address):
    with raises_within(20, ServerUnreachable, "correct the address"):
        await connect_role(f"nats://{closed_address}", "syncer", 600)
