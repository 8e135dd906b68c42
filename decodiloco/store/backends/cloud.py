"""A blob store at Google or Azure. Credentials, retries and time-outs are gcsfs's or adlfs's."""

from __future__ import annotations

import math
import re
import secrets
import time
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from typing import Any

from fsspec.asyn import sync

from decodiloco.errors import BlobMissing, ConfigInvalid, StoreDenied, StoreUnreachable
from decodiloco.process.logs import get_logger
from decodiloco.store import blobs
from decodiloco.store.backends.transfer_pool import TransferPool, host_connections
from streams.errors import Failure

CLIENTS = {
    "gs": ("gcs", "gcsfs.core", "GCSFileSystem"),
    "az": ("azure", "adlfs", "AzureBlobFileSystem"),
}
PART_BYTES = 8 * 1024 * 1024
SERIAL_BYTES_MAX = 4 * PART_BYTES
PAGE_KEYS_MAX = 1000
PIECES_MAX = 32  # that Google joins in one request
PIECE_MARK = ".piece-"  # no key has a dot
_DENIAL = re.compile(r"Forbidden|, 401$|Authenticat|Authoriz|[Cc]redential")


class CloudStore(ABC):
    """A store under a prefix of a bucket or container."""

    is_distant = True

    def __init__(self, url: str) -> None:
        """Checks a gs:// or az:// URL, and creates the client from its optional package."""
        self.url = url.rstrip("/")
        scheme = url[:2]
        extra, module, class_name = CLIENTS[scheme]
        if not re.fullmatch(r"..://[a-z0-9][\w.-]+(/\w[\w.-]*)*", self.url, re.ASCII):
            raise ConfigInvalid(f"store {scheme}://...: write {scheme}://bucket/prefix, no secrets")
        try:
            client_class = getattr(import_module(module), class_name)
        except ImportError:
            raise ConfigInvalid(f'store {self.url}: pip install "decodiloco[{extra}]"') from None
        # `_call` only translates the errors here; "client" stands in for a key in their text.
        self._files = self._call("client", lambda _: client_class(use_listings_cache=False))
        self._uploads = TransferPool(host_connections())

    def put(self, key: str, parts: Sequence[blobs.Part]) -> None:
        """Uploads the blob unless it exists, then checks the stored size."""
        body = blobs.JoinedParts(parts)
        failure = None
        is_serial = body.nbytes <= SERIAL_BYTES_MAX or isinstance(parts, blobs.BackgroundParts)
        if (stored_bytes := self.size(key)) is None:
            try:
                if is_serial:
                    self._call(key, self._upload, body, 0, body.nbytes)
                else:
                    self._call(key, self._upload_in_parallel, body)
            except StoreUnreachable as error:  # another writer may have been first
                failure = error
            if (stored_bytes := self.size(key)) is None:
                raise failure or StoreUnreachable(f"{self.url}: no such bucket, or upload aborted")
        blobs.check_same_size(key, stored_bytes, body.nbytes)

    def read(self, key: str, start: int, stop: int, bypass_cache: bool = False) -> blobs.Part:
        """Reads a range. If that fails, the blob's size tells which error to raise."""
        # Raised at the end, unless the blob turns out to be missing or too short.
        failure = StoreUnreachable(f"blob {key} of {self.url}: another range was returned")
        try:
            if start < stop:
                data = self._call(key, self._files.cat_file, start, stop)
                if data and len(data) == stop - start:
                    return bytes(data)
        except StoreUnreachable as error:  # also for a range beyond the blob's end
            failure = error
        if (stored_bytes := self.size(key)) is None:
            raise BlobMissing(f"blob {key} is not in {self.url}")
        blobs.check_range(key, start, stop, stored_bytes)
        if start < stop:
            raise failure
        return b""

    def size(self, key: str) -> int | None:
        info = self._call(key, self._files.info)
        return int(info["size"]) if info and info["type"] == "file" else None

    def keys(self, prefix: str) -> list[str]:
        names = self._call(blobs.checked_prefix(prefix)[:-1], self._files.find) or ()
        found = map(self._key_of, names)
        return sorted(key for key in found if key.startswith(prefix) and blobs.is_key(key))

    def keys_after(self, prefix: str, after: str, limit: int) -> list[str]:
        """Lists page by page until `limit` keys are found; see `BlobStore.keys_after`."""
        folder = blobs.checked_prefix(prefix)[:-1]
        found = list[str]()
        token = ""
        while len(found) < limit:
            # A server that ignores the start, as emulators do, may need many further pages.
            count = PAGE_KEYS_MAX if token else min(limit, PAGE_KEYS_MAX)
            page = self._call(folder, self._list_page, after, count, token)
            names, token = page or ((), "")
            keys = map(self._key_of, names)
            found += [key for key in keys if key > prefix + after and blobs.is_key(key)]
            if not token:
                break
        return found[:limit]

    def delete(self, key: str) -> None:
        self._call(key, self._files.rm_file)

    def close(self) -> None:
        """fsspec shares its clients in a process, and closes them at exit."""
        self._uploads.close()

    def probe_deletion(self, key: str) -> blobs.DeletionProbe:
        """Stores and deletes a blob at this unused key, and reports what the bucket keeps of it."""
        self._call(key, self._files.pipe_file, b"?")
        try:
            storage_class = self._call(key, self._storage_class) or ""
        finally:
            self.delete(key)
        return blobs.DeletionProbe(self._call(key, self._remedies_for_remains) or (), storage_class)

    @abstractmethod
    def _list_page(self, folder: str, start: str, count: int, token: str) -> tuple[list[str], str]:
        """Paths with their bucket, in order from `folder/start` on, and the next page's token."""

    @abstractmethod
    def _storage_class(self, path: str) -> str | None:
        """The provider's name for the class or tier of a blob."""

    @abstractmethod
    def _remedies_for_remains(self, path: str) -> list[str]:
        """How to turn off each feature that still lists this deleted blob."""

    @abstractmethod
    def _upload_in_parallel(self, path: str, body: blobs.JoinedParts) -> None:
        """Sends the parts through the pool. The blob appears whole or not at all."""

    def _upload(self, path: str, body: blobs.JoinedParts, start: int, stop: int) -> None:
        """Stores a range of the body as an object, over one connection."""
        size_bytes = stop - start
        if size_bytes <= PART_BYTES:
            # `chunksize` keeps gcsfs from its default, a MIME multipart upload, in which a final
            # carriage return cannot be told from the boundary.
            options = {"chunksize": size_bytes or 1} if path.startswith("gs:") else {}
            self._files.pipe_file(path, body.copy_range(start, stop), **options)
            return
        file = self._files.open(path, "wb", block_size=PART_BYTES)
        try:
            for begin in range(start, stop, PART_BYTES):
                file.write(body.view_range(begin, min(begin + PART_BYTES, stop)))
            file.close()
        finally:
            file.closed = True  # or the garbage collector would commit a part of the blob

    def _key_of(self, path: str) -> str:
        """The key of a listed path, which begins with the bucket."""
        return f"{self.url[:5]}{path}".removeprefix(f"{self.url}/")

    def _call(self, key: str, function: Callable[..., Any], *arguments: object) -> Any:
        """Calls `function` with the key's URL and translates its errors; None for a missing blob.

        The errors of gcsfs and adlfs have no common base, so a denial is told by its text.
        """
        try:
            return function(f"{self.url}/{blobs.checked_key(key)}", *arguments)
        except FileNotFoundError:
            return None
        except Failure:
            raise
        except Exception as error:
            detail = _describe(error)
            kind = StoreDenied if _DENIAL.search(detail) else StoreUnreachable
            raise kind(f"{self.url}, {key}: {detail[:300]}; check keys and network") from error


class GoogleStore(CloudStore):
    """One upload takes its parts only in order, so a large blob is joined from several objects."""

    _may_delete_pieces = True

    def abort_uploads(self, prefix: str, idle_seconds: float) -> int:
        """Deletes the pieces of uploads below `prefix` that have been idle; see `StagingStore`."""
        folder = blobs.checked_prefix(prefix)[:-1]
        return int(self._call(folder, self._delete_idle_pieces, idle_seconds) or 0)

    def _list_page(self, folder: str, start: str, count: int, token: str) -> tuple[list[str], str]:
        """One page of a listing from `start` on, and the next page's token."""
        bucket, name, _ = self._files.split_path(folder)
        query = {"prefix": f"{name}/", "startOffset": f"{name}/{start}", "maxResults": count}
        if token:
            query["pageToken"] = token
        page = self._files.call("GET", "b/{}/o", bucket, json_out=True, **query)
        paths = sorted(f"{bucket}/{item['name']}" for item in page.get("items", ()))
        return paths, page.get("nextPageToken", "")

    def _storage_class(self, path: str) -> str | None:
        storage_class: str | None = self._files.info(path).get("storageClass")
        return storage_class

    def _delete_idle_pieces(self, folder: str, idle_seconds: float) -> int:
        """Deletes the temporary objects that interrupted parallel uploads have left behind.

        An upload counts as interrupted if its newest piece is `idle_seconds` old; with 0, all do.
        Returns the number of such uploads.
        """
        uploads: dict[str, dict[str, float]] = defaultdict(dict)  # when each piece was written
        for name, info in self._files.find(folder, detail=True).items():
            file_name = name.rpartition("/")[2]
            if PIECE_MARK in file_name:
                upload, _, _ = name.rpartition("-")
                uploads[upload][name] = info["mtime"].timestamp()
        before = time.time() - idle_seconds if idle_seconds else math.inf
        idle = [pieces for pieces in uploads.values() if max(pieces.values()) <= before]
        for pieces in idle:
            self._delete_pieces(list(pieces))
        return len(idle)

    def _upload_in_parallel(self, path: str, body: blobs.JoinedParts) -> None:
        """Uploads pieces as objects of their own, joins them, and deletes them."""
        if not self._may_delete_pieces:
            self._upload(path, body, 0, body.nbytes)
            return
        upload = f"{path}{PIECE_MARK}{secrets.token_hex(8)}"
        # The smallest multiple of PART_BYTES that gives at most PIECES_MAX pieces.
        piece_bytes = PART_BYTES * math.ceil(body.nbytes / (PIECES_MAX * PART_BYTES))
        stored: list[str] = []

        def send(start: int, stop: int) -> str:
            piece = f"{upload}-{start}"
            self._upload(piece, body, start, stop)
            stored.append(piece)
            return piece

        try:
            pieces = self._uploads.map(send, range(0, body.nbytes, piece_bytes))
            self._files.merge(path, pieces)
        finally:
            self._delete_pieces(stored)

    def _delete_pieces(self, pieces: list[str]) -> None:
        """Deletes these objects. A failure is only logged: `abort_uploads` deletes what remains."""
        with ThreadPoolExecutor(PIECES_MAX, "delete") as pool:
            deletions = [pool.submit(self._files.rm_file, piece) for piece in pieces]
        for deletion in deletions:
            error = deletion.exception()
            if error is None or isinstance(error, FileNotFoundError):
                continue
            message = "cannot delete the pieces of an upload"
            if _DENIAL.search(str(error)):
                self._may_delete_pieces = False
                message += ", so each blob will take one connection; allow storage.objects.delete"
            get_logger("store").warning(message, error=_describe(error))
            return

    def _remedies_for_remains(self, path: str) -> list[str]:
        """How to turn off soft delete or versioning, if either still lists this deleted blob."""
        bucket, name, _ = self._files.split_path(path)
        update = f"gcloud storage buckets update gs://{bucket}"
        remedies = {
            "softDeleted": f"turn off soft delete: {update} --clear-soft-delete",
            "versions": f"turn off versioning: {update} --no-versioning",
        }
        return [remedy for kind, remedy in remedies.items() if self._is_listed(bucket, name, kind)]

    def _is_listed(self, bucket: str, name: str, kind: str) -> bool:
        """Whether the bucket has this object in a listing with the option `kind`."""
        query = {"prefix": name, kind: "true"}
        try:
            page = self._files.call("GET", "b/{}/o", bucket, json_out=True, **query)
        except Exception as error:
            # Without soft delete, the answer is 400. gcsfs has two errors for it.
            if isinstance(error, ValueError) or getattr(error, "code", None) == 400:
                return False
            raise
        return bool(page.get("items"))


class AzureStore(CloudStore):
    """Azure itself discards the blocks of an unfinished upload after a week."""

    def _list_page(self, folder: str, start: str, count: int, token: str) -> tuple[list[str], str]:
        """One page of a listing, and the next page's token; adlfs itself lists only all at once."""
        container, name, _ = self._files.split_path(folder)
        client = self._files.service_client.get_container_client(container)

        async def list_page() -> tuple[list[str], str]:
            first = f"{name}/{start}"
            options = {"include": ["metadata"], "start_from": first, "results_per_page": count}
            listing = client.list_blobs(f"{name}/", **options)
            pages = listing.by_page(token or None)
            blobs_of_page = await anext(pages)
            paths = [
                f"{container}/{blob.name}" async for blob in blobs_of_page if not _is_folder(blob)
            ]
            return paths, pages.continuation_token or ""

        page: tuple[list[str], str] = sync(self._files.loop, list_page)
        return page

    def _storage_class(self, path: str) -> str | None:
        container, name, _ = self._files.split_path(path)
        blob = self._files.service_client.get_blob_client(container, name)
        tier: str | None = sync(self._files.loop, blob.get_blob_properties).blob_tier
        return tier

    def _upload_in_parallel(self, path: str, body: blobs.JoinedParts) -> None:
        """Stages the parts as blocks, and commits them as one blob."""
        container, name, _ = self._files.split_path(path)
        blob = self._files.service_client.get_blob_client(container, name)

        def send(start: int, stop: int) -> str:
            block = secrets.token_hex(16)  # as long as adlfs's ids: Azure needs equal lengths
            sync(self._files.loop, blob.stage_block, block, body.copy_range(start, stop))
            return block

        blocks = self._uploads.map(send, range(0, body.nbytes, PART_BYTES))
        sync(self._files.loop, blob.commit_block_list, blocks, metadata={"is_directory": "false"})

    def _remedies_for_remains(self, path: str) -> list[str]:
        """How to turn off soft delete or versioning, if either still lists this deleted blob."""
        update = "az storage account blob-service-properties update --account-name ACCOUNT"
        remedies = {
            "deleted": f"turn off soft delete: {update} --enable-delete-retention false",
            "versions": f"turn off versioning: {update} --enable-versioning false",
        }
        loop = self._files.loop
        return [
            remedy for kind, remedy in remedies.items() if sync(loop, self._is_listed, path, kind)
        ]

    async def _is_listed(self, path: str, kind: str) -> bool:
        """Whether the container has this blob in a listing that includes `kind`."""
        container, name, _ = self._files.split_path(path)
        client = self._files.service_client.get_container_client(container)
        try:
            return bool([blob async for blob in client.list_blobs(name, include=[kind])])
        except Exception as error:
            if getattr(error, "status_code", None) in (400, 409):  # the account lacks the feature
                return False
            raise


def _is_folder(blob: Any) -> bool:
    """An Azure account with a hierarchical namespace lists its folders as blobs."""
    return bool((blob.metadata or {}).get("hdi_isfolder") == "true")


def _describe(error: BaseException) -> str:
    """The error as one line for the tape, without URL queries, which may hold a signature."""
    return re.sub(r"\?\S+|\s+", " ", f"{type(error).__name__}: {error}")
