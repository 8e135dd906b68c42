"""The requests of S3 that `S3Store` sends, answered from a folder store under each role's policy.

A blob is durable before its PUT is answered, and is never overwritten.
"""

from __future__ import annotations

import asyncio
import os
import re
import secrets
import tempfile
import time
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import partial
from typing import IO
from xml.sax.saxutils import escape

from aiohttp import web

from decodiloco.config.times import GATEWAY_UPLOAD_IDLE_SECONDS
from decodiloco.errors import BlobCorrupt, BlobMissing
from decodiloco.store.backends.local import LocalStore
from decodiloco.store.blobs import LazyParts, is_key
from decodiloco.store.keys import prefixes_of
from decodiloco.store.run.policies import policy_of
from streams.access.permissions import Identity
from streams.errors import BadName, Failure

BUCKET = "decodiloco"
BODY_BYTES_MAX = 64 * 1024 * 1024  # of a request or an answer; `S3Store` stays within half of it
UPLOADS_MAX = 32  # unfinished ones of a guest; the oldest gives way
PAGE_KEYS_MAX = 1000

_ACTIONS = {"GET": "Get", "HEAD": "Get", "PUT": "Put", "POST": "Put", "DELETE": "Delete"}
_PART_NUMBER = re.compile(rb"<PartNumber>([0-9]{1,5})</PartNumber>")


@dataclass(slots=True)
class _Upload:
    """A multipart upload, in a file without a name: nothing is left of it after a crash."""

    guest: Identity
    key: str
    file: IO[bytes]
    used_seconds: float = field(default_factory=time.monotonic)
    size_bytes: int = 0
    parts: dict[int, tuple[int, int]] = field(default_factory=dict)  # length and offset


class S3Service:
    """One bucket, which is the store's folder."""

    def __init__(self, store: LocalStore) -> None:
        self._store = store
        self._uploads: dict[str, _Upload] = {}

    async def handle(self, request: web.Request, guest: Identity) -> web.Response:
        """Answers the request of an authenticated guest."""
        bucket, _, key = request.path.removeprefix("/").partition("/")
        try:
            if bucket != BUCKET:
                return s3_error(404, "NoSuchBucket", f"the bucket is {BUCKET}")
            if not key and request.method == "GET" and "list-type" in request.query:
                return await self._list(request, guest)
            if not key and request.method == "GET" and "uploads" in request.query:
                return _xml("ListMultipartUploadsResult")  # none needs a guest to abort it
            is_multipart = "uploads" in request.query or "uploadId" in request.query
            action = "Put" if is_multipart else _ACTIONS.get(request.method)
            if not is_key(key) or not _allows(guest, f"s3:{action}Object", key):
                return s3_error(403, "AccessDenied", f"{guest} may not do this")
            if "x-amz-copy-source" in request.headers or "Content-Encoding" in request.headers:
                return s3_error(501, "NotImplemented", "send the bytes as they are")
            if is_multipart:
                return await self._multipart(request, guest, key)
            return await self._single(request, key)
        except BlobMissing:
            return s3_error(404, "NoSuchKey", "there is no such blob")
        except (BadName, BlobCorrupt, ValueError, KeyError) as error:
            return s3_error(400, "InvalidRequest", str(error))
        except ConnectionError:
            raise
        except (Failure, OSError) as error:
            return s3_error(507 if "space" in str(error) else 503, "HostDisk", str(error))

    async def _single(self, request: web.Request, key: str) -> web.Response:
        store = self._store
        if request.method == "DELETE":
            await asyncio.to_thread(store.delete, key)
            return web.Response(status=204)
        if request.method == "PUT" and not request.query:
            return await self._create(key, [await request.read()])
        if request.method not in ("GET", "HEAD"):
            return s3_error(501, "NotImplemented", "blobs have no attributes")
        size = await asyncio.to_thread(store.size, key)
        if size is None:
            raise BlobMissing(key)
        if request.method == "HEAD":
            return web.Response(headers={"Content-Length": str(size)})
        start, stop, _ = request.http_range.indices(size)
        if "Range" in request.headers and start >= stop:
            return s3_error(416, "InvalidRange", f"the blob has {size} bytes")
        if stop - start > BODY_BYTES_MAX:
            raise ValueError(f"read ranges of at most {BODY_BYTES_MAX} bytes")
        body = await asyncio.to_thread(lambda: bytes(store.read(key, start, stop)))
        if "Range" not in request.headers:
            return web.Response(body=body)
        where = {"Content-Range": f"bytes {start}-{stop - 1}/{size}"}
        return web.Response(status=206, body=body, headers=where)

    async def _create(self, key: str, parts: list[bytes] | LazyParts) -> web.Response:
        try:
            await asyncio.to_thread(self._store.put, key, parts)
        except BlobCorrupt:
            return s3_error(412, "PreconditionFailed", "a blob of another size has this key")
        is_whole = isinstance(parts, list)
        return web.Response() if is_whole else _xml("CompleteMultipartUploadResult", Key=key)

    async def _multipart(self, request: web.Request, guest: Identity, key: str) -> web.Response:
        if request.method == "POST" and "uploads" in request.query:
            return _xml("InitiateMultipartUploadResult", UploadId=self._begin_upload(guest, key))
        upload = self._uploads.get(id_ := request.query["uploadId"])
        if upload is None or (upload.guest, upload.key) != (guest, key):
            return s3_error(404, "NoSuchUpload", "the upload has ended")
        body = await request.read()
        upload.used_seconds = time.monotonic()
        if request.method == "PUT":
            number, offset = int(request.query["partNumber"]), upload.size_bytes
            upload.size_bytes += len(body)
            if await asyncio.to_thread(os.pwrite, upload.file.fileno(), body, offset) < len(body):
                raise OSError("no space is left for the upload")
            upload.parts[number] = len(body), offset
            return web.Response(headers={"ETag": f'"{offset}"'})
        response = web.Response(status=204)
        if request.method == "POST":
            places = [upload.parts[int(each)] for each in dict.fromkeys(_PART_NUMBER.findall(body))]
            read = partial(os.pread, upload.file.fileno())
            response = await self._create(
                key, LazyParts([(place[0], partial(read, *place)) for place in places])
            )
        self._uploads.pop(id_, None)
        return response

    def _begin_upload(self, guest: Identity, key: str) -> str:
        """A file closes with its last reference, so not under a request that still uses it."""
        own = [id_ for id_, each in self._uploads.items() if each.guest == guest]
        oldest_seconds = time.monotonic() - GATEWAY_UPLOAD_IDLE_SECONDS
        for id_, each in list(self._uploads.items()):
            if each.used_seconds < oldest_seconds or id_ in own[: 1 - UPLOADS_MAX]:
                del self._uploads[id_]
        id_ = secrets.token_hex(16)
        # It outlives this request, so no `with` can hold it.
        file = tempfile.TemporaryFile(dir=self._store.folder, buffering=0)  # noqa: SIM115
        self._uploads[id_] = _Upload(guest, key, file)
        return id_

    async def _list(self, request: web.Request, guest: Identity) -> web.Response:
        query = request.query
        prefix = query.get("prefix", "")
        if not prefix.startswith(prefixes_of(guest.run)["run"]):
            return s3_error(403, "AccessDenied", f"{guest} may list only its run")
        after = query.get("continuation-token") or query.get("start-after", "")
        limit = max(1, min(PAGE_KEYS_MAX, int(query.get("max-keys", PAGE_KEYS_MAX))))
        keys = await asyncio.to_thread(
            self._store.keys_after, prefix, after.removeprefix(prefix), limit + 1
        )
        listed = "".join(f"<Contents><Key>{key}</Key></Contents>" for key in keys[:limit])
        if len(keys) <= limit:
            return _xml("ListBucketResult", listed, IsTruncated="false")
        return _xml("ListBucketResult", listed, IsTruncated="true", NextContinuationToken=keys[-2])


def s3_error(status: int, code: str, message: str) -> web.Response:
    """An error as S3 clients parse it."""
    response = _xml("Error", Code=code, Message=message)
    response.set_status(status)
    return response


def _allows(guest: Identity, action: str, key: str) -> bool:
    """By the policy that `decodiloco keys --s3-policies` gives to other servers."""
    return any(
        action in statement["Action"] and fnmatchcase(f"arn:aws:s3:::{BUCKET}/{key}", resource)
        for statement in policy_of(guest, BUCKET)["Statement"]
        for resource in statement["Resource"]
    )


def _xml(root: str, content: str = "", **fields: str) -> web.Response:
    content += "".join(f"<{name}>{escape(value)}</{name}>" for name, value in fields.items())
    return web.Response(text=f"<{root}>{content}</{root}>", content_type="application/xml")
