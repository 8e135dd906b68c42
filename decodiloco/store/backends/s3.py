"""A blob store in an S3 bucket. Imported only for s3:// URLs.

A PUT carries `If-None-Match` as an extra safeguard: keys are content-addressed, so a server that
ignores or rejects it overwrites a blob with the same bytes.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any

from decodiloco.config.times import (
    S3_TOTAL_SECONDS_MAX,
)
from decodiloco.errors import BlobCorrupt, BlobMissing, StoreDenied, StoreUnreachable
from decodiloco.process.logs import get_logger
from decodiloco.store.backends.s3_address import parse_s3_url
from decodiloco.store.backends.s3_client import Credentials, S3Client
from decodiloco.store.backends.s3_errors import AlreadyExists, RequestRefused, server_time
from decodiloco.store.backends.transfer_pool import TransferPool
from decodiloco.store.blobs import (
    BackgroundParts,
    DeletionProbe,
    JoinedParts,
    Part,
    check_range,
    check_same_size,
    checked_key,
    checked_prefix,
    is_key,
)
from streams.errors import Failure

PART_BYTES = 16 * 1024 * 1024
SINGLE_PUT_BYTES_MAX = 2 * PART_BYTES
BACKGROUND_PART_BYTES = 5 * 1024 * 1024  # the least that S3 allows
PARTS_MAX = 9_000
UPLOADS_MAX = 3  # of one blob: after a 409 at its end, AWS wants a new upload
RANGE_BYTES_MAX = 8 * 1024 * 1024
PAGE_KEYS_MAX = 1000
UPLOAD_MARKERS = ("KeyMarker", "UploadIdMarker")
VERSIONS_REMEDY = (
    "suspend versioning, or allow the syncers s3:ListBucketVersions and s3:DeleteObjectVersion"
)


class S3Store:
    """A store under a prefix of a bucket.

    A request is retried for `limit_seconds` while the server is unreachable or throttling. An
    attempt that moves is not interrupted, so a call may exceed that by the transfer time and one
    silence. A denial is raised at once: the caller knows whether to wait.
    """

    is_distant = True

    def __init__(
        self,
        url: str,
        endpoint: str | None = None,
        credentials: Credentials | None = None,
        limit_seconds: float = S3_TOTAL_SECONDS_MAX,
    ) -> None:
        """Opens s3://bucket/prefix. Failed requests are retried for `limit_seconds`."""
        self.bucket, self._prefix = parse_s3_url(url)
        self.url = f"s3://{self.bucket}/{self._prefix}".rstrip("/")
        self._client = S3Client(self.bucket, endpoint, credentials, limit_seconds)
        self.progress = self._client.progress
        self._endpoint = endpoint or "AWS"
        # Each of these three is assumed until the server refuses it.
        self._has_conditional_puts = True
        self._may_delete_versions = True
        self._can_delete_batches = True
        self._uploads = TransferPool(self._client.parts_max)
        self._downloads = TransferPool(self._client.parts_max)

    def put(self, key: str, parts: Sequence[Part]) -> None:
        """Uploads a small blob with one request and a large one in parts, unless it exists."""
        path = self._object_key(key)
        body = JoinedParts(parts)
        in_background = isinstance(parts, BackgroundParts)
        if body.nbytes <= (BACKGROUND_PART_BYTES if in_background else SINGLE_PUT_BYTES_MAX):
            data = body.copy_range(0, body.nbytes)
            created = self._create_object(key, "put_object", Key=path, Body=data)
            if not created and data and self.size(key) == 0:
                # Some servers leave an empty object behind after an interrupted PUT.
                self._call(key, "put_object", Key=path, Body=data)
        else:
            created = False
            for _ in range(UPLOADS_MAX):  # a conflict with another writer needs a new upload
                # Check first: a merge recomputed after a failover may be uploaded already.
                if self.size(key) is not None:
                    break
                created = self._put_multipart(key, path, body, in_background)
                if created:
                    break
        if not created:
            stored_bytes = self.size(key)
            if stored_bytes is None:
                raise StoreUnreachable(f"{self._describe(key)}: PUT says it exists, HEAD does not")
            check_same_size(key, stored_bytes, body.nbytes)

    def read(self, key: str, start: int, stop: int, bypass_cache: bool = False) -> Part:
        """Reads a range; a large one comes over several connections."""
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

        def fill(begin: int, end: int) -> None:
            data[begin - start : end - start] = self._read_range(
                key, path, begin, end, bypass_cache
            )

        self._downloads.map(fill, range(start, stop, RANGE_BYTES_MAX))
        return data.toreadonly()

    def size(self, key: str) -> int | None:
        """The blob's size in bytes, or None if it does not exist."""
        path = self._object_key(key)
        try:
            response = self._call(key, "head_object", Key=path)
        except BlobMissing, StoreDenied, RequestRefused:
            # A HEAD response has no body. Only a GET names a missing bucket, the cause of a
            # denial, or the server's region, which botocore uses from then on.
            try:
                with suppress(BlobCorrupt):  # the blob is empty
                    self._read_range(key, path, 0, 1)
                response = self._call(key, "head_object", Key=path)
            except BlobMissing:
                return None
        return int(response["ContentLength"])

    def keys(self, prefix: str) -> list[str]:
        return sorted(self._list(prefix, "", PAGE_KEYS_MAX))

    def keys_after(self, prefix: str, after: str, limit: int) -> list[str]:
        return list(islice(self._list(prefix, after, min(limit, PAGE_KEYS_MAX)), limit))

    def delete(self, key: str) -> None:
        """Deletes a blob and, in a versioned bucket, its versions. Warns once if that is denied."""
        path = self._object_key(key)
        with suppress(BlobMissing):  # unlike AWS, some servers report a missing key
            response = self._call(key, "delete_object", Key=path)
            if response.get("DeleteMarker") and self._may_delete_versions:
                try:
                    self._delete_versions(key, path)
                except (StoreDenied, RequestRefused) as error:
                    self._may_delete_versions = False
                    get_logger("store").warning(
                        f"the bucket keeps versions, so deleting frees no space; {VERSIONS_REMEDY}",
                        error=str(error),
                    )

    def delete_batch(self, keys: Sequence[str]) -> Sequence[str]:
        """Deletes blobs with one request. Returns the keys that still need `delete`.

        Those are the keys that failed, whose error `delete` raises, and those that have versions.
        """
        if not self._can_delete_batches or len(keys) < 2:
            return keys
        objects = [{"Key": self._object_key(key)} for key in keys]
        try:
            response = self._call(keys[0], "delete_objects", Delete={"Objects": objects})
        except StoreDenied, RequestRefused:  # some servers lack the request, or its checksum
            self._can_delete_batches = False
            return keys
        deleted = response.get("Deleted", ())
        if self._may_delete_versions:
            # A delete marker only hides a blob, whose versions `delete` must still remove.
            deleted = [entry for entry in deleted if not entry.get("DeleteMarker")]
        paths = {entry["Key"] for entry in deleted}
        return [key for key in keys if self._object_key(key) not in paths]

    def probe_deletion(self, key: str) -> DeletionProbe:
        """Stores and deletes a blob at this unused key, and reports what the bucket keeps of it.

        The result has the storage class, and a remedy if the bucket keeps old versions that we may
        not delete, since those are billed.
        """
        if self._client.hosted:  # the run's host serves a folder as S3, which keeps nothing
            return DeletionProbe()
        path = self._object_key(key)
        self.put(key, [b"?"])
        try:
            storage_class = _storage_class(self._call(key, "head_object", Key=path))
        finally:
            response = self._call(key, "delete_object", Key=path)
        remedies = []
        if response.get("DeleteMarker"):
            try:
                self._delete_versions(key, path)
            except StoreDenied, RequestRefused:
                # With versioning suspended, the marker "null" has replaced the blob.
                remedies = [] if response.get("VersionId") == "null" else [VERSIONS_REMEDY]
        return DeletionProbe(remedies, storage_class)

    def close(self) -> None:
        self._uploads.close()
        self._downloads.close()
        self._client.close()

    def abort_uploads(self, prefix: str, idle_seconds: float) -> int:
        """Aborts the multipart uploads that have been idle for so long, or all with 0; counts them.

        Ages are measured on the server's clock.
        """
        path = self._object_key(checked_prefix(prefix)[:-1]) + "/"
        count = 0
        page = dict[str, str]()
        while True:
            response = self._call(prefix, "list_multipart_uploads", Prefix=path, **page)
            before = (server_time(response) or time.time()) - idle_seconds
            for upload in response.get("Uploads", ()):
                if not upload["Key"].startswith(path):
                    continue
                request = {"Key": upload["Key"], "UploadId": upload["UploadId"]}
                with suppress(BlobMissing):  # completed or aborted meanwhile
                    if not idle_seconds or self._last_activity(prefix, upload) <= before:
                        self._call(prefix, "abort_multipart_upload", **request)
                        count += 1
            last_page = page  # markers that do not advance would repeat this page forever
            page = {name: response.get(f"Next{name}", "") for name in UPLOAD_MARKERS}
            if not response.get("IsTruncated") or page == last_page:
                return count

    def _delete_versions(self, key: str, path: str) -> None:
        """Deletes a blob that a versioned bucket has only hidden behind a delete marker.

        The markers go last, or the blob would reappear.
        """
        found = self._call(key, "list_object_versions", Prefix=path)
        for version in (*found.get("Versions", ()), *found.get("DeleteMarkers", ())):
            if version["Key"] == path:
                self._call(key, "delete_object", Key=path, VersionId=version["VersionId"])

    def _last_activity(self, prefix: str, upload: dict[str, Any]) -> float:
        """Unix time of an upload's start or newest part; infinite if the server gives neither."""
        times = [upload.get("Initiated")]
        request = {"Key": upload["Key"], "UploadId": upload["UploadId"]}
        while True:
            response = self._call(prefix, "list_parts", **request)
            times += [part.get("LastModified") for part in response.get("Parts", ())]
            if not response.get("IsTruncated"):
                return max(
                    (float(moment.timestamp()) for moment in times if moment), default=math.inf
                )
            request["PartNumberMarker"] = response["NextPartNumberMarker"]

    def _list(self, prefix: str, after: str, page_keys: int) -> Iterator[str]:
        """The keys in the server's order. A page is requested only when it is needed."""
        path = self._object_key(checked_prefix(prefix)[:-1]) + "/"
        root_length = len(path) - len(prefix)  # of the store's own prefix, which keys leave out
        page = {"StartAfter": path + after} if after else {}
        while True:
            response = self._call(prefix, "list_objects_v2", Prefix=path, MaxKeys=page_keys, **page)
            names = (str(entry["Key"])[root_length:] for entry in response.get("Contents", ()))
            yield from (name for name in names if is_key(name) and name > prefix + after)
            if not response.get("IsTruncated"):
                return
            page = {"ContinuationToken": response["NextContinuationToken"]}

    def _put_multipart(self, key: str, path: str, body: JoinedParts, in_background: bool) -> bool:
        """Upload in equal parts; False if the object exists. A failed upload is aborted."""
        part_bytes = BACKGROUND_PART_BYTES if in_background else PART_BYTES
        size_bytes = body.nbytes
        while part_bytes * PARTS_MAX < size_bytes:
            part_bytes *= 2
        upload = self._call(key, "create_multipart_upload", Key=path)["UploadId"]
        request = {"Key": path, "UploadId": upload}

        def send(start: int, stop: int) -> dict[str, Any]:
            part = body.copy_range(start, stop)
            number = start // part_bytes + 1
            response = self._call(key, "upload_part", PartNumber=number, Body=part, **request)
            return {"PartNumber": number, "ETag": response["ETag"]}

        try:
            starts = range(0, size_bytes, part_bytes)
            if in_background:
                sent = [send(start, min(start + part_bytes, size_bytes)) for start in starts]
            else:
                sent = self._uploads.map(send, starts)
            complete = {"MultipartUpload": {"Parts": sent}, **request}
            created = self._create_object(key, "complete_multipart_upload", **complete)
        except BlobMissing:
            if self.size(key) is None:
                raise StoreUnreachable(f"{self._describe(key)}: its upload was aborted") from None
            return False  # our own request, whose answer was lost, completed it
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
        except AlreadyExists:
            return False
        except RequestRefused:  # a server without conditional puts answers 501 or 400
            if not condition:
                raise
            self._call(key, method, **request)  # if this succeeds, the condition was the cause
            self._has_conditional_puts = False
        return True

    def _read_range(
        self, key: str, path: str, start: int, stop: int, uncached: bool = False
    ) -> bytes:
        """Reads a range with one request, and checks that all of it came."""
        data = self._client.get(self._describe(key), path, start, stop, uncached)
        if len(data) > stop - start:
            raise StoreUnreachable(f"{self._describe(key)}: this server does not read ranges")
        check_range(key, start, stop, start + len(data))
        return data

    def _call(self, key: str, method: str, **request: Any) -> Any:
        return self._client.call(self._describe(key), method, **request)

    def _object_key(self, key: str) -> str:
        return f"{self._prefix}/{checked_key(key)}" if self._prefix else checked_key(key)

    def _describe(self, key: str) -> str:
        if self._client.hosted:
            return f"blob {key}"
        return f"blob {key} of {self.url} at {self._endpoint}"


def _storage_class(head: dict[str, Any]) -> str:
    """The storage class in a HEAD response. Wasabi calls its own standard, so its name counts."""
    if head["ResponseMetadata"]["HTTPHeaders"].get("server", "").startswith("Wasabi"):
        return "Wasabi"
    return str(head.get("StorageClass", ""))
