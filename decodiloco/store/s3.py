"""A blob store in an S3 bucket, using s3fs's blocking API. Imported only for s3:// URLs.

Only `_retry` retries; botocore's and s3fs's retries are off because they would multiply. Only
`keys` lists. A PUT carries `If-None-Match` as an extra safeguard: keys are content-addressed, so a
server that ignores it overwrites a blob with the same bytes.
"""

from __future__ import annotations

import random
import re
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any, NamedTuple, TypeVar
from urllib.parse import urlsplit

from fsspec.asyn import sync
from s3fs import S3FileSystem

from decodiloco.config.times import (
    S3_CONNECT_SECONDS_MAX,
    S3_PAUSE_SECONDS_MAX,
    S3_PAUSE_SECONDS_MIN,
    S3_SILENCE_SECONDS_MAX,
    S3_TOTAL_SECONDS_MAX,
)
from decodiloco.errors import BlobMissing, ConfigInvalid, StoreUnreachable
from decodiloco.store.blobs import (
    JoinedParts,
    Part,
    check_range,
    check_same_size,
    checked_key,
    checked_prefix,
    hide_credentials,
    is_key,
)
from decodiloco.store.s3_errors import ErrorKind, classify_error, to_store_error
from streams.errors import Failure

BYTES_PER_SECOND_MIN = 256 * 1024
"""Slower attempts time out: aiohttp waits for `100 Continue` without a limit."""

PART_BYTES = 16 * 1024 * 1024
SINGLE_PUT_BYTES_MAX = 2 * PART_BYTES
PARTS_MAX = 9_000
RANGE_BYTES_MAX = 8 * 1024 * 1024
PAGE_KEYS_MAX = 1000
THREADS = 4

_BUCKET = re.compile(r"[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]")
_PREFIX = re.compile(r"[A-Za-z0-9][\w.-]*(/[A-Za-z0-9][\w.-]*)*", re.ASCII)
T = TypeVar("T")


class Credentials(NamedTuple):
    """An access key. Without one, botocore's default chain finds and refreshes credentials."""

    key: str
    secret: str

    def __repr__(self) -> str:
        return f"Credentials(key={self.key!r}, secret=...)"


class S3Store:
    """A store under a prefix of a bucket.

    A request is retried for `limit_seconds` while the server is unreachable or throttling. A
    running attempt is not interrupted, so a call may exceed that by the read timeout plus the
    transfer time at BYTES_PER_SECOND_MIN.
    """

    def __init__(
        self,
        url: str,
        endpoint: str | None = None,
        credentials: Credentials | None = None,
        limit_seconds: float = S3_TOTAL_SECONDS_MAX,
    ) -> None:
        self.bucket, self._prefix = parse_s3_url(url)
        self.url = f"s3://{self.bucket}/{self._prefix}".rstrip("/")
        self._endpoint = _checked_endpoint(endpoint)
        self._limit_seconds = limit_seconds
        self._read_timeout_seconds = max(1.0, min(S3_SILENCE_SECONDS_MAX, limit_seconds))
        self._has_conditional_puts = True
        self._threads = ThreadPoolExecutor(THREADS, thread_name_prefix="s3")
        self._files = S3FileSystem(
            key=credentials.key if credentials else None,
            secret=credentials.secret if credentials else None,
            endpoint_url=endpoint,
            use_listings_cache=False,
            skip_instance_cache=True,
            default_cache_type="none",
            max_concurrency=1,
            fixed_upload_size=True,
            config_kwargs={
                "connect_timeout": S3_CONNECT_SECONDS_MAX,
                "read_timeout": self._read_timeout_seconds,
                "max_pool_connections": 32,
                "tcp_keepalive": True,
                "retries": {"mode": "standard", "total_max_attempts": 1},
                "s3": {"addressing_style": "path" if endpoint else "auto"},
                "request_checksum_calculation": "when_required",
                "response_checksum_validation": "when_required",
            },
        )
        self._files.retries = 1

    def put(self, key: str, parts: Sequence[Part]) -> None:
        path = self._object_key(key)
        body = JoinedParts(parts)
        if body.nbytes <= SINGLE_PUT_BYTES_MAX:
            data = body.copy_range(0, body.nbytes)
            created = self._create_object(key, "put_object", Key=path, Body=data)
            if not created and data and self.size(key) == 0:
                # Some servers leave an empty object behind after an interrupted PUT.
                self._call(key, "put_object", Key=path, Body=data)
        else:
            # Check first: a merge recomputed after a failover may be uploaded already.
            created = self.size(key) is None and self._put_multipart(key, path, body)
        if not created:
            stored_bytes = self.size(key)
            if stored_bytes is None:
                raise StoreUnreachable(f"{self._describe(key)}: PUT says it exists, HEAD does not")
            check_same_size(key, stored_bytes, body.nbytes)

    def read(self, key: str, start: int, stop: int, bypass_cache: bool = False) -> Part:
        path = self._object_key(key)
        if start == stop:
            stored_bytes = self.size(key)
            if stored_bytes is None:
                raise BlobMissing(f"blob {key} is not in {self.url}")
            check_range(key, start, stop, stored_bytes)
            return b""
        assert 0 <= start < stop, (start, stop)
        if stop - start <= RANGE_BYTES_MAX:
            return self._read_range(key, path, start, stop, bypass_cache)
        data = memoryview(bytearray(stop - start))

        def fill(begin: int) -> None:
            end = min(begin + RANGE_BYTES_MAX, stop)
            data[begin - start : end - start] = self._read_range(
                key, path, begin, end, bypass_cache
            )

        self._map_threads(fill, range(start, stop, RANGE_BYTES_MAX))
        return data.toreadonly()

    def size(self, key: str) -> int | None:
        path = self._object_key(key)
        try:
            response = self._call(key, "head_object", Key=path)
        except BlobMissing:
            # A HEAD response has no body; only a GET distinguishes a missing bucket.
            with suppress(BlobMissing):
                self._read_range(key, path, 0, 1)
            return None
        return int(response["ContentLength"])

    def keys(self, prefix: str) -> list[str]:
        return sorted(self._list(prefix, "", PAGE_KEYS_MAX))

    def keys_after(self, prefix: str, after: str, limit: int) -> list[str]:
        return list(islice(self._list(prefix, after, min(limit, PAGE_KEYS_MAX)), limit))

    def delete(self, key: str) -> None:
        with suppress(BlobMissing):  # unlike AWS, some servers report a missing key
            self._call(key, "delete_object", Key=self._object_key(key))

    def close(self) -> None:
        self._threads.shutdown()
        client = getattr(self._files, "_s3", None)  # the public attribute would connect first
        if client is not None:
            self._files.close_session(self._files.loop, client)

    def _list(self, prefix: str, after: str, page_keys: int) -> Iterator[str]:
        """The keys in the server's order. A page is requested only when it is needed."""
        path = self._object_key(checked_prefix(prefix)[:-1]) + "/"
        start = len(path) - len(prefix)
        page = {"StartAfter": path + after} if after else {}
        while True:
            response = self._call(prefix, "list_objects_v2", Prefix=path, MaxKeys=page_keys, **page)
            names = (str(entry["Key"])[start:] for entry in response.get("Contents", ()))
            yield from (name for name in names if is_key(name) and name > prefix + after)
            if not response.get("IsTruncated"):
                return
            page = {"ContinuationToken": response["NextContinuationToken"]}

    def _put_multipart(self, key: str, path: str, body: JoinedParts) -> bool:
        """Upload in equal parts; False if the object exists. A failed upload is aborted."""
        part_bytes, size_bytes = PART_BYTES, body.nbytes
        while part_bytes * PARTS_MAX < size_bytes:
            part_bytes *= 2
        upload = self._call(key, "create_multipart_upload", Key=path)["UploadId"]
        request = {"Key": path, "UploadId": upload}

        def send(start: int) -> dict[str, Any]:
            part = body.copy_range(start, min(start + part_bytes, size_bytes))
            number = start // part_bytes + 1
            response = self._call(key, "upload_part", PartNumber=number, Body=part, **request)
            return {"PartNumber": number, "ETag": response["ETag"]}

        try:
            sent = self._map_threads(send, range(0, size_bytes, part_bytes))
            try:
                complete = {"MultipartUpload": {"Parts": sent}, **request}
                created = self._create_object(key, "complete_multipart_upload", **complete)
            except BlobMissing:
                # The upload is gone: our own request, whose answer was lost, completed it.
                return False
        except BaseException:
            with suppress(Failure):
                self._call(key, "abort_multipart_upload", **request)
            raise
        if not created:
            with suppress(Failure):
                self._call(key, "abort_multipart_upload", **request)
        return created

    def _create_object(self, key: str, method: str, **request: Any) -> bool:
        """Send a request that creates an object; False if it exists already."""
        condition = {"IfNoneMatch": "*"} if self._has_conditional_puts else {}
        try:
            self._call(key, method, **request, **condition)
        except _AlreadyExists:
            return False
        except _Unsupported:
            self._has_conditional_puts = False
            self._call(key, method, **request)
        return True

    def _read_range(
        self, key: str, path: str, start: int, stop: int, uncached: bool = False
    ) -> bytes:
        seconds = self._attempt_seconds(stop - start)
        if uncached:
            attempt = partial(sync, self._files.loop, self._read_uncached, path, start, stop)
        else:
            location = f"{self.bucket}/{path}"
            attempt = partial(self._files.cat_file, location, start=start, end=stop)
        data: bytes = self._retry(key, partial(attempt, timeout=seconds))
        if len(data) > stop - start:
            raise StoreUnreachable(f"{self._describe(key)}: this server does not read ranges")
        check_range(key, start, stop, start + len(data))
        return data

    async def _read_uncached(self, path: str, start: int, stop: int) -> bytes:
        """GET with `response-cache-control=no-cache`, which a caching proxy can match on."""
        response = await self._files._call_s3(
            "get_object",
            Bucket=self.bucket,
            Key=path,
            Range=f"bytes={start}-{stop - 1}",
            ResponseCacheControl="no-cache",
        )
        async with response["Body"] as body:
            data: bytes = await body.read()
        return data

    def _call(self, key: str, method: str, **request: Any) -> Any:
        timeout = self._attempt_seconds(len(request.get("Body", b"")))
        call = partial(self._files.call_s3, method, Bucket=self.bucket, **request)
        return self._retry(key, partial(call, timeout=timeout))

    def _attempt_seconds(self, size_bytes: int) -> float:
        return self._read_timeout_seconds + size_bytes / BYTES_PER_SECOND_MIN

    def _retry(self, key: str, attempt: Callable[[], T]) -> T:
        """Retry transient errors with exponential backoff and jitter until the time limit."""
        deadline = time.monotonic() + self._limit_seconds
        wait_seconds: float = S3_PAUSE_SECONDS_MIN
        while True:
            try:
                return attempt()
            except Exception as error:
                kind = classify_error(error)
                if kind is ErrorKind.ALREADY_EXISTS:
                    raise _AlreadyExists from error
                if kind is ErrorKind.UNSUPPORTED:
                    raise _Unsupported from error
                pause_seconds = random.uniform(0.5, 1.0) * wait_seconds
                expired = time.monotonic() + pause_seconds > deadline
                if kind is not ErrorKind.RETRY or expired:
                    raise to_store_error(error, kind, self._describe(key)) from error
            time.sleep(pause_seconds)
            wait_seconds = min(2 * wait_seconds, S3_PAUSE_SECONDS_MAX)

    def _map_threads(self, work: Callable[[int], T], starts: Iterable[int]) -> list[T]:
        """Map `work` over `starts` in the thread pool. A failure cancels work not yet started."""
        futures = [self._threads.submit(work, start) for start in starts]
        try:
            return [future.result() for future in futures]
        finally:
            for future in futures:
                future.cancel()
            for future in futures:
                if not future.cancelled():
                    future.exception()

    def _object_key(self, key: str) -> str:
        return f"{self._prefix}/{checked_key(key)}" if self._prefix else checked_key(key)

    def _describe(self, key: str) -> str:
        return f"blob {key} of {self.url} at {self._endpoint}"


class _AlreadyExists(Exception):
    """A conditional put found an existing object."""


class _Unsupported(Exception):
    """The server does not support conditional requests."""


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
        raise ConfigInvalid(f"store {url!r}: {bucket!r} is no bucket; use s3://bucket/prefix")
    prefix = prefix.strip("/")
    if prefix and not _PREFIX.fullmatch(prefix):
        raise ConfigInvalid(
            f"store s3://{bucket}/...: use letters, digits, ., - and _ between single slashes in "
            "its prefix"
        )
    return bucket, prefix


def _checked_endpoint(endpoint: str | None) -> str:
    if endpoint is None:
        return "AWS"
    try:
        parts = urlsplit(endpoint)
    except ValueError:  # an unclosed bracket
        parts = urlsplit("")
    if parts.scheme not in ("http", "https") or not parts.hostname or parts.username:
        raise ConfigInvalid(
            f"store endpoint {hide_credentials(endpoint)!r}: use http://host:port or https://host"
        )
    return endpoint
