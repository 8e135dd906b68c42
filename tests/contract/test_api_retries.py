"""Idempotent JetStream requests are retried until they get a reply; others are sent once."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from streams.nats.connection import Connection
from streams.nats.link import Link, Message, NoAnswer, SubscriptionQueue
from tests.contract.ports import connected, flush

CALL = "TEST.ECHO"


@asynccontextmanager
async def client_and_responder(
    url: str,
) -> AsyncIterator[tuple[Connection, Link, SubscriptionQueue]]:
    """Yields a client's connection, and the link and request queue of a responder."""
    async with connected(url) as client, connected(url) as responder:
        link = await responder.link.live_link()
        received = await link.subscribe(f"$JS.API.{CALL}", 10)
        await flush(link)
        yield client, link, received


async def test_an_idempotent_request_is_retried_until_it_gets_a_reply(nats_server):
    async with client_and_responder(nats_server.url) as (client, link, received):
        request = asyncio.create_task(client.link.idempotent_request(CALL, {"seq": 1}))
        first, retry = await received.take(5), await received.take(5)
        assert (retry.data, retry.reply) == (b'{"seq": 1}', first.reply)
        await link.publish(Message(first.reply, b'{"answer": 7}'))
        assert await request == {"answer": 7}


async def test_a_pause_of_the_client_is_not_taken_for_a_silent_server(nats_server):
    async with client_and_responder(nats_server.url) as (client, link, received):
        asking = await client.link.live_link()
        request = asyncio.create_task(asking.api_request(CALL, seconds=1, again_seconds=0.1))
        first = await received.take(5)

        time.sleep(1.1)  # noqa: ASYNC251 (as in a long garbage collection, or after Ctrl-Z)
        await link.publish(Message(first.reply, b'{"answer": 7}'))

        assert await request == {"answer": 7}


async def test_other_requests_are_sent_once(nats_server):
    async with client_and_responder(nats_server.url) as (client, _, received):
        with pytest.raises(NoAnswer, match="within 1 s"):
            await client.link.api_request(CALL, seconds=1.2)
        assert await received.take(1) is not None
        assert await received.take(0.1) is None
