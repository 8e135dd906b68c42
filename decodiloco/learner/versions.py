"""Gets a merged version with the fewest bytes: from the disk, by patches, or whole."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from decodiloco.errors import BlobCorrupt, BlobMissing, StoreUnreachable
from decodiloco.learner.blob_copies import Prefetched, checked_parts
from decodiloco.learner.disk import Disk
from decodiloco.learner.machine.state import FetchVersion
from decodiloco.store.blobs import BlobStore, LazyParts
from decodiloco.store.formats.patches import apply_patches
from decodiloco.store.formats.tensors import RangeReader, TensorBlob, open_tensors
from decodiloco.store.keys import global_key, patch_key
from streams.errors import Corrupt

T = TypeVar("T")


class VersionFetch:
    """One attempt to get one version. It counts the bytes that it downloads."""

    def __init__(self, run: str, command: FetchVersion, store: BlobStore) -> None:
        self.key = global_key(run, command.fragment, command.version, command.manifest)
        self.patch_bytes = self.version_bytes = 0
        self._run = run
        self._command = command
        self._store = store
        self._prefix = self.key.rpartition("/")[0] + "/"

    def from_store(self, read: Callable[[RangeReader], T]) -> T:
        """Has `read` take the whole version from the store."""
        self.version_bytes += self._command.manifest.bytes
        return read(self._store)

    def through_disk(self, disk: Disk, read: Callable[[RangeReader], T]) -> T:
        """Brings the version to the disk, in place of older ones, and has `read` take it there.

        Raises only the store's errors: whatever is wrong with the disk costs a whole download.
        """
        for bring in (self._patch, self._download):
            if bring(disk):
                disk.keep_only(self._prefix, [self.key])
                try:
                    return read(disk)
                except Corrupt as error:
                    disk.report_loss(error)
        return self.from_store(read)

    def _patch(self, disk: Disk) -> bool:
        """Starts from the newest version on the disk from which patches lead to the wanted one."""
        command = self._command
        if disk.has(self.key):
            return True
        for count, patch in enumerate(reversed(command.patches), 1):
            key = global_key(self._run, command.fragment, command.version - count, patch.base)
            if disk.has(key):
                try:
                    return self._apply(disk, open_tensors(disk, key, patch.base), count)
                except Corrupt as error:
                    disk.report_loss(error)
                    break
        return False

    def _apply(self, disk: Disk, base: TensorBlob, count: int) -> bool:
        command = self._command
        try:
            patches = [self._open_patch(age) for age in reversed(range(count))]
        except BlobMissing:  # retention has deleted it
            return False
        except BlobCorrupt as error:
            disk.report_bad_patch(error)
            return False
        try:
            result = apply_patches(base, patches)
        except StoreUnreachable as error:  # of TMPDIR: the store is no longer read here
            disk.report_unwritable(error)
            return False
        if result.manifest != command.manifest:
            disk.report_bad_patch(BlobCorrupt(f"the patches to {self.key} give another digest"))
            return False
        return disk.put_or_copy(self.key, result.parts)

    def _open_patch(self, age: int) -> TensorBlob:
        """Downloads and checks the patch that led to the version `age` before the wanted one."""
        command = self._command
        manifest = command.patches[-1 - age].manifest
        key = patch_key(self._run, command.fragment, command.version - age, manifest)
        blob = open_tensors(Prefetched(self._store, key, manifest.bytes), key, manifest)
        self.patch_bytes += manifest.bytes
        chunks = [blob.read_chunk(index) for index in range(blob.chunk_count)]
        return blob.with_chunk_source(chunks.__getitem__)

    def _download(self, disk: Disk) -> bool:
        manifest = self._command.manifest
        disk.keep_only(self._prefix, ())
        parts = LazyParts(checked_parts(self._store, self.key, manifest))
        is_kept = disk.put_or_copy(self.key, parts)
        self.version_bytes += manifest.bytes * is_kept
        return is_kept
