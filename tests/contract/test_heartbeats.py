"""The contract of heartbeats: delivery is best effort, and sending never blocks."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncGenerator
from contextlib import aclosing

from streams.heartbeats import (
    QUEUED_HEARTBEATS_MAX,
    Heartbeat,
    Heartbeats,
    decode_heartbeat,
    encode_heartbeat,
)
from tests.contract.ports import memory_ports

LEARNER = Heartbeat(
    "learner", "a", {"incarnation": 3, "loss": 2.5, "waiting": "", "learner_step": 7}
)
SYNCER = Heartbeat("syncer", "syncer-1", {"fence": 1, "position": 12, "leading": 1})


async def first_received(
    heartbeats: Heartbeats, listener: AsyncGenerator[Heartbeat], heartbeat: Heartbeat
) -> Heartbeat:
    """Repeats a heartbeat until the listener receives one, and returns that."""
    pending = asyncio.create_task(anext(listener))
    while not pending.done():
        await heartbeats.send(heartbeat)
        await asyncio.wait({pending}, timeout=0.02)
    return await pending


async def test_a_listener_receives_the_heartbeats_of_its_run(ports):
    async with aclosing(ports.heartbeats.listen()) as listener:
        assert await first_received(ports.heartbeats, listener, LEARNER) == LEARNER
        await ports.heartbeats.send(SYNCER)
        while (heartbeat := await anext(listener)) == LEARNER:
            pass
        assert heartbeat == SYNCER


async def test_every_listener_receives_heartbeats(ports):
    async with (
        aclosing(ports.heartbeats.listen()) as first,
        aclosing(ports.heartbeats.listen()) as second,
    ):
        assert await first_received(ports.heartbeats, first, SYNCER) == SYNCER
        assert await first_received(ports.heartbeats, second, SYNCER) == SYNCER


async def test_sending_without_a_listener_succeeds(ports):
    for _ in range(100):
        await ports.heartbeats.send(LEARNER)


async def positions_before(listener: AsyncGenerator[Heartbeat], end: Heartbeat) -> list[int]:
    positions = []
    while (heartbeat := await anext(listener)) != end:
        positions.append(heartbeat.count("position"))
    return positions


async def test_a_slow_listener_keeps_only_the_newest_heartbeats(ports):
    sent = list(range(QUEUED_HEARTBEATS_MAX + 100))
    async with (
        aclosing(ports.heartbeats.listen()) as slow,
        aclosing(ports.heartbeats.listen()) as witness,
    ):
        for listener in (slow, witness):
            await first_received(ports.heartbeats, listener, LEARNER)
        for position in sent:
            await ports.heartbeats.send(Heartbeat("syncer", "s", {"position": position}))
        await ports.heartbeats.send(SYNCER)
        await positions_before(witness, SYNCER)

        kept = await positions_before(slow, SYNCER)

    newest = sent[-QUEUED_HEARTBEATS_MAX:]
    assert kept in (newest, newest[1:])  # SYNCER takes a place if it has reached both listeners


def test_invalid_bytes_decode_to_none():
    assert decode_heartbeat("learner", "a", encode_heartbeat(LEARNER)) == LEARNER
    for payload in (b"", b"\xc1", b"\x90", b"\x81\xa1a\xc0", b"\x81\x01\x02", b"\x00" * 9999):
        assert decode_heartbeat("learner", "a", payload) is None
    assert decode_heartbeat("stranger", "a", encode_heartbeat(LEARNER)) is None


async def test_memory_heartbeats_work_across_threads(run):
    """Tests share the in-memory heartbeats between threads, in place of a server."""

    ports, stop = memory_ports(run), threading.Event()

    async def send_until_stopped() -> None:
        while not stop.is_set():
            await ports.heartbeats.send(LEARNER)
            await asyncio.sleep(0.005)

    thread = threading.Thread(target=lambda: asyncio.run(send_until_stopped()))
    thread.start()
    try:
        async with aclosing(ports.heartbeats.listen()) as listener:
            assert await anext(listener) == LEARNER
    finally:
        stop.set()
        await asyncio.to_thread(thread.join)
