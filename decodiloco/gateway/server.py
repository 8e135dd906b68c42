"""Serves invited machines over TLS: NATS as a WebSocket, and the run's folder store as S3.

A request without an invitation's secret gets an empty 401 and reaches neither.

`Acceptor` accepts a gateway's connections, and limits those that have not proven an invitation.
Such a connection is ended by `shutdown`, which whatever reads it takes as the peer's close.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import logging
import os
import re
import resource
import socket
import ssl
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from typing import Literal
from urllib.parse import urlsplit

from aiohttp import WSMsgType, web

from decodiloco.config.times import GATEWAY_PROOF_SECONDS
from decodiloco.gateway.access import AccessFolder
from decodiloco.gateway.s3 import BODY_BYTES_MAX, S3Service, s3_error
from decodiloco.process.logs import get_logger
from streams.access.current_run import RUN_PATH
from streams.access.invitation import RUN_HEADER
from streams.access.key_file import Key, gateway_secret
from streams.errors import Failure

GATEWAY_IDLE_SECONDS = 60.0  # for the next request on a gateway's connection; then: it is closed
GATEWAY_STOP_SECONDS = 1.0  # for the requests of a gateway that stops; then: they are cancelled
GATEWAY_ACCEPT_PAUSE_SECONDS = 0.1  # for a gateway without free descriptors; then: it accepts again
GATEWAY_SWEEP_SECONDS = 1.0  # for an upload to expire or be revoked; then: another look
CHUNK_BYTES = 256 * 1024
DISK_THREADS = 32  # writes that wait for a slow disk must not hold up reads

_BEARER = re.compile(r"Bearer (?P<key>\w+):(?P<proof>\w+)", re.ASCII)
_SIGNED = re.compile(
    r"AWS4-HMAC-SHA256 Credential=(?P<key>\w+)/(?P<scope>[\w/-]+), ?"
    r"SignedHeaders=(?P<headers>[\w;-]+), ?Signature=(?P<proof>\w+)",
    re.ASCII,
)

UNPROVEN_MAX = 512  # and at most half of the descriptors; one with TLS takes 0.3 MB
GUEST_CONNECTIONS_MAX = 32  # that one machine opens at once
DESCRIPTORS_WANTED = 10_240  # the most that macOS grants

Stage = Literal["silent", "handshake", "request"]


class Gateway:
    """`store` is None if the run's store is a bucket, which guests reach directly."""

    _listener: Acceptor

    def __init__(self, access: AccessFolder, nats_url: str, store: S3Service | None) -> None:
        self._access = access
        self._nats = urlsplit(nats_url)
        self._store = store
        self._log = get_logger("gateway")
        self._state: object = None
        self._keys: dict[str, tuple[Key, bool]] = {}  # by public key, with whether it is valid

    async def serve(self, listening: socket.socket) -> None:
        """Serves until it is cancelled."""
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(self._access.tls_file)
        app = web.Application(client_max_size=BODY_BYTES_MAX)
        app.router.add_route("*", "/{path:.*}", self._handle)
        app.on_response_prepare.append(_hide_versions)
        # aiohttp logs each malformed request with its bytes; an open port gets many.
        quiet = logging.Logger("gateway", logging.CRITICAL)
        runner = web.AppRunner(
            app,
            access_log=None,
            logger=quiet,
            auto_decompress=False,
            keepalive_timeout=GATEWAY_IDLE_SECONDS,
            shutdown_timeout=GATEWAY_STOP_SECONDS,
        )
        await runner.setup()
        assert runner.server is not None
        self._listener = Acceptor(runner.server, tls)
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(DISK_THREADS))
        try:
            async with asyncio.TaskGroup() as group:
                if self._store is not None:
                    self._read_keys()
                    self._store.delete_leftovers(key.identity for key, _ in self._keys.values())
                    group.create_task(self._sweep(self._store))
                self._log.info("listening", port=listening.getsockname()[1])
                await self._listener.serve(listening)
        finally:
            listening.close()
            await runner.cleanup()

    async def _sweep(self, store: S3Service) -> None:
        while True:
            await asyncio.sleep(GATEWAY_SWEEP_SECONDS)
            with suppress(OSError):  # the folder was moved; each request says so
                self._read_keys()
            await store.sweep([key.identity for key, is_valid in self._keys.values() if is_valid])

    async def _handle(self, request: web.Request) -> web.StreamResponse:
        key, is_valid = self._authenticate(request)
        if key is None:
            refusal = web.Response(status=401)
            refusal.force_close()
            return refusal
        if not is_valid:
            return s3_error(403, "InvitationRevoked", "the invitation was revoked")
        if connection := request.get_extra_info("socket"):
            self._listener.release(connection.fileno())
        if request.path == RUN_PATH:
            return web.Response(text=key.identity.run)
        if request.headers.get(RUN_HEADER, key.identity.run) != key.identity.run:
            return web.Response(status=410)
        try:
            if request.headers.get("Upgrade", "").lower() == "websocket":
                return await self._relay_nats(request, key)
            if self._store is None:
                return s3_error(404, "NoSuchBucket", "the run's store is not on this machine")
            return await self._store.handle(request, key.identity)
        except web.HTTPException, ConnectionError:
            raise
        except Exception:
            self._log.exception("a request failed", guest=key.identity.id)
            raise

    def _authenticate(self, request: web.Request) -> tuple[Key | None, bool]:
        """The key whose secret the request proves, and whether it is still valid."""
        text = request.headers.get("Authorization", "")
        found = _BEARER.fullmatch(text) or _SIGNED.fullmatch(text)
        if found is None:
            return None, False
        self._read_keys()
        key, is_valid = self._keys.get(found["key"], (None, False))
        if key is None:
            return None, False
        expected = gateway_secret(key)
        if found.re is _SIGNED:
            expected = _signature(request, expected, found["scope"], found["headers"])
        return key if hmac.compare_digest(expected, found["proof"]) else None, is_valid

    def _read_keys(self) -> None:
        state = self._access.state()
        if state != self._state:
            try:
                valid = {key.public: (key, True) for key in self._access.guests()}
                revoked = {key.public: (key, False) for key in self._access.revoked()}
            except (Failure, OSError) as error:
                # `invite` or `revoke` is at work; the next request retries.
                self._log.warning("cannot read the keys", reason=str(error))
            else:
                self._keys, self._state = valid | revoked, state

    async def _relay_nats(self, request: web.Request, key: Key) -> web.StreamResponse:
        """NATS checks the guest's key too. A revoked guest is cut off even before it is told."""
        try:
            reader, writer = await asyncio.open_connection(self._nats.hostname, self._nats.port)
        except OSError:
            return web.Response(status=502)
        guest = web.WebSocketResponse(compress=False)

        async def send_to_guest() -> None:
            with suppress(OSError):
                while chunk := await reader.read(CHUNK_BYTES):
                    await guest.send_bytes(chunk)
            await guest.close()

        try:
            await guest.prepare(request)
            self._log.info("connected", guest=key.identity.id, address=request.remote)
            async with asyncio.TaskGroup() as group:
                sending = group.create_task(send_to_guest())
                with suppress(OSError):
                    async for message in guest:
                        if not os.path.exists(key.path):  # noqa: PTH110, ASYNC240 (one quick stat)
                            break
                        if message.type is WSMsgType.BINARY:
                            writer.write(message.data)
                            await writer.drain()
                sending.cancel()
        finally:
            writer.close()
        return guest


async def _hide_versions(_: web.Request, response: web.StreamResponse) -> None:
    del response.headers["Server"]


def _signature(request: web.Request, secret: str, scope: str, headers: str) -> str:
    """AWS Signature Version 4. TLS protects the body and prevents replays, so no clock is read."""
    path, _, query = request.raw_path.partition("?")
    pairs = sorted(pair.partition("=")[::2] for pair in query.split("&") if pair)
    values = {name: " ".join(request.headers.get(name, "").split()) for name in headers.split(";")}
    canonical = "\n".join(
        (
            request.method,
            path,
            "&".join(map("=".join, pairs)),
            *(f"{name}:{value}" for name, value in values.items()),
            "",
            headers,
            request.headers.get("x-amz-content-sha256", ""),
        )
    )
    digest = hashlib.sha256(canonical.encode(errors="replace")).hexdigest()
    signed = "\n".join(("AWS4-HMAC-SHA256", request.headers.get("x-amz-date", ""), scope, digest))
    signature = f"AWS4{secret}".encode()
    for part in (*scope.split("/"), signed):
        signature = hmac.digest(signature, part.encode(errors="replace"), "sha256")
    return signature.hex()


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
            self._warn(f"dropping uninvited connections, starting with {oldest.group[0]}")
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
