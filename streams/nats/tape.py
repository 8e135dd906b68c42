"""The tape as a JetStream stream.

A record's position is its stream sequence, so an append is an atomic batch (ADR-50) whose first
message names the expected last sequence.
"""

from __future__ import annotations

import asyncio
import base64
import itertools
import secrets
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import Any, NoReturn

from streams.chain import LastKnownRecord, truncated_error
from streams.codec import decode_envelope, digest_of, encode_envelope
from streams.envelope import Envelope
from streams.errors import ChainBroken, ServerUnreachable, StreamUnfit
from streams.nats.ephemeral_consumer import follow_stream
from streams.nats.link import STREAM_NOT_FOUND, ApiError, Message, NoResponders, parse_api_reply
from streams.nats.reconnecting_link import ReconnectingLink
from streams.subjects import check_name, tape_filters, tape_stream, tape_subject
from streams.tape import (
    BATCH_MAX,
    STORE_FAILED,
    Appended,
    AppendOutcome,
    AppendRefused,
    AppendUnknown,
)
from streams.times import APPEND_SECONDS, END_CHECK_PAUSE_SECONDS

LINK_SECONDS = 5.0  # for a live link to append on; then: the outcome is unknown: nothing was sent
APPEND_BYTES_PER_SECOND_MIN = 1_000_000
CONCURRENT_READS_MAX = 50
END_CHECKS_MAX = 4  # a deposed leader may still answer for a moment, with old data
RESTORING = "restoring"  # metadata key that is set while the stream is being restored

WRONG_LAST_SEQUENCE = 10071
MESSAGE_NOT_FOUND = 10037
NO_ATOMIC_BATCHES = 10174
BATCH_INCOMPLETE = 10176


class JetStreamTape:
    """A run's tape as a stream: one subject per kind and learner, one sequence for all."""

    def __init__(self, link: ReconnectingLink, run: str) -> None:
        self.run = check_name(run, "run")
        self._link = link
        self._stream = tape_stream(run)
        self._is_known_original = False
        self._sent: dict[tuple[int, bytes], Envelope] = {}  # the last batch, by position and digest

    async def append(self, batch: Sequence[Envelope]) -> AppendOutcome:
        """Stores all of the batch or nothing. Only one batch may be in flight at a time.

        Raises StreamMissing, StreamUnfit and PermissionDenied; and ChainBroken, before anything is
        sent, if the last record is not the one that the batch follows.
        """
        assert 1 <= len(batch) <= BATCH_MAX
        for earlier, later in itertools.pairwise(batch):
            assert later.position == earlier.position + 1
            assert later.previous == earlier.digest
        messages = self._batch_messages(batch)
        # Remember the records, so that reading them back needs no decoding.
        self._sent = {(record.position, record.digest): record for record in batch}
        try:
            await self._check_not_mirror()
            await self._check_predecessor(batch[0])
            link = await self._link.live_link(LINK_SECONDS)
            reply = await link.request(*messages, seconds=_append_timeout_seconds(messages))
            answer = parse_api_reply(self._stream, reply)
        except NoResponders as error:
            with suppress(ServerUnreachable):
                await self.last()  # raises StreamMissing if nobody answered for lack of a stream
            return AppendUnknown(str(error))
        except ServerUnreachable as error:
            return AppendUnknown(str(error))
        except ApiError as error:
            return self._outcome_of(error)
        if answer.get("seq") != batch[-1].position:
            raise ChainBroken(
                batch[-1].position, f"{self._stream} stored it at {answer.get('seq')} instead"
            )
        return Appended(batch[-1].position)

    async def read(self, after: int, limit: int = BATCH_MAX) -> list[Envelope]:
        """At most `limit` records after a position.

        Requests each record with STREAM.MSG.GET, which the stream's leader answers; a direct get
        could be answered by a replica that lags behind our own last append. Use `follow` for many
        records, which is faster. Only a successful append proves the end of a tape: a deposed
        leader may still answer for a moment.
        """
        assert limit >= 1
        if limit > 1:
            limit = min(limit, await self.last() - after)
        records: list[Envelope] = []
        for first in range(after + 1, after + limit + 1, CONCURRENT_READS_MAX):
            positions = range(first, min(first + CONCURRENT_READS_MAX, after + limit + 1))
            answers = await asyncio.gather(
                *map(self._get_record, positions), return_exceptions=True
            )
            for record in answers:
                if isinstance(record, BaseException):
                    raise record
                if record is None:
                    return records
                records.append(record)
        return records

    async def follow(self, after: int, learner: str | None = None) -> AsyncGenerator[Envelope]:
        """Yields the records after a position without end; `learner` skips other learners'.

        Raises StreamMissing, PermissionDenied and Corrupt.
        """
        last_known = LastKnownRecord(self.run, self._stream, after)
        filters = tape_filters(self.run, learner) if learner is not None else []
        check_last_known = partial(self.check_end, last_known)
        try:
            async with aclosing(
                follow_stream(self._link, self._stream, after, filters, check_last_known)
            ) as messages:
                async for message in messages:
                    position = message.sequence
                    if learner is None and position != last_known.position + 1:
                        raise ChainBroken(
                            last_known.position + 1, f"{self._stream} continues at {position}"
                        )
                    yield last_known.advance(self._decode(message.payload, position))
        except ApiError as error:
            self._raise_missing(error)

    async def check_end(self, last_known: LastKnownRecord) -> None:
        """Raises ChainBroken if the last record that was read is no longer in the stream.

        It asks several times, since a deposed stream leader may briefly answer with old data.
        """
        if last_known.position == 0:
            return
        for _ in range(END_CHECKS_MAX):
            found = await self._get_record(last_known.position)
            if found is not None:
                last_known.compare(found)
                return
            await asyncio.sleep(END_CHECK_PAUSE_SECONDS)
        raise truncated_error(self._stream, last_known.position, await self.last())

    async def check_not_shorter(self, position: int) -> None:
        """Raises ChainBroken if the stream still ends before `position` after several checks.

        This replaces `check_end` for clients that may only ask for the stream's length.
        """
        for _ in range(END_CHECKS_MAX):
            found = await self.last()
            if found >= position:
                return
            await asyncio.sleep(END_CHECK_PAUSE_SECONDS)
        raise truncated_error(self._stream, position, found)

    async def last(self) -> int:
        """The position of the newest record, as the stream's leader knows it.

        Raises StreamUnfit while the stream is being restored. Writers and joining learners ask for
        the end first, so none takes a partly restored tape for the whole.
        """
        info = await self._info()
        if (info["config"].get("metadata") or {}).get(RESTORING):
            raise StreamUnfit(
                f"{self._stream} is being restored from the archive: wait until `decodiloco "
                "restore` has finished; if it was stopped, run it again"
            )
        return int(info["state"]["last_seq"])

    def _batch_messages(self, batch: Sequence[Envelope]) -> list[Message]:
        """The NATS messages that append these records, all or none, at exactly their positions.

        No Nats-Msg-Id is needed, as the position is unique. Nats-Expected-Last-Msg-Id is never
        sent: a wrong one freezes a replicated stream permanently.
        """
        batch_id = secrets.token_hex(12)  # new for each attempt: the server may hold half a batch
        messages = []
        for number, envelope in enumerate(batch, start=1):
            headers = {}
            if number == 1:
                headers["Nats-Expected-Last-Sequence"] = str(envelope.position - 1)
            if len(batch) > 1:
                headers["Nats-Batch-Id"] = batch_id
                headers["Nats-Batch-Sequence"] = str(number)
                if number == len(batch):
                    headers["Nats-Batch-Commit"] = "1"
            subject = tape_subject(self.run, envelope.event)
            messages.append(Message(subject, encode_envelope(envelope), headers))
        return messages

    def _outcome_of(self, error: ApiError) -> AppendOutcome:
        """Translates the server's error for an append into an outcome; raises any other error."""
        if error.code == WRONG_LAST_SEQUENCE:
            return AppendRefused(error.description)
        if error.is_full or error.code == STORE_FAILED:
            return AppendUnknown(str(error))  # other replicas may have stored it
        if error.code == NO_ATOMIC_BATCHES:
            raise StreamUnfit(
                f"{self._stream}: allow_atomic is off, but a tape needs atomic batches"
            )
        if error.code == BATCH_INCOMPLETE:
            return AppendUnknown(error.description)
        raise error

    async def _check_not_mirror(self) -> None:
        """Raises StreamUnfit if the server has only a mirror of the tape, which lags behind."""
        if self._is_known_original:
            return
        link = await self._link.live_link(LINK_SECONDS)
        if not link.client.domain:  # mirrors exist only where servers have JetStream domains
            return
        info = await self._info()
        if info["config"].get("mirror"):
            raise StreamUnfit(
                f"{self._stream} at {self._link.address} is a mirror of the tape, which cannot be "
                "written: set here.nats to the hub's servers"
            )
        self._is_known_original = True

    async def _check_predecessor(self, first: Envelope) -> None:
        """Raises ChainBroken unless the batch follows the record before it.

        If the tape is too short, the server refuses the batch.
        """
        position = first.position - 1
        if position == 0:
            return
        last_known = LastKnownRecord(self.run, self._stream, position, first.previous)
        found = await self._get_record(position)
        if found is not None:
            last_known.compare(found)
        elif await self.last() >= position:
            # The record should exist. Either it was deleted, or a deposed stream leader answered.
            await self.check_end(last_known)

    async def _info(self) -> dict[str, Any]:
        try:
            return await self._link.idempotent_request(f"STREAM.INFO.{self._stream}")
        except ApiError as error:
            self._raise_missing(error)

    async def _get_record(self, position: int) -> Envelope | None:
        """The record at a position, or None if the stream has none."""
        try:
            answer = await self._link.idempotent_request(
                f"STREAM.MSG.GET.{self._stream}", {"seq": position}
            )
        except ApiError as error:
            if error.code == MESSAGE_NOT_FOUND:
                return None
            self._raise_missing(error)
        return self._decode(base64.b64decode(answer["message"].get("data", "")), position)

    def _decode(self, payload: bytes, position: int) -> Envelope:
        sent = self._sent.get((position, digest_of(payload))) if self._sent else None
        return sent or decode_envelope_at(payload, position)

    def _raise_missing(self, error: ApiError) -> NoReturn:
        if error.code != STREAM_NOT_FOUND:
            raise error
        raise self._link.missing(
            f"run {self.run} has no tape at {self._link.address}: create it with `decodiloco "
            "open`, or correct the run's name; if it had one, restore it with `decodiloco restore`"
        ) from None


def _append_timeout_seconds(messages: Sequence[Message]) -> float:
    """How long to wait for the reply to an append before reading the tape to learn its outcome.

    Reading is always safe. It is needed if the stream's leader dies with the append in flight, as
    then no reply comes.
    """
    size_bytes = sum(len(message.payload) for message in messages)
    return APPEND_SECONDS + size_bytes / APPEND_BYTES_PER_SECOND_MIN


def decode_envelope_at(payload: bytes, position: int) -> Envelope:
    """Decodes the record at a position. Raises ChainBroken if it carries another position."""
    envelope = decode_envelope(payload)
    if envelope.position != position:
        raise ChainBroken(position, f"found a record numbered {envelope.position}")
    return envelope
