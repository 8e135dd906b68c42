"""Local events: inputs of a learner's state machine that are not on the tape."""

from __future__ import annotations

from decodiloco.learner.machine.state import (
    RUN_START,
    CheckpointRecord,
    FetchVersion,
    FragmentCopy,
    Leaving,
    MergeProgress,
    Refresh,
)
from streams.event_parts import ScriptWork
from streams.events import LearnerMessage
from streams.manifest import Manifest
from streams.value import Value


class ModelLoaded(Value):
    """Before joining: one version of each fragment was written into the model.

    `nonce` identifies the `LearnerJoined` to come; `progress` is that of the newest version.
    """

    versions: tuple[int, ...]
    nonce: bytes
    progress: MergeProgress = RUN_START


class ResidualsRestored(Value):
    """Before joining: the residuals of these positions were read from the last checkpoint."""

    residuals: tuple[int, ...]


class StepTrained(Value):
    """The training loop made one inner step."""

    tokens: int
    loss: float
    cursor: bytes
    step_seconds: float
    lr_fraction: float = 0.0  # the learning rate over its peak; 0 if unknown
    adam_rate: float = 0.0  # the learning rate itself; 0 under other optimizers
    work: ScriptWork | None = None


class TrainingEnded(Value):
    """The script has made its last step. Further deltas report this `work`."""

    work: ScriptWork


class FragmentsCopied(Value):
    """These fragments were copied to host memory, and all earlier copies dropped."""

    fragments: tuple[int, ...]


class VersionsApplied(Value):
    """These versions, as pairs of fragment and version, were written into the live parameters.

    `progress` is that of the newest of them.
    """

    versions: tuple[tuple[int, int], ...]
    refresh: Refresh = ""
    progress: MergeProgress = RUN_START


class VersionsPinned(Value):
    """These versions are to be evaluated; none when that is over."""

    versions: tuple[FetchVersion, ...]


class DeltaUploadStarted(Value):
    """The delta of this copy is being computed and uploaded for this round."""

    round: int
    copy: FragmentCopy


class DeltaUploaded(Value):
    """The delta is durable; `upload_seconds` includes its computation.

    `busy_seconds` is its part of the time in which the connection was busy, and `movement` the
    root mean square of its active elements; each is 0 if unknown.
    """

    round: int
    copy: FragmentCopy
    manifest: Manifest
    upload_seconds: float
    busy_seconds: float = 0.0
    movement: float = 0.0


class DeltaUploadFailed(Value):
    """The upload of this copy's delta was given up."""

    round: int
    copy: FragmentCopy


class FetchStarted(Value):
    """The download of a merged version started."""

    fragment: int
    version: int


class FetchCompleted(Value):
    """A merged version is in host memory."""

    fragment: int
    version: int
    fetch_seconds: float


class FetchFailed(Value):
    """The download of a merged version was given up."""

    fragment: int
    version: int


class CheckpointCaptured(Value):
    """The inner state of this step was copied and is being stored."""

    learner_step: int


class CheckpointSaved(Value):
    """A checkpoint went straight to the store, and is durable."""

    checkpoint: CheckpointRecord


class CaptureTimed(Value):
    """Training stood still for so long at the boundary of the last checkpoint."""

    seconds: float


class CheckpointKept(Value):
    """A checkpoint is on the disks of all ranks; unless `is_durable`, some process holds a part."""

    checkpoint: CheckpointRecord
    tokens_trained: int
    is_durable: bool = True
    seconds: float = 0.0


class CheckpointFailed(Value):
    """The checkpoint was given up; the next one is due at its usual step."""


class CheckpointUploadStarted(Value):
    """A checkpoint is being copied from the disk to the store."""

    checkpoint: CheckpointRecord


class CheckpointUploadEnded(Value):
    """The upload of a checkpoint has succeeded, or was given up."""

    checkpoint: CheckpointRecord
    is_stored: bool


class DiskPruned(Value):
    """All other checkpoints are deleted before the next one is written."""

    kept: tuple[CheckpointRecord, ...]


class LatencyMeasured(Value):
    """The time of a request without bytes, which `busy_seconds` leaves out; 0 if unknown."""

    up_seconds: float
    down_seconds: float


class Downloaded(Value):
    """So many bytes came from the store, in `busy_seconds` of the connection's time."""

    patch_bytes: int = 0
    version_bytes: int = 0
    checkpoint_bytes: int = 0
    busy_seconds: float = 0.0


class JournalExtended(Value):
    """The script's journal has a further entry."""

    entry: bytes


class MessageSent(Value):
    """This message is in flight to the inbox."""

    message: LearnerMessage


class InFlightReleased(Value):
    """The inbox has the message in flight, and a leaving learner does not wait for the tape."""


class LeaveRequested(Value):
    """The learner stops training."""

    leaving: Leaving


LocalEvent = (
    ModelLoaded
    | ResidualsRestored
    | StepTrained
    | TrainingEnded
    | FragmentsCopied
    | VersionsApplied
    | VersionsPinned
    | DeltaUploadStarted
    | DeltaUploaded
    | DeltaUploadFailed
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
    | JournalExtended
    | MessageSent
    | InFlightReleased
    | LeaveRequested
)
