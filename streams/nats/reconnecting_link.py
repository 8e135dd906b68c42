"""Keeps a link to a NATS server open: checks it with pings and opens a new one when it fails."""

from __future__ import annotations

import asyncio
import itertools
import sys
import time
from collections.abc import Mapping
from random import SystemRandom  # the global generator is the trainer's, and in checkpoints
from typing import Any

from streams.errors import (
    InvitationRevoked,
    KeyRefused,
    PermissionDenied,
    RunForked,
    ServerUnreachable,
    StreamMissing,
    TransientError,
)
from streams.nats.endpoint import Endpoint
from streams.nats.link import RELOAD_RETRIES, HandshakeCut, Link, NoAnswer
from streams.times import (
    API_SECONDS,
    HEALTHY_SECONDS,
    PING_SECONDS,
    PONG_SECONDS_MAX,
    RECONNECT_PAUSE_SECONDS_MAX,
    REFUSED_PAUSE_SECONDS,
    doubling_pauses,
)

FIRST_CONNECT_SECONDS = 2.0  # for the first link, with retries; then: server unreachable: exit 3
REFUSALS_BEFORE_NOTICE = 8  # of our key, in about 3 s; a reload refuses a valid one only briefly


class ReconnectingLink:
    """A link to one address, opened again when it fails. Belongs to one event loop."""

    def __init__(self, url: str, name: str) -> None:
        """Parses the address and reads its key files; `open` connects."""
        self.endpoint = Endpoint.from_url(url)
        self.address = self.endpoint.address.redacted
        self.name = name
        self._link: Link | None = None
        self._ready = asyncio.Event()
        self._last_pong_seconds = float("-inf")
        self._reconnect_task: asyncio.Task[None] | None = None
        self._last_error = ""
        self._key_refusals = 0  # since the last link
        self._closed = False
        # The server to try first. It is random, so that clients spread over a cluster.
        self._server_index = SystemRandom().randrange(len(self.endpoint.address.servers))

    async def open(self) -> None:
        """Connects for the first time. Raises ServerUnreachable after a few seconds at most.

        Each server is tried once, because one of several may hang. A single server is tried twice,
        because one stalled attempt uses up the time for retries. If any attempt was cut off in its
        handshake, that HandshakeCut is raised: it shows that a server is there.
        """
        deadline = time.monotonic() + FIRST_CONNECT_SECONDS
        attempts_min = max(2, len(self.endpoint.address.servers))
        cut: HandshakeCut | None = None
        refusals = 0
        for attempts in itertools.count(1):
            try:
                self._use_link(await self._open_link())
                break
            except KeyRefused:  # a server that reloads its config briefly refuses valid keys too
                refusals += 1
                if refusals > RELOAD_RETRIES:
                    raise
            except ServerUnreachable as error:
                cut = error if isinstance(error, HandshakeCut) else cut
                if attempts >= attempts_min and time.monotonic() > deadline:
                    raise cut or error from None
            await asyncio.sleep(REFUSED_PAUSE_SECONDS)
        self._reconnect_task = asyncio.create_task(
            self._keep_connected(), name=f"nats link of {self.name}"
        )
        self._reconnect_task.add_done_callback(lambda _: self._ready.set())  # wakes `live_link`

    async def close(self) -> None:
        """Closes the link; its followers raise TransientError."""
        self._closed = True
        if self._reconnect_task is not None:
            self._reconnect_task.cancel()
            await asyncio.gather(self._reconnect_task, return_exceptions=True)
        if self._link is not None:
            await self._link.close()
        self._ready.set()

    def is_healthy(self) -> bool:
        """Whether the server has answered a ping recently."""
        return (
            self.live_link_now() is not None
            and time.monotonic() - self._last_pong_seconds < HEALTHY_SECONDS
        )

    def live_link_now(self) -> Link | None:
        """The live link, or None if there is none at the moment."""
        link = self._link
        if self._closed or link is None or link.ended.is_set():
            return None
        return link

    async def live_link(self, seconds: float | None = API_SECONDS) -> Link:
        """Waits for a live link, at most `seconds`, then raises ServerUnreachable.

        Raises TransientError once the link is closed.
        """
        try:
            if not self._ready.is_set():  # spares most requests a timer
                async with asyncio.timeout(seconds):
                    await self._ready.wait()
        except TimeoutError:
            reason = self._last_error or "no connection"
            if invitation := self.endpoint.invitation:
                raise ServerUnreachable(invitation.describe_silence(reason)) from None
            raise ServerUnreachable(
                f"no NATS server answers at {self.address} ({reason}): is it running?"
            ) from None
        self._check_open()
        assert self._link is not None
        return self._link

    def _check_open(self) -> None:
        if not self._closed and self._reconnect_task is not None and self._reconnect_task.done():
            self._reconnect_task.result()  # raises InvitationRevoked, RunForked, or a bug
        if self._closed:
            raise TransientError(f"the connection to {self.address} was closed")

    def missing(self, message: str) -> StreamMissing:
        """The error for a stream or consumer that is not there. A guest can only wait for it."""
        invitation = self.endpoint.invitation
        return StreamMissing(invitation.describe_unopened() if invitation else message)

    async def api_request(
        self,
        call: str,
        body: Mapping[str, Any] | None = None,
        seconds: float = API_SECONDS,
        region: str = "",
    ) -> dict[str, Any]:
        """A JetStream API request on the live link; see `Link.api_request`."""
        link = await self.live_link(seconds)
        return await link.api_request(call, body, seconds, region=region)

    async def idempotent_request(
        self, call: str, body: Mapping[str, Any] | None = None, region: str = ""
    ) -> dict[str, Any]:
        """An API request that may be carried out twice. If the link ends, the next repeats it."""
        deadline = time.monotonic() + API_SECONDS
        seconds = float(API_SECONDS)
        while True:
            link = await self.live_link(seconds)
            try:
                return await link.idempotent_request(call, body, region)
            except NoAnswer:
                seconds = deadline - time.monotonic()
                if not link.ended.is_set() or self._closed or seconds <= 0:
                    raise

    async def _open_link(self) -> Link:
        servers = self.endpoint.address.servers
        first = self._server_index = (self._server_index + 1) % len(servers)
        link = Link(self.name, self.endpoint, self._ready.clear)
        await link.open([*servers[first:], *servers[:first]])
        return link

    def _use_link(self, link: Link) -> None:
        self._link = link
        self._key_refusals = 0
        self._last_pong_seconds = time.monotonic()
        if not link.ended.is_set():
            self._ready.set()

    async def _keep_connected(self) -> None:
        """Reconnects whenever the link fails, until `close`.

        It gives up only if our invitation was revoked, or a fork has replaced the run.
        """
        while True:
            link = self._link
            assert link is not None
            self._last_error = await self._ping_until_failed(link)
            link.end(self._last_error)
            await link.close()
            pauses = doubling_pauses(0.02, RECONNECT_PAUSE_SECONDS_MAX)
            while not self._closed:
                try:
                    self._use_link(await self._open_link())
                    break
                except InvitationRevoked, RunForked:
                    raise
                except TransientError as error:
                    if not isinstance(error, ServerUnreachable):
                        self._note_refusal(error)
                await asyncio.sleep(next(pauses) * SystemRandom().uniform(0.5, 1.5))
            if self._closed:
                return

    def _note_refusal(self, error: TransientError) -> None:
        """Keeps the error, and says once that the server wants other keys: that is no outage."""
        if isinstance(error, KeyRefused):
            self._key_refusals += 1
            if self._key_refusals == REFUSALS_BEFORE_NOTICE:
                sys.stderr.write(f"{error}\n")
        is_foreign = isinstance(error, PermissionDenied) and not isinstance(error, KeyRefused)
        if is_foreign and self.endpoint.invitation and str(error) != self._last_error:
            sys.stderr.write(f"{error}. Stop this learner before you use a new invitation\n")
        self._last_error = str(error)

    async def _ping_until_failed(self, link: Link) -> str:
        """Pings until the link fails; returns the reason."""
        ended = asyncio.create_task(link.ended.wait())
        ping: asyncio.Task[float] | None = None
        try:
            while True:
                ping = asyncio.create_task(link.client.rtt(3600))  # the time-out is ours, below
                # If this process was paused, the time may be up with the answer still unread. A
                # short second wait gives it a chance.
                for timeout_seconds in (PONG_SECONDS_MAX, 0.2):
                    done, _ = await asyncio.wait(
                        {ping, ended},
                        timeout=timeout_seconds,
                        return_when=asyncio.FIRST_COMPLETED,
                    )
                    if done:
                        break
                if ended.done():
                    return link.reason
                if not ping.done():
                    return f"no answer to a ping in {PONG_SECONDS_MAX:.0f} s"
                if ping.exception() is not None:
                    return f"the ping failed: {ping.exception()}"
                self._last_pong_seconds = time.monotonic()
                await asyncio.wait({ended}, timeout=PING_SECONDS)
        finally:
            ended.cancel()
            if ping is not None:
                ping.cancel()
