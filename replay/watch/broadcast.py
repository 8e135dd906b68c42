"""The newest update for all browsers, as a server-sent event.

An update is complete, not a difference. So nothing is queued: a slow browser skips updates, and one
that reconnects needs only the newest.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress

from replay.times import PAGE_READER_SECONDS
from replay.view.moments import Plain
from streams.json_text import to_json

KEEP_ALIVE = b": no change\n\n"


class Broadcast:
    """`readers` counts the connected browsers."""

    def __init__(self) -> None:
        self.readers = 0
        self._message = KEEP_ALIVE
        self._is_last = False
        self._changed = asyncio.Event()

    def publish(self, update: Plain, is_last: bool = False) -> None:
        message = f"retry: 1000\ndata: {to_json(update)}\n\n".encode()
        if message != self._message and not self._is_last:
            self._message, self._is_last = message, is_last
            self._changed.set()
            self._changed = asyncio.Event()

    async def messages(self) -> AsyncIterator[bytes]:
        """The newest message, then later ones up to the last."""
        sent = b""
        while not (self._is_last and sent is self._message):
            if sent is self._message:
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._changed.wait(), PAGE_READER_SECONDS)
            is_new, sent = sent is not self._message, self._message
            yield sent if is_new else KEEP_ALIVE
