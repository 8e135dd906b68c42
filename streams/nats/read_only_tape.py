"""The tape for clients that have an account of their own (see `permissions`) and cannot write.

A learner reads its part through two consumers that the operator made for it; it cannot create or
change any. Evaluators and viewers may read all records, but only with one request each.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from typing import NoReturn

from streams.access.permissions import Identity, consumers_of
from streams.envelope import Envelope
from streams.errors import PermissionDenied, ServerUnreachable
from streams.last_known_record import LastKnownRecord
from streams.nats import durable_consumer
from streams.nats.link import ApiError
from streams.nats.reconnecting_link import ReconnectingLink
from streams.nats.tape import JetStreamTape, decode_envelope_at
from streams.tape import BATCH_MAX, AppendOutcome
from streams.times import POLL_SECONDS

CONSUMER_NOT_FOUND = 10014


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

    async def follow(
        self, after: int, learner: str | None = None
    ) -> AsyncGenerator[Envelope, None]:
        """See `Tape.follow`; records arrive slightly later. Cannot filter by learner."""
        assert learner is None, "a learner follows with a LearnerTape"
        last_known = LastKnownRecord(self.run, self._stream, after)
        while True:
            try:
                records = await self.read(last_known.position)
                if not records:
                    await self.check_end(last_known)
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
        self._follow_consumer = durable_consumer.DurableConsumer(link, self._stream, to_follow.name)
        self._read_consumer = durable_consumer.DurableConsumer(link, self._stream, to_read.name)
        self._read_lock = asyncio.Lock()

    async def follow(
        self, after: int, learner: str | None = None
    ) -> AsyncGenerator[Envelope, None]:
        """See `Tape.follow`. Yields this learner's part, whatever `learner` is."""
        last_known = LastKnownRecord(
            self.run, self._stream, 0
        )  # the consumer starts at the first record
        try:
            async with aclosing(
                durable_consumer.follow(self._follow_consumer, self.check_not_shorter)
            ) as messages:
                async for message in messages:
                    record = last_known.advance(
                        decode_envelope_at(message.payload, message.sequence)
                    )
                    if record.position > after:
                        yield record
        except ApiError as error:
            self._raise_no_consumer(error)

    async def read(self, after: int, limit: int = BATCH_MAX) -> list[Envelope]:
        """The learner's part of the records after a position, up to `after + limit`."""
        assert limit >= 1
        try:
            async with self._read_lock:
                messages = await durable_consumer.read(self._read_consumer, after, limit)
        except ApiError as error:
            self._raise_no_consumer(error)
        return [decode_envelope_at(message.payload, message.sequence) for message in messages]

    def _raise_no_consumer(self, error: ApiError) -> NoReturn:
        if error.code != CONSUMER_NOT_FOUND:
            self._raise_missing(error)
        raise self._link.missing(
            f"run {self.run} has no consumer for learner {self._identity.id} at "
            f"{self._link.address}: its operator creates one with "
            "`decodiloco keys --apply --out DIR`"
        ) from None
