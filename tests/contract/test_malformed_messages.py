"""Readers survive malformed messages, which are sent here over a raw socket."""

from __future__ import annotations

import asyncio
import socket
from contextlib import aclosing

import pytest

from streams.heartbeats import Heartbeat
from streams.nats.server import NatsServer
from tests.contract.ports import take

MALFORMED = {
    "no utf-8 in the subject": (b"\xff\xfe.\xc3", None),
    "a form feed in the subject": (b"a\x0b\x0cb.k", None),
    "a zero byte in the subject": (b"a\x00.k", None),
    "a subject of thousands of bytes": (b"a" * 3900 + b".k", None),
    "no utf-8 in the headers": (b"a.k", b"NATS/1.0\r\n\xff: \xfe\r\n\r\n"),
    "truncated headers": (b"a.k", b"N"),
    "a status that is no text": (b"a.k", b"NATS/1.0 \xff\xff\xff\r\n\r\n"),
    "a no-responders status": (b"a.k", b"NATS/1.0 503\r\n\r\n"),
}


def publish(server: NatsServer, subject: bytes, headers: bytes | None, payload: bytes) -> None:
    port = int(server.url.rpartition(":")[2])
    head = b"" if headers is None else headers
    sizes = str(len(head) + len(payload)).encode()
    verb = b"PUB " if headers is None else b"HPUB "
    if headers is not None:
        sizes = str(len(head)).encode() + b" " + sizes
    with socket.create_connection(("127.0.0.1", port), timeout=5) as sock:
        sock.sendall(b'CONNECT {"verbose":false,"headers":true}\r\n')
        sock.sendall(verb + subject + b" " + sizes + b"\r\n" + head + payload + b"\r\nPING\r\n")
        received = b""
        while b"PONG" not in received:
            received += sock.recv(65536)


async def test_heartbeats_are_received_after_a_malformed_one(connection, nats_server):
    heartbeats = connection.heartbeats("strange")
    link = await connection.link.live_link()
    async with asyncio.timeout(20), aclosing(heartbeats.listen()) as listener:
        pending = asyncio.ensure_future(anext(listener))
        number = 0
        while not pending.done():
            number += 1
            for tokens, headers in MALFORMED.values():
                subject = b"pulse.strange." + tokens
                await asyncio.to_thread(publish, nats_server, subject, headers, b"\xc1")
            await heartbeats.send(Heartbeat("syncer", "one", {"fence": number}))
            await asyncio.wait({pending}, timeout=0.02)
        assert (await pending).sender == "one"
    assert await connection.link.live_link() is link, "the link was replaced"


@pytest.mark.parametrize(("tokens", "headers"), MALFORMED.values(), ids=MALFORMED)
async def test_an_inbox_is_read_past_a_malformed_message(
    run, connection, nats_server, tokens, headers
):
    inbox, subject = connection.inbox(run, "home"), f"in.{run}.home.".encode() + tokens
    await inbox.send_raw("a", "k", b"before")
    await asyncio.to_thread(publish, nats_server, subject, headers, b"malformed")
    await inbox.send_raw("a", "k", b"after")

    async with aclosing(inbox.follow(0)) as follower:
        entries = await take(follower, 3)

    assert [entry.payload for entry in entries] == [b"before", b"malformed", b"after"]
