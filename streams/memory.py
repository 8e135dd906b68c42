"""Tape, inbox and heartbeats in memory: the reference implementations of the ports.

One object can be used from several threads and event loops, like a server.
"""

from __future__ import annotations

import asyncio
import secrets
import threading
from collections import deque
from collections.abc import AsyncGenerator, Sequence, Sized
from contextlib import suppress
from typing import NamedTuple

from streams.codec import decode_envelope, encode_envelope, encode_event
from streams.envelope import Envelope, Source
from streams.events import LearnerMessage, learner_of, sender_of
from streams.heartbeats import QUEUED_HEARTBEATS_MAX, Heartbeat, decode_heartbeat, encode_heartbeat
from streams.inbox import InboxMessage
from streams.subjects import check_name
from streams.tape import BATCH_MAX, Appended, AppendOutcome, AppendRefused


class _Waiter(NamedTuple):
    loop: asyncio.AbstractEventLoop
    future: asyncio.Future[None]


class MemoryTape:
    """A tape in memory. Stores encoded records, like every implementation."""

    def __init__(self, run: str) -> None:
        self.run = check_name(run, "run")
        self._records: list[bytes] = []
        self._notifier = _Notifier()

    async def append(self, batch: Sequence[Envelope]) -> AppendOutcome:
        """Stores the batch if it begins right after the last record."""
        assert 1 <= len(batch) <= BATCH_MAX
        payloads = [encode_envelope(envelope) for envelope in batch]
        with self._notifier.lock:
            if batch[0].position != len(self._records) + 1:
                return AppendRefused(f"the tape ends at {len(self._records)}")
            self._records.extend(payloads)
            self._notifier.notify()
        return Appended(batch[-1].position)

    async def read(self, after: int, limit: int = BATCH_MAX) -> list[Envelope]:
        return [decode_envelope(payload) for payload in self._records[after : after + limit]]

    async def follow(self, after: int, learner: str | None = None) -> AsyncGenerator[Envelope]:
        """Yields the records after a position without end; `learner` skips other learners'."""
        position = after
        while True:
            await self._notifier.wait_for_more(self._records, position)
            while position < len(self._records):
                envelope = decode_envelope(self._records[position])
                position += 1
                if learner is None or learner_of(envelope.event) in (None, learner):
                    yield envelope

    async def last(self) -> int:
        return len(self._records)


class MemoryInbox:
    """An `Inbox` within one process."""

    def __init__(self, run: str, region: str = "home") -> None:
        self.run = check_name(run, "run")
        self.region = check_name(region, "region")
        self._inbox_id = secrets.token_hex(8)
        self._messages: list[tuple[str, str, bytes]] = []  # sender, kind, payload
        self._notifier = _Notifier()

    async def inbox_id(self) -> str:
        return self._inbox_id

    async def send(self, message: LearnerMessage) -> int:
        return await self.send_raw(sender_of(message), message.kind, encode_event(message))

    async def send_raw(self, sender: str, kind: str, payload: bytes) -> int:
        """Stores any bytes under any sender and kind, as a faulty or hostile client could send."""
        with self._notifier.lock:
            self._messages.append((sender, kind, payload))
            self._notifier.notify()
            return len(self._messages)

    async def follow(self, after: int) -> AsyncGenerator[InboxMessage]:
        """Yields the messages after a sequence as they arrive, without end."""
        sequence = after
        while True:
            await self._notifier.wait_for_more(self._messages, sequence)
            while sequence < len(self._messages):
                sender, kind, payload = self._messages[sequence]
                sequence += 1
                yield InboxMessage(
                    Source(self.region, self._inbox_id, sequence), sender, kind, payload
                )


class MemoryHeartbeats:
    """`Heartbeats` within one process."""

    def __init__(self, run: str) -> None:
        self.run = check_name(run, "run")
        self._listeners: list[deque[Heartbeat]] = []
        self._notifier = _Notifier()

    async def send(self, heartbeat: Heartbeat) -> None:
        """Gives a heartbeat to every listener, encoded and decoded as on a network."""
        decoded = decode_heartbeat(
            heartbeat.role, check_name(heartbeat.sender, "sender"), encode_heartbeat(heartbeat)
        )
        assert decoded is not None
        with self._notifier.lock:
            for queue in self._listeners:
                queue.append(decoded)
            self._notifier.notify()

    async def listen(self) -> AsyncGenerator[Heartbeat]:
        """Yields the heartbeats that are sent from now on, without end."""
        queue: deque[Heartbeat] = deque(maxlen=QUEUED_HEARTBEATS_MAX)
        with self._notifier.lock:
            self._listeners.append(queue)
        try:
            while True:
                await self._notifier.wait_for_more(queue, 0)
                yield queue.popleft()
        finally:
            with self._notifier.lock:
                self._listeners[:] = [other for other in self._listeners if other is not queue]


class _Notifier:
    """Wakes tasks that wait for new items, in any thread and event loop."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self._waiters: list[_Waiter] = []

    def notify(self) -> None:
        """Wakes all waiters. Call it with the lock held."""
        waiters = self._waiters
        self._waiters = []
        for loop, waiter in waiters:
            with suppress(RuntimeError):  # the loop was closed
                loop.call_soon_threadsafe(_wake, waiter)

    async def wait_for_more(self, items: Sized, count: int) -> None:
        """Returns when there are more than `count` items."""
        while True:
            with self.lock:
                if len(items) > count:
                    return
                loop = asyncio.get_running_loop()
                waiter: asyncio.Future[None] = loop.create_future()
                self._waiters.append(_Waiter(loop, waiter))
            try:
                await waiter
            finally:
                with self.lock:
                    self._waiters = [other for other in self._waiters if other.future is not waiter]


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)
