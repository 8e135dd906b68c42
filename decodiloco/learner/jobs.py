"""A learner's uploads and downloads, as jobs that any thread may run.

A job does not touch the state machine. `LearnerCore` creates jobs and takes their results.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from decodiloco.learner.checkpoint.format import RawArrays
from decodiloco.learner.checkpoint.inner_state import CapturedState, LoadedState
from decodiloco.learner.machine.error_feedback import CodedResidual
from decodiloco.learner.machine.state import CheckpointRecord, FetchVersion, OfferDelta
from decodiloco.learner.tensors.host_copies import Arrays, HostCopy
from decodiloco.learner.tensors.model import Handle, LearnerTensors
from decodiloco.store.blobs import BlobStore
from decodiloco.store.keys import checkpoint_key, delta_key, global_key
from streams.manifest import Manifest


@dataclass(frozen=True, slots=True)
class StoredDelta:
    """A delta that is durable, and its residual if the run uses error feedback."""

    manifest: Manifest
    residual: CodedResidual | None


@dataclass(frozen=True, slots=True)
class OfferJob:
    """Compute a delta, add `residuals` (None without error feedback), and store it."""

    tensors: LearnerTensors
    learner: str
    incarnation: int
    command: OfferDelta
    copy: Handle[HostCopy]
    residuals: tuple[CodedResidual, ...] | None = None

    @property
    def description(self) -> str:
        """The job as named in logs and errors."""
        return f"storing a delta of fragment {self.command.copy.fragment}"

    def run_on(self, store: BlobStore) -> StoredDelta:
        """The stored delta."""
        encoded, residual = self.tensors.encode_delta(
            self.command.copy.fragment, self.copy, self.residuals
        )
        key = delta_key(
            self.tensors.opening.run.name,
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

    tensors: LearnerTensors
    command: FetchVersion

    @property
    def description(self) -> str:
        """The job as named in logs and errors."""
        return f"fetching version {self.command.version} of fragment {self.command.fragment}"

    def run_on(self, store: BlobStore) -> Handle[Arrays]:
        """The version's tensors, checked against their digests."""
        command = self.command
        key = global_key(
            self.tensors.opening.run.name, command.fragment, command.version, command.manifest
        )
        return self.tensors.fetch(store, key, command.manifest)


@dataclass(frozen=True, slots=True)
class CheckpointJob:
    """Store the inner state that was captured at a boundary.

    The residuals of these positions are in `extra`.
    """

    tensors: LearnerTensors
    learner: str
    learner_step: int
    step: int
    captured: Handle[CapturedState]
    extra: RawArrays
    residuals: tuple[int, ...] = ()

    @property
    def description(self) -> str:
        """The job as named in logs and errors."""
        return f"storing the checkpoint of step {self.learner_step}"

    def run_on(self, store: BlobStore) -> tuple[Manifest, ...]:
        """The manifest of each rank's blob."""
        return self.tensors.store_checkpoint(
            store, self.captured, self.learner, self.learner_step, self.extra
        )


@dataclass(frozen=True, slots=True)
class FetchCheckpointJob:
    """Fetch a checkpoint that the tape names, to take moments from."""

    tensors: LearnerTensors
    checkpoint: CheckpointRecord
    is_own: bool

    @property
    def description(self) -> str:
        """The job as named in logs and errors."""
        stored = self.checkpoint
        return f"fetching the checkpoint of {stored.learner} at {stored.learner_step}"

    def run_on(self, store: BlobStore) -> Handle[LoadedState]:
        """The checkpoint, checked against its digests and the optimizers."""
        run, stored = self.tensors.opening.run.name, self.checkpoint
        blobs = [
            (checkpoint_key(run, stored.learner, stored.learner_step, manifest), manifest)
            for manifest in (stored.manifest, *stored.parts)
        ]
        return self.tensors.read_checkpoint(store, blobs, self.is_own)


Job = OfferJob | FetchJob | CheckpointJob
Result = StoredDelta | tuple[Manifest, ...] | Handle[Any]
