"""A learner's uploads and downloads, as jobs that any thread may run.

A job does not touch the state machine. `LearnerCore` creates jobs and takes their results, and
`Transfers` calls their `run_on`, again after a failure.

`VersionFetch` gets a merged version with the fewest bytes: by patches from one that the learner
has, or else from the newest one that the store has whole.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from decodiloco.errors import BlobCorrupt, BlobMissing
from decodiloco.learner.checkpoint.capture import CapturedState
from decodiloco.learner.checkpoint.inner_state import LoadedState
from decodiloco.learner.device_link import HostTensors
from decodiloco.learner.disk import Disk, Prefetched, checked_parts
from decodiloco.learner.machine.residuals import EncodedResidual, residuals_to_arrays
from decodiloco.learner.machine.state import CheckpointRecord, FetchVersion, SubmitDelta
from decodiloco.learner.tensors.anchors import HostCopy
from decodiloco.learner.tensors.delta import movement_of
from decodiloco.learner.tensors.model import Handle, LearnerTensors
from decodiloco.learner.tensors.version_part import Version, check_shapes
from decodiloco.merge.patch import apply_patches
from decodiloco.merge.version_cache import HeldBlobs
from decodiloco.store.blobs import BackgroundParts, BlobStore, Part
from decodiloco.store.formats.codecs import LOSSLESS
from decodiloco.store.formats.header import CHUNK_BYTES
from decodiloco.store.formats.tensors import PreparedBlob, RangeReader, TensorBlob, open_tensors
from decodiloco.store.keys import checkpoint_key, delta_key, global_key, patch_key
from streams.manifest import Manifest
from streams.value import Value


class StoredDelta(Value):
    """A delta that is durable, its residual under error feedback, and its `movement_of`."""

    manifest: Manifest
    residual: EncodedResidual | None
    movement: float = 0.0


@dataclass(slots=True, eq=False)
class DeltaJob:
    """Compute a delta, add `residuals` (None without error feedback), and store it.

    The encoded delta replaces `copy`: a slow upload would hold a former anchor and copy for long.
    """

    tensors: LearnerTensors
    learner: str
    incarnation: int
    command: SubmitDelta
    copy: Handle[HostCopy] | tuple[PreparedBlob, EncodedResidual | None]
    codec: str
    residuals: tuple[EncodedResidual, ...] | None = None
    with_activity: bool = False  # whether the header counts the elements that had a gradient

    def run_on(self, store: BlobStore) -> StoredDelta:
        """Encodes the delta and puts it into the store."""
        # Only the first attempt encodes; a retry uploads the same bytes.
        if isinstance(self.copy, Handle):
            fragment = self.command.copy.fragment
            self.copy = self.tensors.encode_delta(
                fragment, self.copy, self.codec, self.residuals, self.with_activity
            )
        encoded, residual = self.copy
        key = delta_key(
            self.tensors.opening.run.name,
            self.learner,
            self.incarnation,
            self.command.copy.fragment,
            self.command.copy.learner_step,
            encoded.manifest,
        )
        store.put(key, encoded.parts)
        return StoredDelta(encoded.manifest, residual, movement_of(encoded))


class FetchedVersion(Value):
    """A version's tensors, and the bytes that were downloaded for it."""

    arrays: Handle[HostTensors]
    patch_bytes: int
    version_bytes: int


@dataclass(frozen=True, slots=True)
class FetchJob:
    """Fetch a merged version of a fragment; through the disk, if the run has patches."""

    tensors: LearnerTensors
    command: FetchVersion
    disk: Disk
    attempts: list[VersionFetch] = field(default_factory=list, compare=False)

    def run_on(self, store: BlobStore) -> FetchedVersion:
        """Makes one attempt to get the version's tensors, checked against their digests."""
        fetch = VersionFetch(self.tensors, self.command, store)
        self.attempts.append(fetch)
        arrays = fetch.run(self.disk)
        return FetchedVersion(arrays, fetch.patch_bytes, fetch.version_bytes)


class CheckpointJob(Value):
    """Store the inner state that was captured at a boundary, and residuals by their positions."""

    tensors: LearnerTensors
    learner: str
    learner_step: int
    merges: int  # of the run, so far
    captured: Handle[CapturedState]
    residuals: Mapping[int, EncodedResidual]

    def run_on(self, place: BlobStore | Disk) -> WrittenCheckpoint:
        """Saves the checkpoint to the store or the disk.

        This may gather residuals from other ranks, so it must not run on the training thread.
        """
        (first, *parts), is_durable = self.tensors.save_checkpoint(
            place,
            self.captured,
            self.learner,
            self.learner_step,
            residuals_to_arrays(self.residuals),
        )
        record = CheckpointRecord(
            self.learner, self.learner_step, self.merges, first, tuple(self.residuals), tuple(parts)
        )
        return WrittenCheckpoint(record, is_durable)


class WriteJob(Value):
    """Write a checkpoint to the disk. Jobs of the disk must run one after another."""

    checkpoint: CheckpointJob
    tokens_trained: int  # by the learner, at the checkpoint's step
    disk: Disk

    def run_on(self, store: BlobStore) -> WrittenCheckpoint:
        """Writes the checkpoint to the disk; `store` is not used."""
        return self.checkpoint.run_on(self.disk)


class WrittenCheckpoint(Value):
    """A saved checkpoint. Unless `is_durable`, a disk did not take its part: a process holds it."""

    record: CheckpointRecord
    is_durable: bool


class PruneJob(Value):
    """Delete all checkpoints but these from the disk."""

    tensors: LearnerTensors
    kept: tuple[CheckpointRecord, ...]
    disk: Disk

    def run_on(self, store: BlobStore) -> tuple[()]:
        """Deletes the other checkpoints from every rank's disk; `store` is not used."""
        keys = [key for record in self.kept for key, _ in _blobs_of(self.tensors, record)]
        self.tensors.prune_disks(self.disk, keys)
        return ()


class UploadJob(Value):
    """Copy a checkpoint from the disks of all ranks to the store."""

    tensors: LearnerTensors
    checkpoint: CheckpointRecord
    disk: Disk

    def run_on(self, store: BlobStore, pause: Callable[[], None] = lambda: None) -> tuple[()]:
        """Streams each rank's blob to the store, checking its digests on the way.

        Calls `pause` before each part, which may block, or raise to end the upload.
        """

        def load(read: Callable[[], Part]) -> Part:
            pause()
            return read()

        for rank, (key, manifest) in enumerate(_blobs_of(self.tensors, self.checkpoint)):
            parts = checked_parts(self.tensors.disk_of(self.disk, rank), key, manifest)
            store.put(key, BackgroundParts([(size, partial(load, read)) for size, read in parts]))
        return ()


class FetchCheckpointJob(Value):
    """Fetch a checkpoint that the tape names, for its optimizer state; from `disk` if given."""

    tensors: LearnerTensors
    checkpoint: CheckpointRecord
    is_own: bool  # False for a checkpoint that is borrowed from another learner
    disk: Disk | None = None

    def run_on(self, store: BlobStore) -> Handle[LoadedState]:
        """Reads the checkpoint, and checks it against its digests and the optimizers."""
        blobs = _blobs_of(self.tensors, self.checkpoint)
        return self.tensors.read_checkpoint(self.disk or store, blobs, self.is_own)


def _blobs_of(tensors: LearnerTensors, record: CheckpointRecord) -> list[tuple[str, Manifest]]:
    """The key and manifest of each rank's blob of a checkpoint."""
    key_of = partial(checkpoint_key, tensors.opening.run.name, record.learner, record.learner_step)
    return [(key_of(manifest), manifest) for manifest in (record.manifest, *record.parts)]


StoreJob = DeltaJob | FetchJob | CheckpointJob
Job = StoreJob | WriteJob | PruneJob | UploadJob
Result = StoredDelta | FetchedVersion | WrittenCheckpoint | tuple[()] | Handle[Any]


def describe_job(job: StoreJob | UploadJob | FetchCheckpointJob) -> str:
    """The job as named in logs and errors."""
    match job:
        case DeltaJob():
            return f"storing a delta of fragment {job.command.copy.fragment}"
        case FetchJob():
            return f"fetching version {job.command.version} of fragment {job.command.fragment}"
        case CheckpointJob():
            return f"storing the checkpoint of step {job.learner_step}"
        case UploadJob():
            return f"uploading the checkpoint of step {job.checkpoint.learner_step}"
        case FetchCheckpointJob(checkpoint=stored):
            return f"fetching the checkpoint of {stored.learner} at {stored.learner_step}"


class VersionFetch:
    """One attempt to get one version. It counts the bytes that it downloads.

    It names an earlier version by its age: the number of patches from it to the wanted one.
    """

    def __init__(self, tensors: LearnerTensors, command: FetchVersion, store: BlobStore) -> None:
        self.patch_bytes = 0
        self.version_bytes = 0
        self._tensors = tensors
        self._command = command
        self._store = store
        self._run = tensors.opening.run
        manifests = command.manifest, *(patch.base for patch in reversed(command.patches))
        # The wanted version, and then each earlier one from which patches lead to it.
        self._by_age = [
            Version(
                global_key(self._run.name, command.fragment, command.version - age, manifest),
                manifest,
            )
            for age, manifest in enumerate(manifests)
        ]

    def run(self, disk: Disk) -> Handle[HostTensors]:
        """Gets the version: by patching one on the disk if possible, else from the store.

        In a run with patches, the version replaces the older ones on the disk. Raises only the
        store's errors: whatever is wrong with the disk costs a whole download.
        """
        command = self._command
        has_patches = self._run.codecs.fragment != LOSSLESS
        patched = self._patch(disk) if has_patches else None
        if patched is not None:
            return patched
        self.version_bytes += command.manifest.bytes
        kept = disk if has_patches else None
        source = self._from_stored() if command.stored_age else self._store
        return self._tensors.download(source, command.fragment, self._by_age[0], kept)

    def _from_stored(self) -> RangeReader:
        """A reader of the wanted version, rebuilt from the stored one and the patches since."""
        stored_age = self._command.stored_age
        wanted = self._by_age[0]
        patches = [self._open_patch(age) for age in reversed(range(stored_age))]
        base = open_tensors(self._store, *self._by_age[stored_age], will_read_all=True)
        patched = apply_patches(base, patches, wanted.manifest)
        return HeldBlobs(self._store, [(wanted.key, patched.parts)])

    def _patch(self, disk: Disk) -> Handle[HostTensors] | None:
        """The wanted version, patched from the disks; None if a base or a patch is missing or bad.

        Each rank starts from the newest version on its disk from which patches lead on.
        """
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
        whole = Prefetched(self._store, key, manifest.bytes)
        blob = open_tensors(whole, key, manifest, will_read_all=manifest.bytes <= CHUNK_BYTES)
        self.patch_bytes += manifest.bytes
        check_shapes(blob, self._tensors.shapes[command.fragment])
        chunks = [blob.read_chunk(index) for index in range(blob.chunk_count)]
        return blob.with_chunk_source(chunks.__getitem__)
