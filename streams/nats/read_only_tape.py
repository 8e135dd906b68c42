"""The tape for clients that have an account of their own (see `permissions`) and cannot write.

A learner reads its part through two consumers that the operator made for it; it cannot create or
change any. Evaluators and viewers may read all records, but only with one request each.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from random import SystemRandom  # the global generator is the trainer's, and in checkpoints
from typing import NoReturn

from streams.access.permissions import Identity, consumers_of
from streams.chain import LastKnownRecord, altered_error
from streams.codec import digest_of
from streams.envelope import Envelope
from streams.errors import PermissionDenied, ServerUnreachable
from streams.nats.ephemeral_consumer import BATCH_MESSAGES, StreamMessage, parse_ack_subject
from streams.nats.link import ApiError, Link, Message, NoAnswer, SubscriptionQueue
from streams.nats.reconnecting_link import ReconnectingLink
from streams.nats.tape import JetStreamTape, decode_envelope_at
from streams.tape import BATCH_MAX, AppendOutcome

RESET_SECONDS = 1.0  # for a durable consumer to be reset; then: a check whether it exists
FOLLOW_SECONDS = 5.0  # for the records of a learner's request; then: the request is repeated
READ_SECONDS = 2.0  # for each record that a durable consumer has; then: the read is repeated
# For another incarnation on the same consumer; random from 0 s; then: the next request.
SHARED_CONSUMER_PAUSE_SECONDS_MAX = 0.3
POLL_SECONDS = 0.2  # for a record on a polled tape; then: the next poll
CONSUMER_NOT_FOUND = 10014

WAITING_REQUESTS_MAX = 1  # that a consumer accepts at once; `DurableConsumer` says why
READ_ATTEMPTS = 5

_SECOND = 1_000_000_000


class _ReadOnlyTape(JetStreamTape):
    """Refuses to append."""

    def __init__(self, link: ReconnectingLink, run: str, identity: Identity) -> None:
        super().__init__(link, run)
        self._identity = identity

    async def append(self, batch: Sequence[Envelope]) -> AppendOutcome:
        """Raises PermissionDenied: the account has no access to the tape's subjects."""
        raise PermissionDenied(
            self._link.endpoint.denied_message(self._link.name, f"write the tape of run {self.run}")
        )


class PolledTape(_ReadOnlyTape):
    """The whole tape, requested record by record: for evaluators and viewers."""

    async def follow(self, after: int, learner: str | None = None) -> AsyncGenerator[Envelope]:
        """Yields the records after a position without end, by polling. It cannot filter."""
        assert learner is None, "a learner follows with a LearnerTape"
        last_known = LastKnownRecord(self.run, self._stream, after)
        while True:
            try:
                records = await self.read(last_known.position)
                if not records:
                    await self.check_end(last_known)  # raises if the tape has lost records
            except ServerUnreachable:  # the link reconnects by itself
                records = []
            for record in records:
                yield last_known.advance(record)
            if not records:
                await asyncio.sleep(POLL_SECONDS)


class LearnerTape(_ReadOnlyTape):
    """One learner's part of the tape, read through the consumers that were made for it."""

    def __init__(self, link: ReconnectingLink, run: str, identity: Identity) -> None:
        super().__init__(link, run, identity)
        to_follow, to_read = consumers_of(identity)
        self._follow_consumer = DurableConsumer(link, self._stream, to_follow.name)
        self._read_consumer = DurableConsumer(link, self._stream, to_read.name)
        self._read_lock = asyncio.Lock()

    async def follow(self, after: int, learner: str | None = None) -> AsyncGenerator[Envelope]:
        """Yields the run's events and this learner's own after a position, without end.

        `learner` is ignored: the consumer on the server has fixed filters.
        """
        last_known = LastKnownRecord(self.run, self._stream, 0)  # always read from the start
        try:
            async with aclosing(follow(self._follow_consumer, self.check_not_shorter)) as messages:
                async for message in messages:
                    record = last_known.advance(
                        decode_envelope_at(message.payload, message.sequence)
                    )
                    if record.position > after:
                        yield record
        except ApiError as error:
            self._raise_no_consumer(error)

    async def read(self, after: int, limit: int = BATCH_MAX) -> list[Envelope]:
        """The run's events and this learner's own after a position, up to `after + limit`."""
        assert limit >= 1
        try:
            async with self._read_lock:
                messages = await read(self._read_consumer, after, limit)
        except ApiError as error:
            self._raise_no_consumer(error)
        return [decode_envelope_at(message.payload, message.sequence) for message in messages]

    def _raise_no_consumer(self, error: ApiError) -> NoReturn:
        """Raises StreamMissing if the consumer or the stream is missing, else `error` itself."""
        if error.code != CONSUMER_NOT_FOUND:
            self._raise_missing(error)
        raise self._link.missing(
            f"run {self.run} has no consumer for learner {self._identity.id} at "
            f"{self._link.address}: its operator creates one with "
            "`decodiloco keys --apply --out DIR`"
        ) from None


@dataclass(frozen=True, slots=True)
class DurableConsumer:
    """A named consumer that the operator has made for one learner, and that persists on the server.

    Two incarnations of a learner may read at the same time, and each resets the consumer under the
    other. So the consumer allows one waiting request, and each request directly follows a reset to
    the last known record and must return that record first. If the other incarnation interferes,
    the consumer's numbering or the first record shows it, and no record is skipped silently.
    """

    link: ReconnectingLink
    stream: str
    name: str


async def follow(
    consumer: DurableConsumer, on_open: Callable[[int], Awaitable[None]]
) -> AsyncGenerator[StreamMessage]:
    """Yields all records of the consumer from the first on, in order, none twice.

    Each request resets the consumer to the last record that was yielded, which must come again
    unchanged; at first that is record 1, so it must match the consumer's filters. `on_open` is
    awaited with that record's sequence after each request. Raises ApiError (no such consumer),
    PermissionDenied, ChainBroken for an altered stream, and TransientError once the link is closed.
    """
    cursor = 0
    payload = b""  # of the record at `cursor`
    while True:
        try:
            link = await consumer.link.live_link(None)
            await _reset(link, consumer, max(cursor, 1))
            queue = await _request(link, consumer, BATCH_MESSAGES, FOLLOW_SECONDS)
            try:
                await on_open(cursor)
                async for message in _receive_batch(queue, max(cursor, 1)):
                    if message.sequence > cursor:
                        cursor = message.sequence
                        payload = message.payload
                        yield message
                    elif message.sequence == cursor and message.payload != payload:
                        expected = digest_of(payload)
                        found = digest_of(message.payload)
                        raise altered_error(consumer.stream, cursor, expected, found)
            finally:
                await link.unsubscribe(queue)
        except ServerUnreachable:
            # An old and a restarted process of one learner may be competing for the consumer.
            # The pause is random, so that neither always wins.
            await asyncio.sleep(SystemRandom().uniform(0.0, SHARED_CONSUMER_PAUSE_SECONDS_MAX))


async def read(consumer: DurableConsumer, after: int, limit: int) -> list[StreamMessage]:
    """Reads the consumer's records after a sequence, up to `after + limit`.

    Raises NoAnswer if another process of the same learner, which shares the consumer, interferes
    in every attempt.
    """
    for attempt in range(READ_ATTEMPTS):
        try:
            return await _read_once(await consumer.link.live_link(), consumer, after, limit)
        except NoAnswer:
            if attempt + 1 == READ_ATTEMPTS:
                raise
        await asyncio.sleep(0.05 * attempt)
    raise AssertionError("unreachable: the last attempt returns or raises")


async def _read_once(
    link: Link, consumer: DurableConsumer, after: int, limit: int
) -> list[StreamMessage]:
    """Resets the consumer, and reads its records after `after` up to `after + limit`.

    Another process of the same learner (an incarnation) may reset the consumer meanwhile. The
    server's counters in each message show that, and NoAnswer is raised.
    """
    available = await _reset(link, consumer, after + 1)
    count = min(available, limit)
    found: list[StreamMessage] = []
    if not count:
        return found
    queue = await _request(link, consumer, count, READ_SECONDS)
    try:
        for number in range(1, count + 1):
            message = await queue.take(READ_SECONDS)
            if message is None or _is_status(message.subject, queue):
                raise NoAnswer(f"{consumer.name} did not deliver the records that it has")
            sequence, delivered, pending = parse_ack_subject(message.reply)
            # `pending` counts the records still to come. New records can only increase it.
            if delivered != number or pending < available - number:
                raise NoAnswer(f"another incarnation reads through {consumer.name}")
            if sequence > after + limit:
                break
            found.append(StreamMessage(sequence, message.subject, message.data))
        return found
    finally:
        await link.unsubscribe(queue)


async def _reset(link: Link, consumer: DurableConsumer, first: int) -> int:
    """Resets the consumer to a sequence; returns how many messages it then has.

    A reset of a missing consumer gets no answer, so CONSUMER.INFO, which is answered, tells the
    cause.
    """
    link.require_version("learners with keys")
    name = f"{consumer.stream}.{consumer.name}"
    try:
        answer = await link.api_request(f"CONSUMER.RESET.{name}", {"seq": first}, RESET_SECONDS)
    except NoAnswer:
        await link.api_request(f"CONSUMER.INFO.{name}")
        raise
    return int(answer.get("num_pending", 0))


async def _request(
    link: Link, consumer: DurableConsumer, batch: int, seconds: float
) -> SubscriptionQueue:
    """Asks the consumer for `batch` messages within `seconds`; returns the queue that gets them."""
    subject = f"{link.endpoint.api_prefix}.CONSUMER.MSG.NEXT.{consumer.stream}.{consumer.name}"
    queue = await link.subscribe(f"{link.client.new_inbox()}.*", batch + 1)
    queue.required_subjects.add(subject.lower())  # the queue fails if this subject is denied
    # Ask for no idle heartbeats: with them the server does not report a refused request.
    body = {"batch": batch, "expires": int(seconds * _SECOND)}
    reply = queue.subject.replace("*", "1")  # any subject that the queue's wildcard matches
    await link.publish(Message(subject, json.dumps(body).encode()), reply)
    return queue


async def _receive_batch(queue: SubscriptionQueue, first: int) -> AsyncGenerator[StreamMessage]:
    """Yields the messages of one pull request, from sequence `first` on, until it expires.

    Raises NoAnswer if one is missing, as when another process of the same learner (an incarnation)
    uses the consumer at the same time.
    """
    received = 0
    while received < BATCH_MESSAGES:
        message = await queue.take(FOLLOW_SECONDS + READ_SECONDS)
        if message is None:
            raise NoAnswer("the request was lost")
        if _is_status(message.subject, queue):
            if (message.headers or {}).get("Status") == "408":  # the request has expired
                return
            raise NoAnswer("another incarnation's request is waiting")
        sequence, number, _ = parse_ack_subject(message.reply)
        received += 1
        if number != received or (received == 1 and sequence != first):
            raise NoAnswer("another incarnation reads through this consumer")
        yield StreamMessage(sequence, message.subject, message.data)


def _is_status(subject: str, queue: SubscriptionQueue) -> bool:
    return subject.startswith(queue.subject.removesuffix("*"))
