"""Opening and closing a connection when a server hangs or is down."""

from __future__ import annotations

import asyncio
import time

import pytest

from streams.errors import ServerUnreachable
from streams.nats.connection import connect
from streams.nats.reconnecting_link import FIRST_CONNECT_SECONDS
from streams.times import CONNECT_SECONDS


async def _never_reply(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    await reader.read()
    writer.close()


@pytest.mark.long
async def test_connect_skips_a_server_that_hangs(nats_server):
    silent = await asyncio.start_server(_never_reply, "127.0.0.1", 0)
    async with silent:
        port = silent.sockets[0].getsockname()[1]
        url = f"nats://127.0.0.1:{port},{nats_server.url}"
        for _ in range(3):  # the first server is chosen at random
            connection = await connect(url, "test")
            assert connection.link.live_link_now() is not None
            await connection.close()


@pytest.mark.long
async def test_connect_to_a_hanging_server_times_out_after_a_second_attempt():
    attempts = []

    async def count_and_never_reply(reader, writer):
        attempts.append(writer)
        await _never_reply(reader, writer)

    silent = await asyncio.start_server(count_and_never_reply, "127.0.0.1", 0)
    async with silent:
        port = silent.sockets[0].getsockname()[1]
        started = time.monotonic()
        with pytest.raises(ServerUnreachable, match=f"127.0.0.1:{port} .*no answer within"):
            await connect(f"nats://127.0.0.1:{port}", "test")
        assert time.monotonic() - started < FIRST_CONNECT_SECONDS + 2 * CONNECT_SECONDS
    assert len(attempts) == 2


async def test_close_does_not_wait_for_a_server_that_is_down(own_server):
    """The NATS client swallows a cancellation while it connects, so close at many moments."""

    async def close(client, after_seconds):
        await asyncio.sleep(after_seconds)
        async with asyncio.timeout(5):
            await client.close()

    clients = [await connect(own_server.url, f"c{number}") for number in range(40)]
    await asyncio.to_thread(own_server.kill)
    await asyncio.gather(*(close(client, 0.05 * index) for index, client in enumerate(clients)))
