"""Heartbeats as plain NATS messages, neither stored nor acknowledged."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator

from streams.heartbeats import QUEUED_HEARTBEATS_MAX, Heartbeat, decode_heartbeat, encode_heartbeat
from streams.link import Message, NoAnswer
from streams.permissions import heartbeat_filter
from streams.reconnecting_link import ReconnectingLink
from streams.subjects import check_name, heartbeat_subject


class NatsHeartbeats:
    """`Heartbeats` on core NATS; they are not stored."""

    def __init__(self, link: ReconnectingLink, run: str) -> None:
        self.run = check_name(run, "run")
        self._link = link

    async def send(self, heartbeat: Heartbeat) -> None:
        link = self._link.live_link_now()
        if link is None:
            return
        subject = heartbeat_subject(self.run, heartbeat.role, heartbeat.sender)
        link.check_allowed(subject)
        try:
            await link.publish(Message(subject, encode_heartbeat(heartbeat)))
        except NoAnswer:
            return

    async def listen(self) -> AsyncGenerator[Heartbeat, None]:
        key = self._link.endpoint.key
        subject = heartbeat_filter(self.run, key.identity if key else None)
        while True:
            link = await self._link.live_link(None)
            try:
                queue = await link.subscribe(subject, QUEUED_HEARTBEATS_MAX)
            except NoAnswer:
                await asyncio.sleep(0.02)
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

    async def close(self) -> None:
        """Does nothing: the caller owns the connection."""
