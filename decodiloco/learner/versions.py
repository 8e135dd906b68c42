"""Gets a merged version with the fewest bytes: from the disk, by patches, or whole."""

from __future__ import annotations

from decodiloco.errors import BlobCorrupt, BlobMissing
from decodiloco.learner.blob_copies import Prefetched
from decodiloco.learner.device_link import HostTensors
from decodiloco.learner.disk import Disk
from decodiloco.learner.machine.state import FetchVersion
from decodiloco.learner.tensors.model import Handle, LearnerTensors
from decodiloco.learner.tensors.version_part import Version, check_shapes
from decodiloco.store.blobs import BlobStore
from decodiloco.store.formats.codecs import LOSSLESS
from decodiloco.store.formats.tensors import TensorBlob, open_tensors
from decodiloco.store.keys import global_key, patch_key


class VersionFetch:
    """One attempt to get one version. It counts the bytes that it downloads."""

    def __init__(self, tensors: LearnerTensors, command: FetchVersion, store: BlobStore) -> None:
        self.patch_bytes = self.version_bytes = 0
        self._tensors, self._command, self._store = tensors, command, store
        self._run = tensors.opening.run
        manifests = command.manifest, *(patch.base for patch in reversed(command.patches))
        self._by_age = [
            Version(global_key(self._run.name, command.fragment, command.version - age, each), each)
            for age, each in enumerate(manifests)
        ]

    def run(self, disk: Disk) -> Handle[HostTensors]:
        """Raises only the store's errors: whatever is wrong with the disk costs a whole download.

        In a run with patches, the version replaces the older ones on the disk.
        """
        command, has_patches = self._command, self._run.codecs.fragment != LOSSLESS
        if has_patches and (patched := self._patch(disk)) is not None:
            return patched
        self.version_bytes += command.manifest.bytes
        kept = disk if has_patches else None
        return self._tensors.download(self._store, command.fragment, self._by_age[0], kept)

    def _patch(self, disk: Disk) -> Handle[HostTensors] | None:
        """Each rank starts from the newest version on its disk from which patches lead on."""
        fragment = self._command.fragment
        ages = self._tensors.ages_on_disks(disk, fragment, self._by_age)
        if ages is None:
            return None
        try:
            patches = [self._open_patch(age) for age in reversed(range(max(ages)))]
        except BlobMissing:  # retention has deleted it
            return None
        except BlobCorrupt as error:
            disk.report_bad_patch(error)
            return None
        bases = [(self._by_age[age], patches[len(patches) - age :]) for age in ages]
        return self._tensors.patch(disk, fragment, bases, self._by_age[0])

    def _open_patch(self, age: int) -> TensorBlob:
        """Downloads and checks the patch that led to the version `age` before the wanted one."""
        command = self._command
        manifest = command.patches[-1 - age].manifest
        key = patch_key(self._run.name, command.fragment, command.version - age, manifest)
        blob = open_tensors(Prefetched(self._store, key, manifest.bytes), key, manifest)
        self.patch_bytes += manifest.bytes
        check_shapes(blob, self._tensors.shapes[command.fragment])
        chunks = [blob.read_chunk(index) for index in range(blob.chunk_count)]
        return blob.with_chunk_source(chunks.__getitem__)
