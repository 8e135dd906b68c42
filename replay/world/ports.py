"""The simulated NATS server, and the ports of `streams` with which a process reaches it.

They have the time-outs of the NATS client.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from decodiloco.config import RunConfig
from replay.invariants.state import AcknowledgedIsRecorded
from replay.world.network import FAULT_SHARE, Network, RequestKind
from replay.world.process import Process
from streams import times
from streams.calls import CallHandler
from streams.chain import truncated_error
from streams.codec import encode_event
from streams.envelope import Envelope, Source
from streams.errors import Failure, ServerUnreachable, TransientError
from streams.events import LearnerMessage, learner_of, sender_of
from streams.heartbeats import QUEUED_HEARTBEATS_MAX, Heartbeat
from streams.inbox import InboxMessage
from streams.tape import BATCH_MAX, Appended, AppendOutcome, AppendRefused, AppendUnknown

APPEND = RequestKind("nats", "append", times.APPEND_SECONDS)
READ = RequestKind("nats", "read", times.API_SECONDS)
SEND = RequestKind("nats", "say", times.SEND_ATTEMPT_SECONDS)
CALL = RequestKind("nats", "call", times.CALL_SECONDS)

INBOX_ID = "first"


@dataclass(frozen=True, slots=True)
class WorldConnection:
    """A process's connection to the server."""

    process: Process
    network: Network
    server: WorldServer

    async def request[T](self, kind: RequestKind, operation: Callable[[], T]) -> T:
        """The result of an operation at the server. Raises ServerUnreachable at its time-out."""
        answer: asyncio.Future[T | Failure] = self.process.loop.create_future()
        self.network.request(self.process, kind, operation, partial(_resolve, answer))
        result = await answer
        if isinstance(result, Failure):
            raise result
        return result

    async def pull[T](
        self, stream: WorldStream[T], after: int, learner: str | None = None
    ) -> tuple[list[T], int]:
        """Waits until a simulated stream has items after an offset, and the link is open.

        Returns the items and the next offset. With `learner`, those meant for another learner are
        left out. Raises if a fault has made the stream shorter than the offset.
        """
        process = self.process
        network = self.network
        process.check_alive()
        arrived = process.loop.create_future()

        def send() -> None:
            process.loop.call_later(network.delay(process, "nats", "pull"), _resolve, arrived, None)

        if len(stream.items) == after:
            stream.waiting.append((learner, send))
        else:
            send()
        await arrived
        while not network.is_open(process, "nats", "from"):
            reconnect_seconds = process.draws["reconnect"].uniform(
                0.02, times.RECONNECT_PAUSE_SECONDS_MAX
            )
            await asyncio.sleep(reconnect_seconds)
        end = len(stream.items)
        if end < after:
            raise truncated_error("the stream", after, end)
        items = [
            stream.items[offset]
            for offset in range(after, end)
            if learner is None or stream.audiences[offset] in (None, learner)
        ]
        return items, end


class _WorldPort:
    def __init__(self, connection: WorldConnection) -> None:
        self.run = connection.server.run
        self._connection = connection
        self._process = connection.process
        self._network = connection.network
        self._server = connection.server

    def _check_space(self) -> None:
        if self._server.is_full:
            raise TransientError("disk full: insufficient resources (error 10023)")


class WorldTape(_WorldPort):
    """A `Tape`. It also notes which records were sent and which acknowledged."""

    async def append(self, batch: Sequence[Envelope]) -> AppendOutcome:
        """Sends records to the simulated server; the outcome is unknown if no answer comes.

        `reach` marks the places at which a fault may kill the process, and `branches` counts rare
        situations for the coverage report.
        """
        for envelope in batch:
            self._process.reach(f"{envelope.event.kind} composed")
        positions = {envelope.digest: envelope.position for envelope in batch}
        self._server.attempted.update(positions)
        branches = self._network.branches
        try:
            outcome = await self._connection.request(APPEND, partial(self._store, batch))
        except TransientError as error:
            branches["an append has no answer"] += 1
            if batch[0] in self._server.tape.items[batch[0].position - 1 :]:
                branches["an append without an answer was stored"] += 1
            self._process.reach("batch sent")
            return AppendUnknown(str(error))
        if isinstance(outcome, Appended):
            self._server.acknowledged.update(positions)
        else:
            branches["an append is refused"] += 1
        self._process.reach("append answered")
        return outcome

    async def read(self, after: int, limit: int = BATCH_MAX) -> list[Envelope]:
        tape = self._server.tape
        return await self._connection.request(READ, lambda: tape.items[after : after + limit])

    async def follow(self, after: int, learner: str | None = None) -> AsyncGenerator[Envelope]:
        while True:
            records, after = await self._connection.pull(self._server.tape, after, learner)
            for envelope in records:
                yield envelope
                self._process.reach(f"{envelope.event.kind} folded")

    async def last(self) -> int:
        return await self._connection.request(READ, lambda: len(self._server.tape.items))

    def _store(self, batch: Sequence[Envelope]) -> AppendOutcome:
        """At the server: appends a batch, and checks that an acknowledged one is stored."""
        self._check_space()
        outcome = self._server.append(batch)
        # Checked at once, since the writer's next record would fail in a way that hides the cause.
        if isinstance(outcome, Appended):
            is_stored = self._server.tape.items[-1] is batch[-1]
            fault = "a batch is acknowledged, but not stored"
            AcknowledgedIsRecorded().require(is_stored, fault, batch[-1].position)
        return outcome


class WorldInbox(_WorldPort):
    """`on_send` sees each message, and returns the one to send: a fault may replace it."""

    def __init__(
        self,
        connection: WorldConnection,
        region: str,
        on_send: Callable[[LearnerMessage], LearnerMessage],
    ) -> None:
        """Connects to a region's inbox. `on_send` sees each message, and may replace it."""
        super().__init__(connection)
        self.region = region
        self._on_send = on_send

    async def inbox_id(self) -> str:
        return await self._connection.request(READ, lambda: INBOX_ID)

    async def send(self, message: LearnerMessage) -> int:
        self._process.reach(f"{message.kind} composed")
        payload = encode_event(self._on_send(message))
        sequence = await self._connection.request(SEND, partial(self._store, message, payload))
        self._process.reach(f"{message.kind} acknowledged")
        return sequence

    async def follow(self, after: int) -> AsyncGenerator[InboxMessage]:
        while True:
            messages, after = await self._connection.pull(self._server.inboxes[self.region], after)
            for message in messages:
                yield message
                self._process.reach("inbox read")

    def _store(self, message: LearnerMessage, payload: bytes) -> int:
        """Stores a message at the server, and returns its sequence number in the inbox.

        A fault may store it a second time, perhaps much later.
        """
        self._check_space()
        put = partial(self._server.put, self.region, sender_of(message), message.kind, payload)
        network = self._network
        draws = self._process.draws
        if self._server.duplicates_messages and draws["is doubled"].random() < FAULT_SHARE:
            network.branches["a letter comes twice"] += 1
            network.scheduler.call_later(draws["doubled after"].choice((0.0, 3.0, 30.0)), put)
        return put()


class WorldHeartbeats(_WorldPort):
    """`Heartbeats`, which are lost while a link is cut. `on_send` sees the others."""

    def __init__(
        self, connection: WorldConnection, on_send: Callable[[Heartbeat], None] = lambda _: None
    ) -> None:
        super().__init__(connection)
        self._on_send = on_send

    async def send(self, heartbeat: Heartbeat) -> None:
        """Publishes a heartbeat after the network's delay; it is lost if the link is cut."""
        self._process.check_alive()
        self._process.has_started = True
        network = self._network
        if network.is_open(self._process, "nats", "to"):
            seconds = network.delay(self._process, "nats", "heartbeat")
            network.scheduler.call_later(seconds, self._server.publish, heartbeat)
            self._on_send(heartbeat)

    async def listen(self) -> AsyncGenerator[Heartbeat]:
        """Yields the heartbeats that reach this process, until it is closed."""
        process = self._process
        queue: deque[Heartbeat] = deque(maxlen=QUEUED_HEARTBEATS_MAX)

        def deliver(heartbeat: Heartbeat) -> None:
            if self._network.is_open(process, "nats", "from"):
                queue.append(heartbeat)
                _resolve(arrived, None)

        self._server.listeners[process] = deliver
        try:
            while True:
                arrived = process.loop.create_future()
                await arrived
                while queue:
                    yield queue.popleft()
        finally:
            del self._server.listeners[process]


class WorldCalls(_WorldPort):
    """`Calls`, routed through the server."""

    async def call(self, name: str, request: bytes) -> bytes | None:
        try:
            async with asyncio.timeout(CALL.timeout_seconds):
                reply = await self._connection.request(CALL, partial(self._forward, name, request))
                return await reply
        except ServerUnreachable, TimeoutError:
            return None

    async def serve(self, name: str, handler: CallHandler) -> None:
        self._process.check_alive()
        self._server.handlers[name] = self._process, handler
        try:
            await self._process.loop.create_future()
        finally:
            del self._server.handlers[name]

    def _forward(self, name: str, request: bytes) -> asyncio.Future[bytes]:
        """Passes a request to the process that serves `name`, and returns the future reply.

        The reply never comes if that process is dead or cut off. A paused one answers when it
        resumes.
        """
        if name not in self._server.handlers:
            raise ServerUnreachable(f"no responders for {name}")
        callee, handler = self._server.handlers[name]
        reply = self._process.loop.create_future()

        def handle() -> None:
            if not callee.loop.is_dead:
                answer = handler(request)
                if self._network.is_open(callee, "nats", "to"):
                    _resolve(reply, answer)

        if self._network.is_open(callee, "nats", "from"):
            callee.loop.call_soon(handle)
        return reply


def _resolve(future: asyncio.Future[Any], result: object) -> None:
    if not future.done():
        future.set_result(result)


class WorldStream[T]:
    """Items in order, each for all followers or for those of one learner."""

    def __init__(self) -> None:
        self.items: list[T] = []
        self.audiences: list[str | None] = []
        self.waiting: list[tuple[str | None, Callable[[], None]]] = []

    def add(self, item: T, learner: str | None = None) -> None:
        self.items.append(item)
        self.audiences.append(learner)
        self.wake(learner)

    def wake(self, learner: str | None = None) -> None:
        """Wakes the readers that wait for a new item, if they can see one for this learner.

        An item of no learner is for all readers, and a reader of no learner sees all items.
        """
        waiting = self.waiting
        self.waiting = []
        for follower, wake in waiting:
            if learner is None or follower in (None, learner):
                wake()
            else:
                self.waiting.append((follower, wake))


class WorldServer:
    """What the NATS server holds: the tape, the inboxes and the subscriptions.

    `on_record` sees each record at the moment it is stored. `attempted` and `acknowledged` are the
    writers' own view (digest: position), for checks.
    """

    def __init__(self, run: RunConfig, on_record: Callable[[Envelope], None]) -> None:
        """Creates an empty simulated NATS server. `on_record` sees each record that it stores."""
        self.run = run.name
        self.tape: WorldStream[Envelope] = WorldStream()
        self.inboxes = {region: WorldStream[InboxMessage]() for region in run.regions}
        self.listeners: dict[Process, Callable[[Heartbeat], None]] = {}
        self.handlers: dict[str, tuple[Process, CallHandler]] = {}
        # Positions by digest, of the records that writers have sent and have had confirmed.
        self.attempted: dict[bytes, int] = {}
        self.acknowledged: dict[bytes, int] = {}
        # Faults set these two.
        self.duplicates_messages = False
        self.is_full = False
        self._on_record = on_record

    def append(self, batch: Sequence[Envelope]) -> Appended | AppendRefused:
        """Stores a batch if it continues the tape, and refuses it otherwise."""
        assert 1 <= len(batch) <= BATCH_MAX
        if batch[0].position != len(self.tape.items) + 1:
            return AppendRefused(f"the tape ends at {len(self.tape.items)}")
        for envelope in batch:
            self.tape.add(envelope, learner_of(envelope.event))
            self._on_record(envelope)
        return Appended(batch[-1].position)

    def put(self, region: str, sender: str, kind: str, payload: bytes) -> int:
        """Stores a message in an inbox and returns its sequence."""
        inbox = self.inboxes[region]
        sequence = len(inbox.items) + 1
        inbox.add(InboxMessage(Source(region, INBOX_ID, sequence), sender, kind, payload))
        return sequence

    def publish(self, heartbeat: Heartbeat) -> None:
        """Syncers get all heartbeats and others those of syncers, as their keys permit."""
        for process, deliver in self.listeners.items():
            if heartbeat.role == "syncer" or process.machine.role == "syncer":
                deliver(heartbeat)
