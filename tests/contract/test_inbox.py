"""The contract of the inbox, for every implementation."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

from streams.codec import decode_message, encode_event
from streams.envelope import Source
from streams.inbox import InboxMessage
from streams.memory import MemoryInbox
from streams.nats.inbox import JetStreamInbox
from tests.contract.ports import memory_ports, new_run, take
from tests.support.builders import closing, joined, left, offered


async def test_messages_arrive_in_the_order_sent(ports):
    messages = [joined("a"), offered("a"), offered("b", said=1), closing(), left("a")]
    numbers = [await ports.inbox.send(message) for message in messages]
    assert numbers == [1, 2, 3, 4, 5]
    inbox_id = await ports.inbox.inbox_id()
    async with aclosing(ports.inbox.follow(0)) as follower:
        entries = await take(follower, 5)
    assert entries == [
        InboxMessage(Source("home", inbox_id, number), sender, message.kind, encode_event(message))
        for number, sender, message in zip(
            numbers, ["a", "a", "b", "operator", "a"], messages, strict=True
        )
    ]
    assert [decode_message(entry.payload) for entry in entries] == messages


async def test_an_inbox_is_followed_from_a_cursor_and_as_it_grows(ports):
    messages = [offered("a", said=number) for number in range(1, 13)]
    for message in messages[:6]:
        await ports.inbox.send(message)
    async with aclosing(ports.inbox.follow(4)) as follower:
        assert [entry.source.sequence for entry in await take(follower, 2)] == [5, 6]
        pending = asyncio.create_task(take(follower, 6))
        for message in messages[6:]:
            await ports.inbox.send(message)
        assert [decode_message(entry.payload) for entry in await pending] == messages[6:]


async def test_raw_payloads_arrive_unchanged(ports):
    inbox = ports.inbox
    assert isinstance(inbox, MemoryInbox | JetStreamInbox)
    payloads = [b"", b"\x00\xff" * 40, b"+OK\r\nMSG a 1 0\r\n", bytes(range(256)), b"x" * 16384]
    for payload in payloads:
        await inbox.send_raw("mallory", "delta_offered", payload)
    async with aclosing(inbox.follow(0)) as follower:
        entries = await take(follower, len(payloads))
    assert [entry.payload for entry in entries] == payloads
    assert {(entry.sender, entry.kind) for entry in entries} == {("mallory", "delta_offered")}


async def test_the_inbox_id_is_stable_and_unique(ports, open_ports):
    inbox_id = await ports.inbox.inbox_id()
    assert inbox_id == await ports.inbox.inbox_id()
    assert 8 <= len(inbox_id) <= 64
    async with open_ports(new_run()) as other:
        assert await other.inbox.inbox_id() != inbox_id


async def test_concurrent_sends_lose_nothing(ports):
    messages = [offered(sender, said=n) for sender in "abcdefgh" for n in range(1, 26)]
    numbers = await asyncio.gather(*(ports.inbox.send(message) for message in messages))
    assert sorted(numbers) == list(range(1, len(messages) + 1))
    async with aclosing(ports.inbox.follow(0)) as follower:
        entries = await take(follower, len(messages))
    assert [entry.source.sequence for entry in entries] == sorted(numbers)
    assert {entry.payload for entry in entries} == {encode_event(message) for message in messages}


async def test_the_memory_inbox_works_across_threads(run):
    """Tests share the in-memory inbox between threads, in place of a server."""

    ports = memory_ports(run)

    async def send_all(sender: str) -> None:
        for number in range(1, 51):
            await ports.inbox.send(offered(sender, said=number))

    async with aclosing(ports.inbox.follow(0)) as follower:
        pending = asyncio.create_task(take(follower, 150))
        await asyncio.sleep(0)
        await asyncio.gather(*(asyncio.to_thread(asyncio.run, send_all(name)) for name in "abc"))
        entries = await pending
    assert [entry.source.sequence for entry in entries] == list(range(1, 151))
    for sender in "abc":
        numbers = [
            decode_message(entry.payload).said for entry in entries if entry.sender == sender
        ]
        assert numbers == list(range(1, 51))
