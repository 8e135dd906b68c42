"""Remote calls as plain NATS requests and replies. Nothing is stored."""

from __future__ import annotations

import asyncio

from streams.calls import CALL_BYTES_MAX, CallHandler
from streams.link import Link, Message, NoAnswer
from streams.reconnecting_link import ReconnectingLink
from streams.subjects import check_name, merge_subject
from streams.times import CALL_SECONDS

PENDING_CALLS_MAX = 1000  # requests that wait for a handler; when full, the oldest are dropped


class NatsCalls:
    """Remote calls among the processes of a run, with one subject per name."""

    def __init__(self, link: ReconnectingLink, run: str) -> None:
        self.run = check_name(run, "run")
        self._link = link

    async def call(self, name: str, request: bytes) -> bytes | None:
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
        subject = merge_subject(self.run, name)
        while True:
            try:
                await self._serve_on(await self._link.live_link(None), subject, handler)
            except NoAnswer:
                await asyncio.sleep(0.02)

    async def _serve_on(self, link: Link, subject: str, answerer: CallHandler) -> None:
        """Replies to requests on one link until it closes, which raises NoAnswer."""
        queue = await link.subscribe(subject, PENDING_CALLS_MAX)
        try:
            while True:
                message = await queue.take(None)
                assert message is not None
                if message.reply and len(message.data) <= CALL_BYTES_MAX:
                    await link.publish(Message(message.reply, answerer(message.data)))
        finally:
            await link.unsubscribe(queue)
