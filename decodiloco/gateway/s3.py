"""The requests of S3 that `S3Store` sends, answered from a folder store under each role's policy.

A blob is durable before its PUT is answered, and is never overwritten.
"""

from __future__ import annotations

import asyncio
import errno
import os
import re
import secrets
import time
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path
from xml.sax.saxutils import escape

from aiohttp import web

from decodiloco.config.times import UPLOAD_IDLE_SECONDS_MAX
from decodiloco.errors import BlobCorrupt, BlobMissing
from decodiloco.gateway.quota import NoRoom, Quotas
from decodiloco.process.logs import get_logger
from decodiloco.store.backends.local import FULL_ERRNOS, LocalStore
from decodiloco.store.blobs import is_key
from decodiloco.store.keys import prefixes_of
from decodiloco.store.run.policies import policy_of, writable_prefixes
from streams.access.permissions import Identity
from streams.errors import BadName, Failure

BUCKET = "decodiloco"
BODY_BYTES_MAX = 64 * 1024 * 1024  # of a request or an answer; `S3Store` stays within half of it
UPLOADS_MAX = 32  # unfinished ones of a guest; the oldest gives way
PAGE_KEYS_MAX = 1000
PARTS_MAX = 10_000

_ACTIONS = {"GET": "Get", "HEAD": "Get", "PUT": "Put", "POST": "Put", "DELETE": "Delete"}
_PART_NUMBER = re.compile(rb"<PartNumber>([0-9]{1,5})</PartNumber>")


@dataclass(eq=False, slots=True)
class _Upload:
    """A multipart upload. Its parts go to their places in the file that becomes the blob.

    All parts but the last have one size. The first part or any two tell it; until then a part is
    `unwritten`. After a `failure` the file is gone, and each later request gets that error.
    """

    guest: Identity
    key: str
    file: Path
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    used_seconds: float = field(default_factory=time.time)
    end_bytes: int = 0
    places: dict[int, tuple[int, int]] = field(default_factory=dict)  # offset and length
    unwritten: dict[int, bytes] = field(default_factory=dict)
    failure: Exception | None = None


class S3Service:
    """One bucket, which is the store's folder."""

    def __init__(self, store: LocalStore) -> None:
        self._store = store
        self._quotas = Quotas(store)
        self._uploads: dict[str, _Upload] = {}

    def delete_leftovers(self, guests: Iterable[Identity]) -> None:
        """Deletes the unfinished uploads that an earlier gateway has left."""
        for prefix in (prefix for guest in guests for prefix in writable_prefixes(guest)):
            with suppress(Failure):
                self._store.abort_uploads(prefix, 0.0)

    async def sweep(self, valid: Collection[Identity]) -> None:
        """Ends the uploads that are idle, or whose guest is not among these."""
        oldest_seconds = time.time() - UPLOAD_IDLE_SECONDS_MAX
        await self._end_uploads(lambda x: x.used_seconds < oldest_seconds or x.guest not in valid)
        for each in list(self._uploads.values()):
            with suppress(OSError):  # the leader aborts by this time, and a part may take long
                await asyncio.to_thread(os.utime, each.file, (each.used_seconds,) * 2)

    async def handle(self, request: web.Request, guest: Identity) -> web.Response:
        """Answers the request of an authenticated guest."""
        bucket, _, key = request.path.removeprefix("/").partition("/")
        try:
            if bucket != BUCKET:
                return s3_error(404, "NoSuchBucket", f"the bucket is {BUCKET}")
            run, slash, _ = (key or request.query.get("prefix", "")).partition("/")
            if slash and run != guest.run:  # as a guest asks until it has followed a fork
                return s3_error(403, "OtherRun", f"the host serves run {guest.run}")
            if not key and request.method == "GET" and "list-type" in request.query:
                return await self._list(request, guest)
            if not key and request.method == "GET" and "uploads" in request.query:
                return self._list_uploads(guest, request.query.get("prefix", ""))
            is_multipart = "uploads" in request.query or "uploadId" in request.query
            action = "Put" if is_multipart else _ACTIONS.get(request.method)
            if not is_key(key) or not _allows(guest, f"s3:{action}Object", key):
                return s3_error(403, "AccessDenied", f"{guest} may not do this")
            if "x-amz-copy-source" in request.headers or "Content-Encoding" in request.headers:
                return s3_error(501, "NotImplemented", "send the bytes as they are")
            if is_multipart:
                return await self._multipart(request, guest, key)
            return await self._single(request, guest, key)
        except BlobMissing:
            return s3_error(404, "NoSuchKey", "there is no such blob")
        except (BadName, BlobCorrupt, ValueError, KeyError) as error:
            return s3_error(400, "InvalidRequest", str(error))
        except ConnectionError:
            raise
        except NoRoom as error:
            return s3_error(507, "NoRoom", str(error))
        except (Failure, OSError) as error:
            return _disk_error(error, guest)

    async def _single(self, request: web.Request, guest: Identity, key: str) -> web.Response:
        store = self._store
        if request.method == "DELETE":
            await asyncio.to_thread(store.delete, key)
            return web.Response(status=204)
        if request.method == "PUT" and not request.query:
            body = await request.read()
            async with self._quotas.room_for(guest, key, len(body)):
                return await self._create(key, lambda: store.put(key, [body]), web.Response())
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

    async def _create(
        self, key: str, write: Callable[[], None], done: web.Response
    ) -> web.Response:
        try:
            await asyncio.to_thread(write)
        except BlobCorrupt:
            done = s3_error(412, "PreconditionFailed", "a blob of another size has this key")
        await self._end_uploads(lambda each: each.key == key)
        return done

    async def _multipart(self, request: web.Request, guest: Identity, key: str) -> web.Response:
        if request.method == "POST" and "uploads" in request.query:
            async with self._quotas.room_for(guest, key, 0):
                new = _Upload(guest, key, await asyncio.to_thread(self._store.stage, key))
            self._uploads[id_ := secrets.token_hex(16)] = new
            oldest = [each for each in self._uploads.values() if each.guest == guest][:-UPLOADS_MAX]
            await self._end_uploads(lambda each: each in oldest)
            return _xml("InitiateMultipartUploadResult", UploadId=id_)
        ended = s3_error(404, "NoSuchUpload", "the upload has ended")
        upload = self._uploads.get(id_ := request.query["uploadId"])
        if upload is None or (upload.guest, upload.key) != (guest, key):
            return ended
        body = await _receive(request, upload)
        async with upload.lock:  # a request that is repeated waits for the first
            if id_ not in self._uploads:
                return ended
            if request.method == "DELETE":
                await self._end_uploads(lambda each: each is upload)
                return web.Response(status=204)
            if upload.failure is not None:
                raise upload.failure.with_traceback(None)
            try:
                if request.method == "POST":
                    return await self._complete(upload, body)
                return await self._add_part(upload, int(request.query["partNumber"]), body)
            except (Failure, OSError) as error:  # a sync that has failed must not be repeated
                upload.failure, upload.unwritten = error, {}
                await asyncio.to_thread(_delete, upload.file)
                raise

    async def _add_part(self, upload: _Upload, number: int, body: bytes) -> web.Response:
        if not 0 < number <= PARTS_MAX:
            raise ValueError(f"parts have the numbers 1 to {PARTS_MAX}")
        upload.unwritten[number] = body
        sizes = {number: size for number, (_, size) in upload.places.items()}
        sizes |= {number: len(part) for number, part in upload.unwritten.items()}
        while upload.unwritten and (1 in sizes or len(sizes) > 1):
            number, body = upload.unwritten.popitem()
            offset = (number - 1) * sizes[min(sizes)]
            added_bytes = max(0, offset + len(body) - upload.end_bytes)
            async with self._quotas.room_for(upload.guest, upload.key, added_bytes):
                await asyncio.to_thread(_write_synced, upload.file, offset, body)
            upload.end_bytes += added_bytes
            upload.places[number] = offset, len(body)
        return web.Response(headers={"ETag": '"part"'})

    async def _complete(self, upload: _Upload, body: bytes) -> web.Response:
        """Takes no longer for a large blob: its parts are in place, and synced."""
        end_bytes, key = 0, upload.key
        for offset, size in (upload.places[int(each)] for each in _PART_NUMBER.findall(body)):
            end_bytes = offset + size if offset == end_bytes else -1
        if end_bytes != upload.end_bytes or upload.unwritten:
            raise ValueError("name all parts, in order; all but the last must have one size")
        done = _xml("CompleteMultipartUploadResult", Key=key)
        return await self._create(key, lambda: self._store.commit(key, upload.file), done)

    async def _end_uploads(self, is_over: Callable[[_Upload], bool]) -> None:
        ended = [self._uploads.pop(id_) for id_, x in list(self._uploads.items()) if is_over(x)]
        for upload in ended:
            await asyncio.to_thread(_delete, upload.file)

    def _list_uploads(self, guest: Identity, prefix: str) -> web.Response:
        """So that a learner can abort those of its earlier incarnations."""
        listed = "".join(
            f"<Upload><Key>{each.key}</Key><UploadId>{id_}</UploadId></Upload>"
            for id_, each in self._uploads.items()
            if each.guest == guest and each.key.startswith(prefix)
        )
        return _xml("ListMultipartUploadsResult", listed)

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


def _disk_error(error: Exception, guest: Identity) -> web.Response:
    """The guest is told the cause, and no path of this machine."""
    cause = error if isinstance(error, OSError) else error.__cause__
    get_logger("gateway").warning("disk error", guest=guest.id, reason=str(error))
    number = getattr(cause, "errno", None) or errno.EIO
    status, state = (507, "is full") if number in FULL_ERRNOS else (503, "fails")
    return s3_error(status, "HostDisk", f"the host's disk {state}: {os.strerror(number)}")


async def _receive(request: web.Request, upload: _Upload) -> bytes:
    """The body. While its bytes come, however slowly, the upload is not idle."""
    body = bytearray()
    async for chunk in request.content.iter_any():
        body += chunk
        upload.used_seconds = time.time()
        if len(body) > BODY_BYTES_MAX:
            raise ValueError(f"send at most {BODY_BYTES_MAX} bytes at a time")
    return bytes(body)


def _write_synced(path: Path, offset: int, body: bytes) -> None:
    """Raises BlobMissing if the upload was aborted meanwhile."""
    try:
        with path.open("r+b") as file:
            file.seek(offset)
            file.write(body)
            file.flush()
            os.fsync(file.fileno())
    except FileNotFoundError:
        raise BlobMissing(path.name) from None


def _delete(path: Path) -> None:
    with suppress(OSError):  # what stays is left to the leader
        path.unlink()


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
