"""A blob store at Google or Azure. Credentials, retries and time-outs are gcsfs's or adlfs's."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from importlib import import_module
from typing import Any

from decodiloco.errors import BlobMissing, ConfigInvalid, StoreDenied, StoreUnreachable
from decodiloco.store import blobs
from streams.errors import Failure

CLIENTS = {
    "gs": ("gcs", "gcsfs.core", "GCSFileSystem"),
    "az": ("azure", "adlfs", "AzureBlobFileSystem"),
}
PART_BYTES = 8 * 1024 * 1024
_DENIAL = re.compile(r"Forbidden|, 401$|Authenticat|Authoriz|[Cc]redential")


class CloudStore:
    """A store under a prefix of a bucket or container."""

    def __init__(self, url: str) -> None:
        self.url = url.rstrip("/")
        scheme, (extra, module, name) = url[:2], CLIENTS[url[:2]]
        if not re.fullmatch(r"..://[a-z0-9][\w.-]+(/\w[\w.-]*)*", self.url, re.ASCII):
            raise ConfigInvalid(f"store {scheme}://...: write {scheme}://bucket/prefix, no secrets")
        try:
            client = getattr(import_module(module), name)
        except ImportError:
            raise ConfigInvalid(f'store {self.url}: pip install "decodiloco[{extra}]"') from None
        self._files = self._call("client", lambda _: client(use_listings_cache=False))

    def put(self, key: str, parts: Sequence[blobs.Part]) -> None:
        body, failure = blobs.JoinedParts(parts), None
        if (stored_bytes := self.size(key)) is None:
            try:
                self._call(key, lambda path: self._upload(path, body))
            except StoreUnreachable as error:  # another writer may have been first
                failure = error
            if (stored_bytes := self.size(key)) is None:
                raise failure or StoreUnreachable(f"{self.url}: there is no such bucket")
        blobs.check_same_size(key, stored_bytes, body.nbytes)

    def read(self, key: str, start: int, stop: int, bypass_cache: bool = False) -> blobs.Part:
        failure = StoreUnreachable(f"blob {key} of {self.url}: another range was returned")
        try:
            data = start < stop and self._call(key, self._files.cat_file, start, stop)
            if data and len(data) == stop - start:
                return bytes(data)
        except StoreUnreachable as error:  # each service has its own for a range beyond the end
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
        found = (f"{self.url[:5]}{name}".removeprefix(f"{self.url}/") for name in names)
        return sorted(key for key in found if key.startswith(prefix) and blobs.is_key(key))

    def keys_after(self, prefix: str, after: str, limit: int) -> list[str]:
        return [key for key in self.keys(prefix) if key > prefix + after][:limit]

    def delete(self, key: str) -> None:
        self._call(key, self._files.rm_file)

    def close(self) -> None:
        """fsspec shares its clients in a process, and closes them at exit."""

    def _upload(self, path: str, body: blobs.JoinedParts) -> None:
        if body.nbytes <= PART_BYTES:  # gcsfs's default is MIME, where a last byte CR is ambiguous
            options = {"chunksize": body.nbytes or 1} if path.startswith("gs:") else {}
            self._files.pipe_file(path, body.copy_range(0, body.nbytes), **options)
            return
        file = self._files.open(path, "wb", block_size=PART_BYTES)
        try:
            for start in range(0, body.nbytes, PART_BYTES):
                file.write(body.view_range(start, min(start + PART_BYTES, body.nbytes)))
            file.close()
        finally:
            file.closed = True  # or the garbage collector would commit a part of the blob

    def _call(self, key: str, function: Callable[..., Any], *arguments: int) -> Any:
        """Calls with the key's URL; None if it is missing. The errors have no common base."""
        try:
            return function(f"{self.url}/{blobs.checked_key(key)}", *arguments)
        except FileNotFoundError:
            return None
        except Failure:
            raise
        except Exception as error:  # its text reaches the tape, and a query may hold a signature
            detail = re.sub(r"\?\S+|\s+", " ", f"{type(error).__name__}: {error}")
            kind = StoreDenied if _DENIAL.search(detail) else StoreUnreachable
            raise kind(f"{self.url}, {key}: {detail[:300]}; check keys and network") from error
