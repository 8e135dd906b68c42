"""Writes to a tape and an inbox during faults, then checks that no acknowledged write is lost."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from streams.chain import Chain
from streams.codec import decode_message
from streams.errors import TransientError
from streams.inbox import Inbox
from streams.nats.connection import Connection
from streams.tape import BATCH_MAX
from tests.contract.nats_faults import RoundWriter
from tests.contract.ports import connected, until
from tests.support.builders import offered

LIMIT_SECONDS = 60.0


@dataclass
class MessageSender:
    """Sends until it is cancelled; keeps (sequence, message number) of acknowledged messages."""

    inbox: Inbox
    acknowledged: list[tuple[int, int]] = field(default_factory=list)

    async def send_forever(self) -> None:
        for number in itertools.count(1):
            self.acknowledged.append((await self._send(number), number))

    async def _send(self, number: int) -> int:
        """Retries one message until it is acknowledged, as a learner's outbox does."""
        while True:
            try:
                return await self.inbox.send(offered("a", said=number))
            except TransientError:
                await asyncio.sleep(0.1)


@dataclass(frozen=True)
class WriteLoad:
    """The tape writer and the message sender of a run."""

    run: str
    writer: RoundWriter
    speaker: MessageSender

    async def wait_until(self, condition: Callable[[], bool]) -> None:

        await until(condition, LIMIT_SECONDS)

    async def wait_for_progress(self, batches: int = 5) -> None:
        """Waits until more batches and at least one more message are acknowledged."""
        events = len(self.writer.acknowledged) + batches * self.writer.size
        messages = len(self.speaker.acknowledged) + 1
        await self.wait_until(lambda: len(self.writer.acknowledged) >= events)
        await self.wait_until(lambda: len(self.speaker.acknowledged) >= messages)


@asynccontextmanager
async def write_load(connection: Connection, run: str, size: int) -> AsyncIterator[WriteLoad]:
    """Writes to existing streams while the block runs; cancels writes in flight at its end."""
    writer = RoundWriter(run, connection.tape(run), size)
    speaker = MessageSender(connection.inbox(run, "home"))
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(writer.write()), group.create_task(speaker.send_forever())]
        yield WriteLoad(run, writer, speaker)
        for task in tasks:
            task.cancel()


async def nothing_is_lost(url: str, load: WriteLoad) -> None:
    """Asserts that each acknowledged write is stored once, in order, and the chain is intact."""
    async with connected(url, "checker") as connection:
        await _check_tape(connection, load)
        await _check_inbox(connection, load)


async def _check_tape(connection: Connection, load: WriteLoad) -> None:
    tape, chain, found = connection.tape(load.run), Chain(load.run), []
    while records := await tape.read(chain.position, BATCH_MAX):
        for envelope in records:
            chain = chain.extend(envelope)
        found += records
    written, size = load.writer.acknowledged, load.writer.size
    assert written and found[: len(written)] == written, "an event was lost"
    assert len(found) - len(written) in (0, size), "at most one batch was in flight"
    assert await _read(tape.follow(0), len(found)) == found


async def _check_inbox(connection: Connection, load: WriteLoad) -> None:
    messages = load.speaker.acknowledged
    entries = await _read(connection.inbox(load.run, "home").follow(0), messages[-1][0])
    stored = [(entry.source.sequence, decode_message(entry.payload).said) for entry in entries]
    assert stored == [(number, number) for number in range(1, len(entries) + 1)], (
        "a message is missing or duplicated"
    )
    assert messages == stored, "a message was lost"


async def _read[T](follower: AsyncGenerator[T], count: int) -> list[T]:
    async with asyncio.timeout(LIMIT_SECONDS):
        taken = [await anext(follower) for _ in range(count)]
    await follower.aclose()
    return taken
