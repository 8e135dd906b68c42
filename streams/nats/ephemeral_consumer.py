"""Follows a stream through an ephemeral pull consumer, which is recreated whenever it is lost.

The consumer keeps no state worth saving (in memory, no acknowledgements): the reader's cursor
decides where to continue.
"""

from __future__ import annotations

import asyncio
import json
import secrets
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from typing import Any, NamedTuple

from nats.aio.msg import Msg

from streams.errors import ServerUnreachable, TransientError
from streams.nats.link import Link, Message, NoAnswer, SubscriptionQueue
from streams.nats.reconnecting_link import ReconnectingLink
from streams.times import (
    CONSUMER_SILENCE_SECONDS_MAX,
    HEARTBEAT_SECONDS,
    INACTIVE_SECONDS,
    PULL_EXPIRES_SECONDS,
    nanoseconds,
)
from streams.value import Value

# For a server that fails to create a consumer; doubled from 0.02 s; then: the next attempt.
PULL_PAUSE_SECONDS_MAX = 1.0
BATCH_MESSAGES = 500  # in one request; two requests are kept open
QUEUED_MESSAGES_MAX = 4 * BATCH_MESSAGES  # two batches, and status messages


class StreamMessage(Value):
    """A message as stored in a stream."""

    sequence: int
    subject: str
    payload: bytes


async def follow_stream(
    link: ReconnectingLink,
    stream: str,
    after: int,
    filters: Sequence[str] = (),
    on_open: Callable[[], Awaitable[None]] | None = None,
    region: str = "",
) -> AsyncGenerator[StreamMessage]:
    """Yields the messages after a sequence as they arrive, in order, none twice, without end.

    Survives lost connections and server restarts. A gap in the consumer's own numbering shows that
    a message was lost, also for filtered readers; then the consumer is recreated at the cursor.
    `on_open` is awaited after each such creation, before any message is yielded: only there can a
    stream that was recreated or truncated be noticed. `region` names the JetStream domain of the
    stream if it is not the server's own. Raises ApiError (stream not found), PermissionDenied, and
    TransientError once the link is closed.
    """
    cursor = after
    pause_seconds = 0.0
    while True:
        await asyncio.sleep(pause_seconds)
        pause_seconds = min(2 * pause_seconds + 0.02, PULL_PAUSE_SECONDS_MAX)
        consumer = await _create_consumer(link, stream, region, _consumer_settings(cursor, filters))
        if consumer is None:
            continue
        try:
            if on_open is not None:
                await on_open()
            while (message := await consumer.next_message()) is not None:
                assert message.sequence > cursor
                cursor = message.sequence
                pause_seconds = 0.0
                yield message
        except ServerUnreachable:
            continue
        finally:
            await consumer.delete()


class EphemeralConsumer:
    """One consumer on one link, with two requests open."""

    def __init__(self, link: Link, api: str, consumer: str, queue: SubscriptionQueue) -> None:
        """Wraps the pull consumer "STREAM.NAME", whose messages arrive in `queue`."""
        self._link = link
        self._next_subject = f"{api}.CONSUMER.MSG.NEXT.{consumer}"
        self._delete_subject = f"{api}.CONSUMER.DELETE.{consumer}"
        self._inbox = queue.subject.removesuffix(".*")
        self._queue = queue
        # If the server denies our requests, reading the queue must fail instead of waiting.
        queue.required_subjects.add(self._next_subject.lower())
        self._pending_messages = 0  # how many the open requests may still deliver
        self._requests_sent = 0
        self._received_messages = 0

    async def next_message(self) -> StreamMessage | None:
        """The next message; None when this consumer must be replaced."""
        while True:
            while self._pending_messages <= BATCH_MESSAGES:  # ask ahead, to hide the round trip
                await self._request_batch()
            message = await self._queue.take(CONSUMER_SILENCE_SECONDS_MAX)
            if message is None:
                return None
            is_status = message.subject.startswith(self._inbox)  # records keep their own subjects
            if not is_status:
                return self._accept_next(message)
            if not self._is_alive_after(message):
                return None

    async def delete(self) -> None:
        """Deletes the consumer on the server, which would otherwise do so after a while."""
        try:
            await self._link.unsubscribe(self._queue)
            if not self._link.ended.is_set():
                await self._link.publish(Message(self._delete_subject, b""))
        except TransientError:
            return

    async def _request_batch(self) -> None:
        """Asks the server for another batch of messages, with heartbeats while there are none."""
        body = {
            "batch": BATCH_MESSAGES,
            "expires": nanoseconds(PULL_EXPIRES_SECONDS),
            "idle_heartbeat": nanoseconds(HEARTBEAT_SECONDS),
        }
        self._requests_sent += 1
        self._pending_messages += BATCH_MESSAGES
        await self._link.publish(
            Message(self._next_subject, json.dumps(body).encode()),
            f"{self._inbox}.{self._requests_sent}",
        )

    def _is_alive_after(self, message: Msg) -> bool:
        """Whether the consumer still exists after this status message."""
        headers = message.headers or {}
        status = headers.get("Status", "")
        if status == "100":  # heartbeat
            return True
        undelivered = headers.get("Nats-Pending-Messages", "")
        if status == "408" and undelivered.isdigit():  # a request expired before it was filled
            self._pending_messages -= int(undelivered)
            return True
        return False  # 404, 409, 503: deleted, moved, server shut down, unknown

    def _accept_next(self, message: Msg) -> StreamMessage | None:
        """Counts a delivered message and returns it; None if one before it was lost on the way."""
        delivery = parse_ack_subject(message.reply)
        self._pending_messages -= 1
        self._received_messages += 1
        if delivery.consumer_sequence != self._received_messages:
            return None
        return StreamMessage(delivery.stream_sequence, message.subject, message.data)


class Delivery(NamedTuple):
    """A message's number in its stream and in its consumer, and how many more the consumer has."""

    stream_sequence: int
    consumer_sequence: int
    pending: int


def parse_ack_subject(reply: str) -> Delivery:
    """Reads a message's numbers from its acknowledgement subject.

        $JS.ACK.<stream>.<consumer>.<delivered>.<stream seq>.<consumer seq>.<time>.<pending>

    A domain and an account hash may precede the stream, and a token may follow at the end.
    """
    tokens = reply.split(".")
    has_domain = len(tokens) != 9  # the form above has nine
    first = 7 if has_domain else 5  # the index of <stream seq>
    stream_sequence, consumer_sequence, _, pending = tokens[first : first + 4]
    return Delivery(int(stream_sequence), int(consumer_sequence), int(pending))


async def _create_consumer(
    link: ReconnectingLink, stream: str, region: str, settings: dict[str, Any]
) -> EphemeralConsumer | None:
    """A new consumer, or None if it cannot be made at the moment."""
    live = await link.live_link(None)
    name = settings["name"]
    try:
        queue = await live.subscribe(f"{live.client.new_inbox()}.*", QUEUED_MESSAGES_MAX)
    except NoAnswer:
        return None
    created = False
    try:
        body = {"stream_name": stream, "config": settings}
        await live.idempotent_request(f"CONSUMER.CREATE.{stream}.{name}", body, region)
        created = True
    except NoAnswer:
        return None
    finally:
        if not created:
            await live.unsubscribe(queue)
    return EphemeralConsumer(live, live.api_prefix_for(region), f"{stream}.{name}", queue)


def _consumer_settings(cursor: int, filters: Sequence[str]) -> dict[str, Any]:
    """The config of a consumer in memory that delivers the messages after `cursor`."""
    config: dict[str, Any] = {
        "name": secrets.token_hex(8),
        "ack_policy": "none",
        "deliver_policy": "by_start_sequence",
        "opt_start_seq": cursor + 1,
        "replay_policy": "instant",
        "mem_storage": True,
        "num_replicas": 1,
        "inactive_threshold": nanoseconds(INACTIVE_SECONDS),
    }
    if filters:
        config["filter_subjects"] = list(filters)
    return config
