"""A learner's uploads and downloads, as jobs that any thread may run.

A job is self-contained and touches no state. `LearnerCore` creates jobs and takes their results.
"""

from __future__ import annotations

from dataclasses import dataclass

from decodiloco.learner.checkpoint import RawArrays
from decodiloco.learner.delta import encode_delta
from decodiloco.learner.error_feedback import CodedResidual
from decodiloco.learner.host_copies import Arrays, HostCopy
from decodiloco.learner.state import CheckpointRecord, FetchVersion, OfferDelta
from decodiloco.store.blobs import BlobStore
from decodiloco.store.keys import checkpoint_key, delta_key, global_key
from decodiloco.store.tensors import encode_raw, read_raw, read_tensors
from streams.manifest import Manifest


@dataclass(frozen=True, slots=True)
class StoredDelta:
    """A delta that is durable, and its residual if the run uses error feedback."""

    manifest: Manifest
    residual: CodedResidual | None


@dataclass(frozen=True, slots=True)
class OfferJob:
    """Compute a delta, add `residuals` (None without error feedback), and store it."""

    run: str
    learner: str
    incarnation: int
    codec: str
    command: OfferDelta
    copy: HostCopy
    residuals: tuple[CodedResidual, ...] | None = None

    @property
    def description(self) -> str:
        """The job as named in logs and errors."""
        return f"storing a delta of fragment {self.command.copy.fragment}"

    def run_on(self, store: BlobStore) -> StoredDelta:
        """The stored delta."""
        encoded, residual = encode_delta(self.copy, self.codec, self.residuals)
        key = delta_key(
            self.run,
            self.learner,
            self.incarnation,
            self.command.copy.fragment,
            self.command.copy.learner_step,
            encoded.manifest,
        )
        store.put(key, encoded.parts)
        return StoredDelta(encoded.manifest, residual)


@dataclass(frozen=True, slots=True)
class FetchJob:
    """Fetch a merged version of a fragment."""

    run: str
    command: FetchVersion

    @property
    def description(self) -> str:
        """The job as named in logs and errors."""
        return f"fetching version {self.command.version} of fragment {self.command.fragment}"

    def run_on(self, store: BlobStore) -> Arrays:
        """The version's tensors, checked against their digests."""
        command = self.command
        key = global_key(self.run, command.fragment, command.version, command.manifest)
        return read_tensors(store, key, command.manifest)


@dataclass(frozen=True, slots=True)
class CheckpointJob:
    """Store the inner state that was captured at a boundary.

    The residuals of these positions are among its arrays.
    """

    run: str
    learner: str
    learner_step: int
    step: int
    arrays: RawArrays
    residuals: tuple[int, ...] = ()

    @property
    def description(self) -> str:
        """The job as named in logs and errors."""
        return f"storing the checkpoint of step {self.learner_step}"

    def run_on(self, store: BlobStore) -> Manifest:
        """The manifest of the stored checkpoint."""
        encoded = encode_raw(self.arrays)
        key = checkpoint_key(self.run, self.learner, self.learner_step, encoded.manifest)
        store.put(key, encoded.parts)
        return encoded.manifest


@dataclass(frozen=True, slots=True)
class FetchCheckpointJob:
    """Fetch a checkpoint that the tape names, to take moments from."""

    run: str
    checkpoint: CheckpointRecord

    @property
    def description(self) -> str:
        """The job as named in logs and errors."""
        stored = self.checkpoint
        return f"fetching the checkpoint of {stored.learner} at {stored.learner_step}"

    def run_on(self, store: BlobStore) -> RawArrays:
        """The checkpoint's arrays, checked against their digest."""
        stored = self.checkpoint
        key = checkpoint_key(self.run, stored.learner, stored.learner_step, stored.manifest)
        return read_raw(store, key, stored.manifest)


Job = OfferJob | FetchJob | CheckpointJob
Result = StoredDelta | Manifest | Arrays
