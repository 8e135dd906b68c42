"""Sends requests to one S3 bucket through s3fs, with retries and changing credentials.

Only `_retry` retries; botocore's and s3fs's retries are off because they would multiply.
"""

from __future__ import annotations

import hashlib
import math
import os
import threading
import time
from collections.abc import Awaitable, Callable
from functools import partial
from random import SystemRandom  # the global generator is the trainer's, and in checkpoints
from typing import Any, NamedTuple
from urllib.parse import unquote

from aiobotocore.session import AioSession
from botocore.exceptions import BotoCoreError, ClientError
from fsspec.asyn import sync
from s3fs import S3FileSystem

from decodiloco.config.times import S3_CONNECT_SECONDS_MAX, S3_SILENCE_SECONDS_MAX
from decodiloco.errors import ConfigInvalid
from decodiloco.store.backends.s3_address import (
    parse_endpoint,
)
from decodiloco.store.backends.s3_errors import ErrorKind, classify_error, is_answer, to_store_error
from decodiloco.store.backends.s3_progress import (
    WatchedAttempt,
    WatchedSession,
)
from decodiloco.store.backends.s3_signing import use_given_hashes, with_body_hash
from decodiloco.store.backends.transfer_pool import CONNECTIONS_MIN, host_connections
from decodiloco.store.blobs import CallProgress
from streams.access.invitation import Invitation, read_invitation
from streams.times import doubling_pauses

S3_PAUSE_SECONDS_MIN = 0.05  # for an S3 server that failed, first pause; then: the next attempt
S3_PAUSE_SECONDS_MAX = 2.0  # for an S3 server that failed, longest pause; then: the next attempt
# For new credentials while access is denied; then: they are read again.
S3_CREDENTIALS_SECONDS = 2.0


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

SMALL_REQUESTS_MAX = 24  # at once, beside the parts of large blobs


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
        """Creates a client for a bucket. Failed requests are retried for `limit_seconds`.

        An endpoint with `?key=FILE` takes its credentials from that invitation file, with which a
        run's host admits guests. The host may serve the store itself, through its gateway.
        """
        self._bucket = bucket
        self._session_class = WatchedSession
        self.hosted: Invitation | None = None  # set if the server is such a gateway
        if endpoint is not None and "?key=" in endpoint:
            endpoint, credentials, self.hosted = _invited_access(endpoint)
        if self.hosted is not None:
            self._session_class = _trusting(self.hosted)
        # How many parts of blobs may move at once in each direction. A gateway holds every part in
        # memory, so a guest must stay within GUEST_CONNECTIONS_MAX in all.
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
        """Calls a method of botocore's client with retries, and returns the response.

        `where` describes the blob in error messages. The body's hash, which the signature needs,
        is computed here, in the caller's thread.
        """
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
        """A client that leaves retries and read time-outs to this class."""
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
        """Runs the request `send` with retries, and ends any attempt in which no bytes move.

        `where` describes the blob in error messages. While an attempt is silent, a small request
        for the object at `path` probes whether the server still answers.
        """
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
        may_reload = self._credentials is None  # those that the caller gave cannot be reloaded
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
        """Reads the credentials again, and replaces the `denied` client if they have changed.

        Returns whether it was replaced, also by another thread. botocore itself reads a key file
        only once. s3fs closes the replaced client when the last request has released it.
        """
        with self._reload_lock:
            is_due = time.monotonic() - self._reloaded_seconds >= S3_CREDENTIALS_SECONDS
            if self._files is denied and is_due:
                session = AioSession()
                found = self._credentials_of(session)
                if found is not None and found != self._credentials_of(denied.session):
                    self._files = self._connect(session)
                self._reloaded_seconds = time.monotonic()
            return self._files is not denied

    def _credentials_of(self, session: AioSession) -> object | None:
        """The session's access key; None if it has none, as while its file is being written."""

        async def resolve() -> object | None:
            found = await session.get_credentials()
            return None if found is None else await found.get_frozen_credentials()

        try:
            key: object | None = sync(self._files.loop, resolve, timeout=self._silence_seconds_max)
        except BotoCoreError, ClientError, OSError, RuntimeError, ValueError:
            return None
        return key


def _invited_access(endpoint: str) -> tuple[str | None, Credentials, Invitation | None]:
    """Reads the S3 credentials from the invitation file that `ENDPOINT?key=FILE` names.

    Returns the endpoint (None for AWS), the credentials, and the invitation itself if the store
    is served by the inviting host instead of a bucket.
    """
    server, _, path = endpoint.partition("?key=")
    invitation = read_invitation(unquote(path))
    if invitation is None:
        raise ConfigInvalid(f"store endpoint: there is no invitation at {unquote(path)}")
    credentials = Credentials(invitation.store_key, invitation.store_secret)
    hosted = invitation if invitation.has_hosted_store else None
    return server or None, credentials, hosted


def _trusting(invitation: Invitation) -> type[WatchedSession]:
    """A session class that trusts the certificate of the invitation's host."""

    class InvitedSession(WatchedSession):
        trusted = invitation.tls_context()

    return InvitedSession


async def _answers(files: S3FileSystem, bucket: str, path: str) -> bool:
    """Whether the server answers a HEAD request at all, even with an error."""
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
