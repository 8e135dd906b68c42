"""Tells an S3 request that moves from one that hangs, and ends only the latter.

A write returns as soon as a socket buffer has the bytes, so progress is read from the kernel: the
bytes that the peer has acknowledged or sent. A proxy or a tunnel acknowledges bytes long before the
server has them. For as long as that can explain a pause, an answer to a probe counts as progress.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
import struct
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, NamedTuple

from aiobotocore.httpsession import AIOHTTPSession

S3_PROGRESS_SECONDS = 0.25  # for an S3 request, between looks at its bytes; then: another look
# For a proxy to pass on an upload, at 2 KiB a second, while the S3 server answers probes; then: the
# request counts as silent.
S3_BUFFERED_SECONDS_MAX = 120.0
BUFFERED_BYTES_PER_SECOND_MIN = 2048
PROBES_PER_SILENCE = 5
_TCP_BYTES = struct.Struct("=120xQQ")  # tcpi_bytes_acked and tcpi_bytes_received of tcp_info
_attempt: ContextVar[WatchedAttempt] = ContextVar("attempt")


class _TcpBytes(NamedTuple):
    """The kernel's counters of a connection: what the peer has acknowledged, and has sent."""

    acknowledged: int
    received: int


@dataclass(slots=True)
class WatchedAttempt:
    """One attempt of a request for `size_bytes`. `on_progress` is called while it moves."""

    size_bytes: int
    silence_seconds_max: float
    on_progress: Callable[[], None]
    _socket: Any = None
    _first: _TcpBytes | None = None
    _last: _TcpBytes | None = None

    async def run[T](
        self, request: Callable[[], Awaitable[T]], probe: Callable[[], Awaitable[bool]]
    ) -> T:
        """Awaits the request. Raises ConnectionError once it has been silent for too long.

        A request is silent while its connection moves no bytes. A proxy may still be passing on
        what it has buffered, though. For as long as that is plausible, `probe` asks whether the
        server answers at all, and an answer ends the silence.
        """
        # Only the request's task inherits this variable, so only its connection is watched.
        token = _attempt.set(self)
        running = asyncio.ensure_future(request())
        _attempt.reset(token)
        probing: asyncio.Future[bool] | None = None
        still_seconds = 0.0  # since bytes last moved
        silent_seconds = 0.0  # since bytes last moved or a probe was answered
        try:
            # Counts polls instead of reading a clock: a pause of this process is no silence.
            while True:
                done, _ = await asyncio.wait({running}, timeout=S3_PROGRESS_SECONDS)
                if done:
                    return running.result()
                still_seconds = 0.0 if self._has_moved() else still_seconds + S3_PROGRESS_SECONDS
                silent_seconds = min(still_seconds, silent_seconds + S3_PROGRESS_SECONDS)
                if probing is not None and probing.done():
                    if probing.result():
                        silent_seconds = 0.0
                    probing = None
                if not silent_seconds:
                    self.on_progress()
                if silent_seconds >= self.silence_seconds_max:
                    raise ConnectionError(f"no byte has moved for {still_seconds:.0f} s")
                is_probe_due = PROBES_PER_SILENCE * silent_seconds >= self.silence_seconds_max
                may_be_buffered = still_seconds < self._buffered_seconds()
                if is_probe_due and may_be_buffered and probing is None:
                    probing = asyncio.ensure_future(probe())
        finally:
            running.cancel()
            if probing is not None:
                probing.cancel()

    def watch(self, connection: Any) -> None:
        """Takes the aiohttp connection that the request is about to use."""
        self._socket = connection.transport and connection.transport.get_extra_info("socket")
        self._first = self._last = _tcp_bytes(self._socket)

    def _has_moved(self) -> bool:
        before = self._last
        self._last = _tcp_bytes(self._socket) or self._last
        return self._last != before

    def _buffered_seconds(self) -> float:
        """How long the request can be on its way without a sign; all of it without counters."""
        if self._first is None or self._last is None:
            return self.size_bytes / BUFFERED_BYTES_PER_SECOND_MIN
        sent_bytes = self._last.acknowledged - self._first.acknowledged
        return min(S3_BUFFERED_SECONDS_MAX, sent_bytes / BUFFERED_BYTES_PER_SECOND_MIN)


class WatchedSession(AIOHTTPSession):  # type: ignore[misc]  # aiobotocore has no types
    """Shows each attempt its connection. Neither aiobotocore nor aiohttp has a hook for that."""

    trusted: ssl.SSLContext | None = None  # replaces botocore's, which needs a file and a host name

    async def _get_session(self, *args: Any, **kwargs: Any) -> Any:
        """The aiohttp session, with its connector patched once to report each connection."""
        session = await super()._get_session(*args, **kwargs)
        is_patched = "connect" in vars(session.connector)
        if not is_patched:
            connect = session.connector.connect
            if self.trusted is not None:  # a TLS context with the certificate of an invitation
                session.connector._ssl = self.trusted

            async def connect_and_watch(*args: Any, **kwargs: Any) -> Any:
                connection = await connect(*args, **kwargs)
                if attempt := _attempt.get(None):
                    attempt.watch(connection)
                return connection

            session.connector.connect = connect_and_watch
        return session


def _tcp_bytes(connected: Any) -> _TcpBytes | None:
    """The counters of a connected socket; None where the kernel does not tell."""
    if sys.platform == "linux" and connected is not None:
        with suppress(OSError, struct.error):
            info = connected.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_BYTES.size)
            acknowledged, received = _TCP_BYTES.unpack(info)
            # The handshake counts as one byte. Sandboxes such as gVisor leave both at 0.
            return _TcpBytes(acknowledged, received) if acknowledged else None
    return None
