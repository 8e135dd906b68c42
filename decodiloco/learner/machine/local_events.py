"""Local events: inputs of a learner's state machine that are not on the tape."""

from __future__ import annotations

from dataclasses import dataclass

from decodiloco.learner.machine.state import (
    RUN_START,
    CheckpointRecord,
    FetchVersion,
    FragmentCopy,
    Leaving,
    Refresh,
    RunClock,
)
from streams.event_parts import ScriptWork
from streams.events import LearnerMessage
from streams.manifest import Manifest


@dataclass(frozen=True, slots=True)
class ModelLoaded:
    """Before joining: one version of each fragment was written into the model.

    `nonce` identifies the `LearnerJoined` to come; `clock` is that of the newest version.
    """

    versions: tuple[int, ...]
    nonce: bytes
    clock: RunClock = RUN_START


@dataclass(frozen=True, slots=True)
class ResidualsRestored:
    """Before joining: the residuals of these positions were read from the last checkpoint."""

    residuals: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class StepTrained:
    """The training loop made one inner step."""

    tokens: int
    loss: float
    cursor: bytes
    step_seconds: float
    rate_share: float = 0.0  # the learning rate over its peak; 0 if unknown
    adam_rate: float = 0.0  # the learning rate itself; 0 under other optimizers
    work: ScriptWork | None = None


@dataclass(frozen=True, slots=True)
class FragmentsCopied:
    """These fragments were copied to host memory, and all earlier copies dropped."""

    fragments: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class VersionsAdopted:
    """These versions, as pairs of fragment and version, were written into the live parameters.

    `clock` is that of the newest of them.
    """

    versions: tuple[tuple[int, int], ...]
    refresh: Refresh = ""
    clock: RunClock = RUN_START


@dataclass(frozen=True, slots=True)
class VersionsPinned:
    """These versions are to be evaluated; none when that is over."""

    versions: tuple[FetchVersion, ...]


@dataclass(frozen=True, slots=True)
class OfferStarted:
    """The delta of this copy is being computed and uploaded for this round."""

    round: int
    copy: FragmentCopy


@dataclass(frozen=True, slots=True)
class OfferStored:
    """The delta is durable; `upload_seconds` includes its computation.

    `line_seconds` is its share of the time in which the line was busy, and `movement` the root mean
    square of its active elements; each is 0 if unknown.
    """

    round: int
    copy: FragmentCopy
    manifest: Manifest
    upload_seconds: float
    line_seconds: float = 0.0
    movement: float = 0.0


@dataclass(frozen=True, slots=True)
class OfferFailed:
    """The upload of this copy's delta was given up."""

    round: int
    copy: FragmentCopy


@dataclass(frozen=True, slots=True)
class FetchStarted:
    """The download of a merged version started."""

    fragment: int
    version: int


@dataclass(frozen=True, slots=True)
class FetchCompleted:
    """A merged version is in host memory."""

    fragment: int
    version: int
    fetch_seconds: float


@dataclass(frozen=True, slots=True)
class FetchFailed:
    """The download of a merged version was given up."""

    fragment: int
    version: int


@dataclass(frozen=True, slots=True)
class CheckpointCaptured:
    """The inner state of this step was copied and is being stored."""

    learner_step: int


@dataclass(frozen=True, slots=True)
class CheckpointSaved:
    """A checkpoint went straight to the store, and is durable."""

    checkpoint: CheckpointRecord


@dataclass(frozen=True, slots=True)
class CaptureTimed:
    """Training stood still for so long at the boundary of the last checkpoint."""

    seconds: float


@dataclass(frozen=True, slots=True)
class CheckpointKept:
    """A checkpoint is on the disks of all ranks; unless `is_durable`, some process holds a part."""

    checkpoint: CheckpointRecord
    tokens_trained: int
    is_durable: bool = True
    seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class CheckpointFailed:
    """The checkpoint was given up; the next one is due at its usual step."""


@dataclass(frozen=True, slots=True)
class CheckpointUploadStarted:
    """A checkpoint is being copied from the disk to the store."""

    checkpoint: CheckpointRecord


@dataclass(frozen=True, slots=True)
class CheckpointUploadEnded:
    """That checkpoint is durable in the store, or was given up."""

    checkpoint: CheckpointRecord
    is_stored: bool


@dataclass(frozen=True, slots=True)
class DiskPruned:
    """All other checkpoints are deleted before the next one is written."""

    kept: tuple[CheckpointRecord, ...]


@dataclass(frozen=True, slots=True)
class LatencyMeasured:
    """The time of a request without bytes, which `line_seconds` leaves out; 0 if unknown."""

    up_seconds: float
    down_seconds: float


@dataclass(frozen=True, slots=True)
class Downloaded:
    """So many bytes came from the store; `line_seconds` as in `OfferStored`."""

    patch_bytes: int = 0
    version_bytes: int = 0
    checkpoint_bytes: int = 0
    line_seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class MessageSent:
    """This message is in flight to the inbox."""

    message: LearnerMessage


@dataclass(frozen=True, slots=True)
class InFlightReleased:
    """The inbox has the message in flight, and a leaving learner does not wait for the tape."""


@dataclass(frozen=True, slots=True)
class LeaveRequested:
    """The learner stops training."""

    leaving: Leaving


LocalEvent = (
    ModelLoaded
    | ResidualsRestored
    | StepTrained
    | FragmentsCopied
    | VersionsAdopted
    | VersionsPinned
    | OfferStarted
    | OfferStored
    | OfferFailed
    | FetchStarted
    | FetchCompleted
    | FetchFailed
    | CheckpointCaptured
    | CheckpointSaved
    | CaptureTimed
    | CheckpointKept
    | CheckpointFailed
    | CheckpointUploadStarted
    | CheckpointUploadEnded
    | DiskPruned
    | LatencyMeasured
    | Downloaded
    | MessageSent
    | InFlightReleased
    | LeaveRequested
)
