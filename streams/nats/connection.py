"""Connects to a NATS server and gives access to a run's tape, inboxes, heartbeats and calls.

Heartbeats and remote calls are plain NATS messages, neither stored nor acknowledged.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import AbstractAsyncContextManager, suppress

from streams.access.permissions import Identity, heartbeat_filter
from streams.calls import CALL_BYTES_MAX, CallHandler
from streams.heartbeats import QUEUED_HEARTBEATS_MAX, Heartbeat, decode_heartbeat, encode_heartbeat
from streams.nats.inbox import JetStreamInbox
from streams.nats.link import Link, Message, NoAnswer
from streams.nats.read_only_tape import LearnerTape, PolledTape
from streams.nats.reconnecting_link import ReconnectingLink
from streams.nats.tape import JetStreamTape
from streams.subjects import check_name, heartbeat_subject, merge_subject
from streams.times import CALL_SECONDS

PENDING_CALLS_MAX = 1000  # requests that wait for a handler; when full, the oldest are dropped


async def connect(url: str, name: str) -> Connection:
    """Connects to a NATS server. `name` is shown to its operator.

    The address may name key and CA files (`streams.address`). Raises UsageError for an invalid
    address or file, ServerUnreachable after a few seconds at most, and PermissionDenied. The
    connection is restored automatically whenever it is lost.
    """
    link = ReconnectingLink(url, name)
    await link.open()
    return Connection(link)


class Connection(AbstractAsyncContextManager["Connection"]):
    """A connection to a NATS server. Belongs to the event loop in which it was created."""

    def __init__(self, link: ReconnectingLink) -> None:
        self.link = link
        self.address = link.address
        key = link.endpoint.key
        self.identity: Identity | None = key.identity if key else None

    def tape(self, run: str) -> JetStreamTape:
        """The tape of a run, in the variant that our key permits.

        Learners, evaluators and viewers have accounts of their own, and may only read: a learner
        the events that concern it, the others all events, by polling.
        """
        identity = self.identity
        if identity is None or not identity.has_own_account:
            return JetStreamTape(self.link, run)
        if identity.role == "learner":
            return LearnerTape(self.link, run, identity)
        return PolledTape(self.link, run, identity)

    def inbox(self, run: str, region: str) -> JetStreamInbox:
        return JetStreamInbox(self.link, run, region)

    def heartbeats(self, run: str) -> NatsHeartbeats:
        return NatsHeartbeats(self.link, run)

    def calls(self, run: str) -> NatsCalls:
        return NatsCalls(self.link, run)

    def is_healthy(self) -> bool:
        """Whether the server answered a ping recently; otherwise silence proves nothing."""
        return self.link.is_healthy()

    async def close(self) -> None:
        """Closes the connection; its followers raise TransientError."""
        await self.link.close()

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class NatsCalls:
    """Remote calls among the processes of a run, with one subject per name."""

    def __init__(self, link: ReconnectingLink, run: str) -> None:
        self.run = check_name(run, "run")
        self._link = link

    async def call(self, name: str, request: bytes) -> bytes | None:
        """The reply of the process with this name; None without a link or a reply in time."""
        assert len(request) <= CALL_BYTES_MAX
        link = self._link.live_link_now()
        if link is None:
            return None
        message = Message(merge_subject(self.run, name), request)
        try:
            return (await link.request(message, seconds=CALL_SECONDS)).data
        except NoAnswer:
            return None

    async def serve(self, name: str, handler: CallHandler) -> None:
        """Replies to the requests for this name until cancelled, on one link after another."""
        subject = merge_subject(self.run, name)
        while True:
            try:
                await self._serve_on(await self._link.live_link(None), subject, handler)
            except NoAnswer:
                await asyncio.sleep(0.02)  # the link has failed; a new one is being made

    async def _serve_on(self, link: Link, subject: str, handler: CallHandler) -> None:
        """Replies to requests on one link until it closes, which raises NoAnswer."""
        queue = await link.subscribe(subject, PENDING_CALLS_MAX)
        try:
            while True:
                message = await queue.take(None)
                assert message is not None
                if message.reply and len(message.data) <= CALL_BYTES_MAX:
                    await link.publish(Message(message.reply, handler(message.data)))
        finally:
            await link.unsubscribe(queue)


class NatsHeartbeats:
    """`Heartbeats` on core NATS; they are not stored."""

    def __init__(self, link: ReconnectingLink, run: str) -> None:
        self.run = check_name(run, "run")
        self._link = link

    async def send(self, heartbeat: Heartbeat) -> None:
        """Publishes a heartbeat if there is a link. Raises PermissionDenied."""
        link = self._link.live_link_now()
        if link is None:
            return
        subject = heartbeat_subject(self.run, heartbeat.role, heartbeat.sender)
        link.check_allowed(subject)
        with suppress(NoAnswer):
            await link.publish(Message(subject, encode_heartbeat(heartbeat)))

    async def listen(self) -> AsyncGenerator[Heartbeat]:
        """Yields the heartbeats that our key may hear, and subscribes again on each new link."""
        key = self._link.endpoint.key
        subject = heartbeat_filter(self.run, key.identity if key else None)
        while True:
            link = await self._link.live_link(None)
            try:
                queue = await link.subscribe(subject, QUEUED_HEARTBEATS_MAX)
            except NoAnswer:
                await asyncio.sleep(0.02)  # the link has failed; a new one is being made
                continue
            try:
                while True:
                    message = await queue.take(None)
                    assert message is not None
                    role, sender = message.subject.split(".")[-2:]
                    if (heartbeat := decode_heartbeat(role, sender, message.data)) is not None:
                        yield heartbeat
            except NoAnswer:
                continue
            finally:
                await link.unsubscribe(queue)
