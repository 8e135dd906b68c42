"""Accepts a gateway's connections, and limits those that have not proven an invitation.

Such a connection is ended by `shutdown`, which whatever reads it takes as the peer's close.
"""

from __future__ import annotations

import asyncio
import resource
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Literal

from decodiloco.config.times import GATEWAY_ACCEPT_PAUSE_SECONDS, GATEWAY_PROOF_SECONDS
from decodiloco.process.logs import get_logger

UNPROVEN_MAX = 512  # and at most half of the descriptors; one with TLS takes 0.3 MB
GUEST_CONNECTIONS_MAX = 32  # that one machine opens at once
DESCRIPTORS_WANTED = 10_240  # the most that macOS grants

Stage = Literal["silent", "handshake", "request"]


@dataclass(eq=False, slots=True)
class _Unproven:
    """`descriptor` is kept because a socket that its peer has closed no longer tells it."""

    socket: socket.socket
    descriptor: int
    group: tuple[str, Stage]  # with the peer's address
    deadline: asyncio.TimerHandle


class Acceptor:
    """At the cap, the oldest of the largest group with one address and one stage gives way.

    So a flood displaces itself. It reaches a guest only if it has the guest's address, as behind a
    tunnel, stops at its stage, and brings the whole cap within the guest's round trip.
    """

    def __init__(self, protocol: Callable[[], asyncio.Protocol], tls: ssl.SSLContext) -> None:
        self._protocol, self._tls = protocol, tls
        self._loop = asyncio.get_running_loop()
        self._cap = min(UNPROVEN_MAX, _raise_descriptor_limit() // 2)
        self._unproven: dict[int, _Unproven] = {}  # by descriptor
        self._groups: dict[tuple[str, Stage], list[_Unproven]] = {}
        self._handshakes: set[asyncio.Task[None]] = set()
        self._has_warned = False

    async def serve(self, listening: socket.socket) -> None:
        """Accepts until it is cancelled."""
        listening.setblocking(False)
        listening.listen(socket.SOMAXCONN)
        while True:
            try:
                accepted, peer = await self._loop.sock_accept(listening)
            except OSError as error:
                self._warn(f"cannot accept a connection: {error.strerror}")
                await asyncio.sleep(GATEWAY_ACCEPT_PAUSE_SECONDS)
                continue
            self._admit(accepted, peer[0])
            await asyncio.sleep(0)  # closes what gave way, and serves the guests

    def release(self, descriptor: int) -> None:
        """Lifts the limits from a connection: it has proven an invitation, or has ended."""
        if found := self._unproven.pop(descriptor, None):
            found.deadline.cancel()
            self._leave_group(found)
            self._has_warned &= bool(self._unproven)

    def _admit(self, accepted: socket.socket, address: str) -> None:
        descriptor = accepted.fileno()
        self.release(descriptor)
        if len(self._unproven) >= self._cap:
            oldest = max(self._groups.values(), key=_crowding)[0]
            self._warn(f"drops connections without an invitation, first of {oldest.group[0]}")
            self._drop(oldest.descriptor)
        deadline = self._loop.call_later(GATEWAY_PROOF_SECONDS, self._drop, descriptor)
        new = _Unproven(accepted, descriptor, (address, "silent"), deadline)
        self._unproven[descriptor] = new
        self._groups.setdefault(new.group, []).append(new)
        self._loop.add_reader(descriptor, self._on_readable, new)

    def _drop(self, descriptor: int) -> None:
        with suppress(OSError):
            self._unproven[descriptor].socket.shutdown(socket.SHUT_RDWR)
        self.release(descriptor)

    def _on_readable(self, each: _Unproven) -> None:
        self._loop.remove_reader(each.descriptor)
        has_spoken = False  # TLS costs too much for one that has only closed
        with suppress(OSError):
            has_spoken = bool(each.socket.recv(1, socket.MSG_PEEK))
        if has_spoken and self._advance(each, "handshake"):
            self._handshakes.add(task := self._loop.create_task(self._shake_hands(each)))
            task.add_done_callback(self._handshakes.discard)
        else:
            each.socket.close()
            self.release(each.descriptor)

    async def _shake_hands(self, each: _Unproven) -> None:
        with suppress(OSError):
            await self._loop.connect_accepted_socket(self._protocol, each.socket, ssl=self._tls)
            self._advance(each, "request")

    def _advance(self, each: _Unproven, stage: Stage) -> bool:
        """False if it was dropped or proven meanwhile."""
        if is_unproven := self._unproven.get(each.descriptor) is each:
            self._leave_group(each)
            each.group = each.group[0], stage
            self._groups.setdefault(each.group, []).append(each)
        return is_unproven

    def _leave_group(self, each: _Unproven) -> None:
        self._groups[each.group].remove(each)
        if not self._groups[each.group]:
            del self._groups[each.group]

    def _warn(self, text: str) -> None:
        """Once for each flood."""
        if not self._has_warned:
            get_logger("gateway").warning(text)
        self._has_warned = True


def _crowding(group: list[_Unproven]) -> tuple[int, float]:
    """Among groups that a guest could have, as in a flood from many addresses, age decides."""
    return max(len(group), GUEST_CONNECTIONS_MAX), -group[0].deadline.when()


def _raise_descriptor_limit() -> int:
    """Returns the soft limit that holds afterwards."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = DESCRIPTORS_WANTED if hard == resource.RLIM_INFINITY else min(hard, DESCRIPTORS_WANTED)
    with suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, wanted), hard))
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]
