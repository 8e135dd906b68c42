"""One S3 bucket: its address, and requests through s3fs with retries and changing credentials.

Only `_retry` retries; botocore's and s3fs's retries are off because they would multiply.

`WatchedAttempt` tells an S3 request that moves from one that hangs, and ends only the latter. A
write returns as soon as a socket buffer has the bytes, so progress is read from the kernel: the
bytes that the peer has acknowledged or sent. A proxy or a tunnel acknowledges bytes long before the
server has them. For as long as that can explain a pause, an answer to a probe counts as progress.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
import os
import re
import socket
import ssl
import struct
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from random import SystemRandom  # the global generator is the trainer's, and in checkpoints
from typing import Any, NamedTuple
from urllib.parse import unquote, urlsplit

from aiobotocore.httpsession import AIOHTTPSession
from aiobotocore.session import AioSession
from botocore.exceptions import BotoCoreError, ClientError
from fsspec.asyn import sync
from s3fs import S3FileSystem

from decodiloco.config.times import S3_CONNECT_SECONDS_MAX, S3_SILENCE_SECONDS_MAX
from decodiloco.errors import ConfigInvalid
from decodiloco.store.backends.s3_errors import ErrorKind, classify_error, is_answer, to_store_error
from decodiloco.store.backends.s3_signing import use_given_hashes, with_body_hash
from decodiloco.store.backends.transfer_pool import CONNECTIONS_MIN, host_connections
from decodiloco.store.blobs import CallProgress, hide_credentials
from streams.access.invitation import Invitation, read_invitation
from streams.times import doubling_pauses

S3_PROGRESS_SECONDS = 0.25  # for an S3 request, between looks at its bytes; then: another look
# For a proxy to pass on an upload, at 2 KiB a second, while the S3 server answers probes; then: the
# request counts as silent.
S3_BUFFERED_SECONDS_MAX = 120.0
S3_PAUSE_SECONDS_MIN = 0.05  # for an S3 server that failed, first pause; then: the next attempt
S3_PAUSE_SECONDS_MAX = 2.0  # for an S3 server that failed, longest pause; then: the next attempt
# For new credentials while access is denied; then: they are read again.
S3_CREDENTIALS_SECONDS = 2.0


# Wider than AWS's rule for new buckets: other makers allow `_` and longer names.
_BUCKET = re.compile(r"[a-z0-9][a-z0-9._-]{1,253}[a-z0-9]")
_PREFIX = re.compile(r"[A-Za-z0-9][\w.-]*(/[A-Za-z0-9][\w.-]*)*", re.ASCII)
_HOST = re.compile(r"[a-z0-9.:%-]+")  # botocore rejects `_`
_HOST_LABEL = re.compile(r"[a-z0-9][a-z0-9-]{1,61}[a-z0-9]")

# A gateway is no part of AWS, so a guest's own settings for that must not apply to it.
_WITHOUT_AWS_SETTINGS = {
    name: (None, None, os.devnull if name.endswith("_file") else None, None)
    for name in (
        "profile",
        "config_file",
        "credentials_file",
        "ca_bundle",
        "use_fips_endpoint",
        "use_dualstack_endpoint",
    )
}

BUFFERED_BYTES_PER_SECOND_MIN = 2048
PROBES_PER_SILENCE = 5
SMALL_REQUESTS_MAX = 24  # at once, beside the parts of large blobs
_TCP_BYTES = struct.Struct("=120xQQ")  # tcpi_bytes_acked and tcpi_bytes_received of tcp_info


_attempt: ContextVar[WatchedAttempt] = ContextVar("attempt")


class Credentials(NamedTuple):
    """An access key. Without one, botocore's default chain finds and refreshes credentials."""

    key: str
    secret: str

    def __repr__(self) -> str:
        return f"Credentials(key={self.key!r}, secret=...)"


class S3Client:
    """Sends requests and raises store errors, whose texts begin with the caller's `where`."""

    def __init__(
        self,
        bucket: str,
        endpoint: str | None,
        credentials: Credentials | None,
        limit_seconds: float,
    ) -> None:
        self._bucket = bucket
        self._session_class = WatchedSession
        self.hosted: Invitation | None = None  # if the server is an invitation's gateway
        if endpoint is not None and "?key=" in endpoint:
            endpoint, credentials, self.hosted = _invited_access(endpoint)
        if self.hosted is not None:
            self._session_class = _trusting(self.hosted)
        # In each direction. A gateway holds each part of each guest in memory, and counts on
        # GUEST_CONNECTIONS_MAX in all.
        self.parts_max = CONNECTIONS_MIN if self.hosted else host_connections()
        self._endpoint, self._addressing = parse_endpoint(endpoint, bucket)
        self._credentials = credentials
        self._limit_seconds = limit_seconds
        self._silence_seconds_max = max(2.0, min(S3_SILENCE_SECONDS_MAX, limit_seconds))
        self.progress = CallProgress()
        self._reload_lock = threading.Lock()
        self._reloaded_seconds = -math.inf
        self._files = self._connect(AioSession(_WITHOUT_AWS_SETTINGS if self.hosted else None))

    def call(self, where: str, method: str, **request: Any) -> Any:
        """The response to a method of botocore's client."""
        request |= {"Bucket": self._bucket}
        body = request.get("Body", b"")
        sha256 = hashlib.sha256(body).hexdigest()
        return self._send(
            where,
            request.get("Key", ""),
            len(body),
            lambda files: with_body_hash(sha256, files._call_s3(method, **request)),
        )

    def get(self, where: str, path: str, start: int, stop: int, uncached: bool) -> bytes:
        """A range. `uncached` adds `response-cache-control=no-cache`, for a proxy to match on."""
        request = {"Bucket": self._bucket, "Key": path, "Range": f"bytes={start}-{stop - 1}"}
        if uncached:
            request["ResponseCacheControl"] = "no-cache"
        return self._send(where, path, stop - start, lambda files: _get_object(files, request))

    def close(self) -> None:
        client = getattr(self._files, "_s3", None)  # the public attribute would connect first
        if client is not None:
            self._files.close_session(self._files.loop, client)

    def _connect(self, session: AioSession) -> S3FileSystem:
        use_given_hashes(session)
        credentials = self._credentials
        files = S3FileSystem(
            key=credentials.key if credentials else None,
            secret=credentials.secret if credentials else None,
            endpoint_url=self._endpoint,
            session=session,
            use_listings_cache=False,
            skip_instance_cache=True,
            config_kwargs={
                "connect_timeout": S3_CONNECT_SECONDS_MAX,
                "read_timeout": None,  # it would begin when a socket buffer has the last byte
                "http_session_cls": self._session_class,
                "max_pool_connections": 2 * self.parts_max + SMALL_REQUESTS_MAX,
                "tcp_keepalive": True,
                # botocore's own has 170 bytes. Without its name, Hugging Face redirects downloads.
                "user_agent": "decodiloco botocore",
                "retries": {"mode": "standard", "total_max_attempts": 1},
                "s3": {"addressing_style": self._addressing},
                "request_checksum_calculation": "when_required",
                "response_checksum_validation": "when_required",
            },
        )
        files.retries = 1
        return files

    def _send[T](
        self, where: str, path: str, size_bytes: int, send: Callable[[S3FileSystem], Awaitable[T]]
    ) -> T:
        moved_seconds = time.monotonic()
        with self.progress.track() as on_progress:

            def on_moved() -> None:
                nonlocal moved_seconds
                moved_seconds = time.monotonic()
                on_progress()

            def attempt(files: S3FileSystem) -> T:
                watched = WatchedAttempt(size_bytes, self._silence_seconds_max, on_moved)
                probe = partial(_answers, files, self._bucket, path)
                response: T = sync(files.loop, watched.run, partial(send, files), probe)
                return response

            return self._retry(where, attempt, lambda: moved_seconds)

    def _retry[T](
        self, where: str, attempt: Callable[[S3FileSystem], T], moved_at: Callable[[], float]
    ) -> T:
        """Retry transient errors with exponential backoff and jitter until the time limit.

        The limit counts from the last progress before the first error. Later progress does not
        renew it: a request that always breaks halfway must end.
        A denied request is repeated once, and only with other credentials.
        """
        deadline = math.inf
        pauses = doubling_pauses(S3_PAUSE_SECONDS_MIN, S3_PAUSE_SECONDS_MAX)
        may_reload = self._credentials is None
        while True:
            files = self._files
            try:
                return attempt(files)
            except Exception as error:
                kind = classify_error(error)
                if kind is ErrorKind.DENIED and may_reload and self._reload_credentials(files):
                    may_reload = False
                    continue
                pause_seconds = SystemRandom().uniform(0.5, 1.0) * next(pauses)
                deadline = min(deadline, moved_at() + self._limit_seconds)
                expired = time.monotonic() + pause_seconds > deadline
                if kind is not ErrorKind.RETRY or expired:
                    raise to_store_error(error, kind, where, self.hosted) from error
            time.sleep(pause_seconds)

    def _reload_credentials(self, denied: S3FileSystem) -> bool:
        """Whether there are newer credentials. botocore itself reads a key file only once.

        s3fs closes the replaced client when the last request has released it.
        """
        with self._reload_lock:
            is_due = time.monotonic() - self._reloaded_seconds >= S3_CREDENTIALS_SECONDS
            if self._files is denied and is_due:
                session = AioSession()
                found = self._key_of(session)
                if found is not None and found != self._key_of(denied.session):
                    self._files = self._connect(session)
                self._reloaded_seconds = time.monotonic()
            return self._files is not denied

    def _key_of(self, session: AioSession) -> object | None:
        """None if there is no key at the moment, such as while its file is being written."""

        async def resolve() -> object | None:
            found = await session.get_credentials()
            return None if found is None else await found.get_frozen_credentials()

        try:
            key: object | None = sync(self._files.loop, resolve, timeout=self._silence_seconds_max)
        except BotoCoreError, ClientError, OSError, RuntimeError, ValueError:
            return None
        return key


def _invited_access(endpoint: str) -> tuple[str | None, Credentials, Invitation | None]:
    """Endpoint, keys and gateway for `ENDPOINT?key=INVITATION`. An empty ENDPOINT is AWS."""
    server, _, path = endpoint.partition("?key=")
    invitation = read_invitation(unquote(path))
    if invitation is None:
        raise ConfigInvalid(f"store endpoint: there is no invitation at {unquote(path)}")
    credentials = Credentials(invitation.store_key, invitation.store_secret)
    return server or None, credentials, invitation if invitation.has_hosted_store else None


def _trusting(invitation: Invitation) -> type[WatchedSession]:
    class InvitedSession(WatchedSession):
        trusted = invitation.tls_context()

    return InvitedSession


async def _answers(files: S3FileSystem, bucket: str, path: str) -> bool:
    try:
        await files._call_s3("head_object", Bucket=bucket, Key=path)
    except Exception as error:
        return is_answer(error)
    return True


async def _get_object(files: S3FileSystem, request: dict[str, str]) -> bytes:
    body = (await files._call_s3("get_object", **request))["Body"]
    try:
        data: bytes = await body.read()
    finally:
        body.close()
    return data


def parse_s3_url(url: str) -> tuple[str, str]:
    """Bucket and prefix of an s3 address; raises ConfigInvalid."""
    _, at, location = url.removeprefix("s3://").rpartition("@")  # a secret may hold slashes
    if at:
        raise ConfigInvalid(
            f"store {'s3://' + location!r}: keep credentials out of the address; "
            "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        )
    bucket, _, prefix = url.removeprefix("s3://").partition("/")
    if not _BUCKET.fullmatch(bucket):
        raise ConfigInvalid(
            f"store {url!r}: {bucket!r} is not a bucket name; use s3://bucket/prefix, with a-z, "
            "0-9, ., - and _ in the bucket's name"
        )
    prefix = prefix.strip("/")
    if prefix and not _PREFIX.fullmatch(prefix):
        raise ConfigInvalid(
            f"store s3://{bucket}/...: use letters, digits, ., - and _ between single slashes in "
            "its prefix"
        )
    return bucket, prefix


def parse_endpoint(endpoint: str | None, bucket: str) -> tuple[str | None, str]:
    """The endpoint for botocore and its addressing style; raises ConfigInvalid.

    The bucket goes into the path, unless the host begins with the text `{bucket}.`.
    """
    if endpoint is None:
        return None, "auto"
    url, shown = endpoint.replace("://{bucket}.", "://", 1), hide_credentials(endpoint)
    if not _is_http_url(url):
        raise ConfigInvalid(
            f"store endpoint {shown!r}: use http://host:port or https://host, or "
            "https://{bucket}.host for virtual-host addressing"
        )
    if url == endpoint:
        return url, "path"
    if not _HOST_LABEL.fullmatch(bucket):
        raise ConfigInvalid(
            f"store endpoint {shown!r}: bucket {bucket!r} cannot be part of a host name; "
            "remove {bucket}. from the endpoint"
        )
    return url, "virtual"


def _is_http_url(url: str) -> bool:
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError:  # an unclosed bracket, or a port that is no number
        return False
    has_host = _HOST.fullmatch(parts.hostname or "") is not None
    return parts.scheme in ("http", "https") and has_host and port != 0 and not parts.username


@dataclass(slots=True)
class WatchedAttempt:
    """One attempt of a request for `size_bytes`. `on_progress` is called while it moves."""

    size_bytes: int
    silence_seconds_max: float
    on_progress: Callable[[], None]
    _socket: Any = None
    _first: tuple[int, int] | None = None
    _last: tuple[int, int] | None = None

    async def run[T](
        self, request: Callable[[], Awaitable[T]], probe: Callable[[], Awaitable[bool]]
    ) -> T:
        """The response, or ConnectionError. `probe` tells whether the server answers at all."""
        token = _attempt.set(self)
        running = asyncio.ensure_future(request())
        _attempt.reset(token)  # the probe's connection is not the request's
        probing: asyncio.Future[bool] | None = None
        still_seconds = silent_seconds = 0.0  # without bytes; without an answer to a probe either
        try:
            # Counts looks instead of reading a clock: a pause of this process is no silence.
            while not (await asyncio.wait({running}, timeout=S3_PROGRESS_SECONDS))[0]:
                still_seconds = 0.0 if self._has_moved() else still_seconds + S3_PROGRESS_SECONDS
                silent_seconds = min(still_seconds, silent_seconds + S3_PROGRESS_SECONDS)
                if probing is not None and probing.done():
                    silent_seconds, probing = 0.0 if probing.result() else silent_seconds, None
                if not silent_seconds:
                    self.on_progress()
                if silent_seconds >= self.silence_seconds_max:
                    raise ConnectionError(f"no byte has moved for {still_seconds:.0f} s")
                is_due = PROBES_PER_SILENCE * silent_seconds >= self.silence_seconds_max
                if is_due and probing is None and still_seconds < self._buffered_seconds():
                    probing = asyncio.ensure_future(probe())
            return running.result()
        finally:
            running.cancel()
            if probing is not None:
                probing.cancel()

    def watch(self, connection: Any) -> None:
        """Takes the aiohttp connection that the request is about to use."""
        self._socket = connection.transport and connection.transport.get_extra_info("socket")
        self._first = self._last = _tcp_bytes(self._socket)

    def _has_moved(self) -> bool:
        before, self._last = self._last, _tcp_bytes(self._socket) or self._last
        return self._last != before

    def _buffered_seconds(self) -> float:
        """How long the request can be on its way without a sign; all of it without counters."""
        if self._first is None or self._last is None:
            return self.size_bytes / BUFFERED_BYTES_PER_SECOND_MIN
        sent_bytes = self._last[0] - self._first[0]
        return min(S3_BUFFERED_SECONDS_MAX, sent_bytes / BUFFERED_BYTES_PER_SECOND_MIN)


class WatchedSession(AIOHTTPSession):  # type: ignore[misc]  # aiobotocore has no types
    """Shows each attempt its connection. Neither aiobotocore nor aiohttp has a hook for that."""

    trusted: ssl.SSLContext | None = None  # replaces botocore's, which needs a file and a host name

    async def _get_session(self, *args: Any, **kwargs: Any) -> Any:
        session = await super()._get_session(*args, **kwargs)
        if "connect" not in vars(session.connector):
            connect = session.connector.connect
            if self.trusted is not None:
                session.connector._ssl = self.trusted

            async def connect_and_watch(*args: Any, **kwargs: Any) -> Any:
                connection = await connect(*args, **kwargs)
                if attempt := _attempt.get(None):
                    attempt.watch(connection)
                return connection

            session.connector.connect = connect_and_watch
        return session


def _tcp_bytes(connected: Any) -> tuple[int, int] | None:
    """The bytes that the peer has acknowledged and sent; None where the kernel does not tell."""
    if sys.platform == "linux" and connected is not None:
        with suppress(OSError, struct.error):
            info = connected.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_BYTES.size)
            acknowledged, received = _TCP_BYTES.unpack(info)
            # The handshake counts as one byte. Sandboxes such as gVisor leave both at 0.
            return (acknowledged, received) if acknowledged else None
    return None
