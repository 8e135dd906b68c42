"""The inbox of a region as a JetStream stream. A message is stored durably, and only once."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from typing import Any, NoReturn

from blake3 import blake3

from streams.codec import encode_event
from streams.envelope import Source
from streams.errors import ServerUnreachable, StreamUnfit, TransientError
from streams.events import LearnerMessage, sender_of
from streams.inbox import InboxMessage
from streams.nats.ephemeral_consumer import follow_stream
from streams.nats.link import (
    STREAM_NOT_FOUND,
    ApiError,
    Link,
    Message,
    NoAnswer,
    NoResponders,
    parse_api_reply,
)
from streams.nats.reconnecting_link import ReconnectingLink
from streams.subjects import check_name, inbox_stream, inbox_subject
from streams.tape import HOST_FULL, ONLY_READS
from streams.times import API_RETRY_SECONDS, SEND_ATTEMPT_SECONDS, SEND_SECONDS, doubling_pauses


class JetStreamInbox:
    """A region's inbox as a stream. Messages are deleted after a week."""

    def __init__(self, link: ReconnectingLink, run: str, region: str) -> None:
        self.run = check_name(run, "run")
        self.region = check_name(region, "region")
        self._link = link
        self._stream = inbox_stream(run, region)

    async def inbox_id(self) -> str:
        """The id in the stream's metadata. Raises StreamMissing."""
        return inbox_id_of(await self._info())

    async def send(self, message: LearnerMessage) -> int:
        """Sends a message until the server has stored it durably; returns its sequence.

        Retries for some seconds under the same message id, also across a server restart. Raises
        TransientError if the message may not have arrived: the caller keeps it and sends it again.
        """
        subject = inbox_subject(self.run, self.region, sender_of(message), message)
        return await self._publish(subject, encode_event(message))

    async def send_raw(self, sender: str, kind: str, payload: bytes) -> int:
        """Sends any bytes under any sender and kind, as a faulty or hostile client could."""
        return await self._publish(f"in.{self.run}.{self.region}.{sender}.{kind}", payload)

    async def follow(self, after: int) -> AsyncGenerator[InboxMessage]:
        """Yields the messages after a sequence, as `Inbox.follow`; skips those that have expired.

        Raises StreamMissing, and StreamUnfit if the inbox was recreated or ends before the cursor:
        its sequences then belong to other messages.
        """
        inbox_id = ""
        sequence = after

        async def check_same_stream() -> None:
            """Raises StreamUnfit if the stream was truncated or recreated since it was read."""
            nonlocal inbox_id
            info = await self._info()
            found = inbox_id_of(info)
            last = int(info["state"]["last_seq"])
            inbox_id = inbox_id or found
            if last < sequence:
                raise StreamUnfit(
                    f"{self._stream} ends at {last}, but message {sequence} was already read: the "
                    "server has lost messages; delete the stream and create the run again"
                )
            if found != inbox_id:
                raise StreamUnfit(
                    f"{self._stream} was recreated (its id was {inbox_id}, now {found}): "
                    "follow it from its start"
                )

        try:
            messages = follow_stream(
                self._link, self._stream, after, (), check_same_stream, self.region
            )
            async with aclosing(messages) as stream:
                async for message in stream:
                    sender, kind = message.subject.split(".")[-2:]
                    sequence = message.sequence
                    source = Source(self.region, inbox_id, sequence)
                    yield InboxMessage(source, sender, kind, message.payload)
        except ApiError as error:
            self._raise_missing(error)

    async def _info(self) -> dict[str, Any]:
        try:
            return await self._link.idempotent_request(
                f"STREAM.INFO.{self._stream}", region=self.region
            )
        except ApiError as error:
            self._raise_missing(error)

    async def _publish(self, subject: str, payload: bytes) -> int:
        """Publishes with an id derived from subject and payload, so that a retry is stored once."""
        message_id = blake3(subject.encode() + b"\0" + payload).hexdigest()[:32]
        message = Message(subject, payload, {"Nats-Msg-Id": message_id})
        loop = asyncio.get_running_loop()
        deadline = loop.time() + SEND_SECONDS
        pauses = doubling_pauses(0.02, 0.5)
        first_link = self._link.live_link_now()  # only for the hint in the final error
        while True:
            left_seconds = max(0.05, deadline - loop.time())
            try:
                link = await self._link.live_link(left_seconds)
                reply = await link.request(message, seconds=min(SEND_ATTEMPT_SECONDS, left_seconds))
                return int(parse_api_reply(subject, reply)["seq"])
            except NoResponders:
                first_link = None  # the server has answered, so that hint does not apply
                with suppress(ServerUnreachable):
                    await self.inbox_id()  # raises StreamMissing if the stream does not exist
            except ServerUnreachable:
                pass
            if loop.time() > deadline:
                raise NoAnswer(
                    f"run {self.run}: no answer from inbox {self._stream} at {self._link.address} "
                    f"within {SEND_SECONDS:.0f} s; the message may be sent again"
                    f"{await self._explain_silence(first_link)}"
                )
            await asyncio.sleep(next(pauses))

    async def _explain_silence(self, link: Link | None) -> str:
        """A sentence to append to the error for unanswered sends; empty if there is none.

        If the connection has lasted through all attempts and the stream answers a read, the server
        is up but does not store, which suggests a full disk.
        """
        if link is not None and not link.ended.is_set():
            with suppress(TransientError):
                call = f"STREAM.INFO.{self._stream}"
                await link.api_request(call, seconds=API_RETRY_SECONDS, region=self.region)
                return f". {HOST_FULL if link.endpoint.invitation else ONLY_READS}"
        return ""

    def _raise_missing(self, error: ApiError) -> NoReturn:
        if error.code != STREAM_NOT_FOUND:
            raise error
        raise self._link.missing(
            f"run {self.run} has no inbox {self.region!r} at {self._link.address}: create the run "
            "with `decodiloco open`, or correct `region`"
        ) from None


def inbox_id_of(info: dict[str, Any]) -> str:
    """The random id that an inbox's stream got at its creation, stored as "life" in its metadata.

    It tells a recreated stream from the original. Raises StreamUnfit if it is missing.
    """
    inbox_id = info["config"].get("metadata", {}).get("life")
    if not inbox_id:
        raise StreamUnfit(
            f"{info['config']['name']}: metadata.life is missing: the stream was not created by "
            "`decodiloco open`"
        )
    return str(inbox_id)
