"""Faults for the proxies in front of NATS and the store: delay, truncate, refuse and drop."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from itertools import count

from tests.contract.nats_faults import NatsProxy
from tests.contract.proxy import Refusal, ReplyFault

SLOW_SECONDS = 0.3
REFUSALS = {
    "403": (b"HTTP/1.1 403 Forbidden", b"AccessDenied"),
    "500": (b"HTTP/1.1 500 Internal Server Error", b"InternalError"),
    "503": (b"HTTP/1.1 503 Slow Down", b"SlowDown"),
}
BODY = b"<Error><Code>%s</Code><Message>on purpose</Message></Error>"


class SlowLine(NatsProxy):
    """A TCP proxy that delays both directions and preserves order."""

    def __init__(self, target_port: int) -> None:
        super().__init__(target_port)
        self.delay_seconds = 0.0

    async def _pump(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, from_server: bool
    ) -> None:
        with suppress(OSError):
            while piece := await reader.read(65536):
                if self.delay_seconds:
                    await asyncio.sleep(self.delay_seconds)
                if not (from_server and self.drops_replies):
                    writer.write(piece)
        writer.transport.abort()


def refusing(status: str, one_in: int = 2) -> Refusal:
    """Refuses one request in `one_in` without forwarding it."""
    numbers = count()
    status_line, code = REFUSALS[status]
    body = BODY % code
    head = status_line + b"\r\nConnection: close\r\nContent-Length: %d\r\n\r\n" % len(body)

    def refuse(line: bytes) -> bytes | None:
        return head + body if next(numbers) % one_in == 0 else None

    return refuse


def slow(closed: threading.Event) -> ReplyFault:
    """Delays each chunk of a response."""

    def wait(head: bytes, piece: bytes) -> bytes | None:
        closed.wait(SLOW_SECONDS)
        return piece

    return wait


def cut(one_in: int = 2) -> ReplyFault:
    """Truncates one response in `one_in` to its first half."""
    numbers = count()

    def halve(head: bytes, piece: bytes) -> bytes | None:
        if piece.startswith(b"HTTP/1.1 2"):
            return piece[: len(piece) // 2] if next(numbers) % one_in == 0 else piece
        return piece

    return halve


def lose_answers(one_in: int = 2) -> ReplyFault:
    """Drops the response to one successful PUT in `one_in`."""
    numbers = count()

    def lose(head: bytes, piece: bytes) -> bytes | None:
        if head.startswith(b"PUT") and piece.startswith(b"HTTP/1.1 2"):
            return None if next(numbers) % one_in == 0 else piece
        return piece

    return lose


def tampering(corrupt: Callable[[str], None], times: int) -> ReplyFault:
    """Calls `corrupt` on stored deltas before the PUT returns, so before any merge reads them."""
    left = [times]
    lock = threading.Lock()

    def tamper(head: bytes, piece: bytes) -> bytes | None:
        if head.startswith(b"PUT") and b"/delta/" in head and piece.startswith(b"HTTP/1.1 2"):
            with lock:
                if left[0]:
                    left[0] -= 1
                    corrupt(head.split()[1].decode().partition("?")[0])
        return piece

    return tamper
