"""A learner's state as frozen values, and the commands that it can ask for.

Holds steps, versions and manifests only: `LearnerCore` has the tensors, the session the time.

A delta moves through the state in this order: `FragmentState.copy` (in host memory), `making`
(being encoded and uploaded), `drafts` (stored), `in_flight` (its message is sent) and `sent` (on
the tape). It is forgotten when it is merged, left out, superseded or refused.

A learner's disk caches the state under these field names. `step` alone counts the run's merges, and
`learner_step` this learner's optimizer steps.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from decodiloco.config import RunConfig
from decodiloco.config.changes import SettingsChange, Values, settings_at, values_at
from decodiloco.config.settings import EndConfig
from decodiloco.rules_versions import rules_of
from decodiloco.store.run.opening import Opening
from streams.event_parts import Adoption, ScriptWork, Shares, Traffic
from streams.events import BuffersStored, DeltaOffered, LearnerJoined, LearnerMessage, RunClosed
from streams.manifest import Manifest
from streams.value import Value, replace

LeaveReason = Literal["finished", "asked", "preempted", "failed"]
# Why all fragments are to be overwritten at once: to heal after a bad delta, or because the run is
# closed.
Refresh = Literal["", "heal", "close"]


@dataclass(frozen=True, slots=True, order=True)
class MergeProgress:
    """The run's progress when a version was merged: merges so far, its round and their tokens."""

    step: int = 0  # the number of the merge
    tokens: int = 0
    round: int = 0

    def later(self, other: MergeProgress) -> MergeProgress:
        """The maximum of both, field by field."""
        return MergeProgress(
            max(self.step, other.step), max(self.tokens, other.tokens), max(self.round, other.round)
        )


class OthersTokens(Value):
    """The tokens of all other learners and of a parent run, as `RoundOpened` events give them."""

    reported: int = 0
    gains: tuple[int, int] = (0, 0)  # by the last two rounds
    own: tuple[int, int] = (0, 0)  # this learner's tokens when those opened

    def after_round(self, reported: int, own: int) -> OthersTokens:
        """The counts after a new round, at which the others have `reported` tokens in all."""
        gain = max(0, reported - self.reported)
        return OthersTokens(self.reported + gain, (self.gains[1], gain), (self.own[1], own))

    def estimate(self, own: int) -> int:
        """Estimates the others' tokens by now, given this learner's `own`.

        Their reports are a round old, and they are assumed to have trained on like this learner. It
        extrapolates at most two rounds, so it errs little if they have stopped.
        """
        before, last = self.own
        rounds = 1 + min(1.0, (own - last) / (last - before)) if last > before else 1
        return self.reported + int(min(self.gains) * rounds)


NO_OTHERS = OthersTokens()
RUN_START = MergeProgress()
NO_TRAFFIC = Traffic(
    deltas_up=0, checkpoints_up=0, patches_down=0, versions_down=0, checkpoints_down=0
)


class Anchor(Value):
    """The version that deltas are computed against, and the learner's counters at that point.

    The counters are those at which the version was applied. Under carry they are those of the
    learner's copy that was merged last.
    """

    version: int
    learner_step: int
    tokens_trained: int


class FragmentCopy(Value):
    """A fragment as copied at a step boundary, and the anchor of its delta.

    `residuals` are the positions of earlier deltas whose quantization errors are added to this one.
    """

    fragment: int
    base: Anchor
    learner_step: int
    tokens_trained: int
    loss: float
    cursor: bytes  # the data position at the copy: training has moved on when the delta is sent
    residuals: tuple[int, ...] = ()

    @property
    def inner_steps(self) -> int:
        """Inner steps that the delta covers."""
        return self.learner_step - self.base.learner_step

    @property
    def tokens(self) -> int:
        """Tokens that the delta covers."""
        return self.tokens_trained - self.base.tokens_trained


class PendingRound(Value):
    """A fragment's round that is not merged yet.

    `collecting`: deltas are still accepted. `tokens`: trained by the run when the round opened.
    """

    number: int
    version: int
    collecting: bool
    tokens: int = 0
    # How long its window waits, and the learner's step when it opened.
    grace_seconds: float = 0.0
    opened_step: int = 0


class SentDelta(Value):
    """A delta of this learner that is on the tape, neither merged nor dropped yet."""

    position: int
    fragment: int
    round: int
    base_version: int
    learner_step: int
    tokens_trained: int
    residuals: tuple[int, ...] = ()


class Residual(Value):
    """The quantization error of a merged delta, until a later merge includes it."""

    position: int
    fragment: int
    learner_step: int


class Patch(Value):
    """The patch that leads from the version `base` to the next one."""

    base: Manifest
    manifest: Manifest


class FragmentState(Value):
    """One fragment as this learner sees it. A version of -1 means none."""

    newest: int  # with `manifest` and `clock`, the newest version on the tape
    manifest: Manifest
    clock: MergeProgress = RUN_START  # its stored name; it tells no time
    # The version in the live parameters; -1 until the first is applied.
    anchor: Anchor = Anchor(version=-1, learner_step=0, tokens_trained=0)
    # Made at the last step boundary, so that a round which opens during a step is answered at once.
    copy: FragmentCopy | None = None
    round: PendingRound | None = None
    answered: int = 0  # the last round that was answered; reset to 0 to answer it again
    skipped: int = 0  # windows in a row that closed without any delta of this learner under way
    refusals: int = 0  # in this round; limits how often a refused delta is repeated
    submitted_step: int = -1  # of the newest submitted copy, so that no copy is submitted twice
    wait_steps: int = 1  # from `submitted_step` to the next copy; H after too many refusals
    # This learner's last merged delta, and the version that contains it. Until that version is
    # applied, a new delta would repeat merged steps.
    merged_step: int = -1
    merged_tokens: int = 0
    merged_version: int = -1
    fetching: int = -1  # being downloaded; one download per fragment at a time
    fetched: int = -1  # in host memory, waiting for a step boundary
    fetch_seconds: float = 0.0  # reported once it is applied, for the pace of the run
    # Those that lead to `newest`, oldest first, as long as they are less than a fresh download.
    patches: tuple[Patch, ...] = ()
    stored_age: int = 0  # how many of them follow the newest version that the store has whole

    def merged_step_since_anchor(self, version: int) -> int | None:
        """The step of this learner's last merged copy, if `version` has it and the anchor does not.

        None if there is no such copy. Carry keeps the progress since that step.
        """
        is_merged = self.anchor.version < self.merged_version <= version
        is_newer = self.merged_step > self.anchor.learner_step
        return self.merged_step if is_merged and is_newer else None


class DraftDelta(Value):
    """A delta that is in the store, and waits for its turn to be announced by `DeltaOffered`."""

    round: int
    copy: FragmentCopy
    manifest: Manifest
    movement: float  # the root mean square of its elements that had a gradient


class DraftCheckpoint(Value):
    """A checkpoint to announce in its turn. One that `is_on_disk` also has `tokens_trained`."""

    record: CheckpointRecord
    is_on_disk: bool = False
    tokens_trained: int = 0


class Leaving(Value):
    """Why the learner leaves, and the digest of its live tensors if the run is finished.

    A checkpoint on the disk is uploaded if writing and uploading fit into `checkpoint_seconds`.
    """

    reason: LeaveReason
    digest: bytes = b""
    checkpoint_seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class CheckpointRecord:
    """A checkpoint of any learner. `position` is that of its event, once there is one."""

    learner: str
    learner_step: int
    step: int
    manifest: Manifest
    residuals: tuple[int, ...] = ()
    parts: tuple[Manifest, ...] = ()  # the blobs of the ranks after rank 0
    position: int = field(default=0, compare=False)

    @property
    def bytes(self) -> int:
        """The size of the blobs of all ranks."""
        return sum(manifest.bytes for manifest in (self.manifest, *self.parts))


class DiskState(Value):
    """This learner's checkpoints on its own disk."""

    recorded: CheckpointRecord | None = None  # the newest on the tape: a restart looks for it
    newest: CheckpointRecord | None = None  # of this incarnation; only this one may be uploaded
    released: CheckpointRecord | None = None  # left in the inbox, by a learner that leaves
    is_newest_sent: bool = False  # its upload was begun, which happens once
    uploading: CheckpointRecord | None = None  # removing it cancels the upload
    failed_bytes: int = 0  # of uploads that failed; they count against the budget
    has_failed: bool = False  # the disk did not take the last one
    # What is there to be pruned. None at first: killed incarnations may have left anything.
    present: tuple[CheckpointRecord, ...] | None = None
    write_seconds: float = 0.0  # that capturing and writing the last one took
    since_seconds: float = 0.0  # of training since it was captured


class LearnerState(Value):
    """Everything that decides what a learner does next."""

    opening: Opening
    learner: str
    fragments: tuple[FragmentState, ...]
    rules: int = 1  # of the run, from RunOpened
    nonce: bytes = b""  # tells this process's LearnerJoined from others under the same id
    position: int = 0  # of the last folded record, so that one delivered twice changes nothing
    incarnation: int = 0  # position of its LearnerJoined; 0 before
    joined: LearnerJoined | None = None  # as admitted, with the slot and counters of the tape
    ended_by: int = 0  # position of a newer join or a quarantine; nothing is sent after it
    quarantined_for: str = ""  # the reason, if it was a quarantine
    lost: bool = False  # declared silent, and no message of it is on the tape since
    learner_step: int = 0  # with tokens and cursor; before the join, as on the tape
    tokens_trained: int = 0
    cursor: bytes = b""
    loss: float = 0.0
    cooldown: float = 1.0  # the factor on the outer learning rate, as of the last step
    # The highest learning rate, as a fraction of its peak, in the last full H steps and since then.
    lr_fractions: tuple[float, float] = (0.0, 0.0)
    adam_rate: float = 0.0  # Adam's learning rate in the last step; 0 under other optimizers
    step_seconds: float | None = None
    steady_steps: int = 0  # since the last step that took far longer than `step_seconds`
    upload_seconds: float | None = None
    upload_bytes: float | None = None  # of a delta, averaged like its seconds
    up_bandwidths: tuple[float, ...] = ()  # bytes per second of the last transfers, oldest first
    down_bandwidths: tuple[float, ...] = ()
    latencies: tuple[float, float] = (0.0, 0.0)  # seconds up and down that the rates leave out
    changes: tuple[SettingsChange, ...] = ()  # of the run's settings, each from a round on
    moved: Traffic = NO_TRAFFIC  # by this process
    moved_earlier: Traffic = NO_TRAFFIC  # by earlier incarnations, as far as the tape tells
    said: int = 0  # the sequence number of the last message sent, named as in the events
    making: tuple[FragmentCopy, ...] = ()  # being uploaded; removing one cancels its delta
    copies_held: int = 0  # in memory under carry, as of the last boundary
    drafts: tuple[DraftDelta | DraftCheckpoint, ...] = ()  # blobs are durable; sent in this order
    in_flight: LearnerMessage | None = None  # resent until it is on the tape
    # Merges name deltas by position only, so the learner remembers which ones are its own.
    sent: tuple[SentDelta, ...] = ()
    # Reports of applied versions that are not sent yet; the next delta or the leave carries them.
    adoptions: tuple[Adoption, ...] = ()
    journal: bytes = b""  # the part that the tape lacks; a refused delta does not record its piece
    journal_offset: int = 0  # the bytes that the tape has
    step: int = 0  # the newest merge on the tape
    # The run's progress at the newest merge in the model, for `session.clock`. It changes only when
    # the learner joins or applies a version, so that the learning rate of every step can be
    # recomputed from the tape.
    clock: MergeProgress = RUN_START
    round: int = 0  # with `pace_seconds`, predicts the next rounds, to copy ahead of them
    pace_seconds: float = 0.0
    reported_tokens: int = 0  # how many of `tokens_trained` the tape has
    others: OthersTokens = NO_OTHERS
    shares: Shares = ()  # the learners' relative speeds, from the newest round that has them
    work: ScriptWork | None = None  # as of the last step, perhaps of an earlier incarnation
    buffers: BuffersStored | None = None  # the first of the newest merge that has any
    # One version of each fragment, to be evaluated. Meanwhile no newer one is fetched.
    pinned: tuple[FetchVersion, ...] = ()
    is_idle: bool = False  # its script has made its last step, so further steps train nothing
    idle_steps: int = 0  # those further steps
    closing: bool = False  # the run's last pass over the fragments has begun
    closed: RunClosed | None = None
    # All fragments are to be fetched and overwritten at once: to heal after a bad delta, or to take
    # the last versions of a closed run.
    refresh: Refresh = ""
    healed_step: int = 0  # verdicts on deltas up to this step do not heal again
    final: bool = False  # the model holds the run's last versions and must not be trained
    complaint: str = ""  # why the syncer refused its messages; shown while it waits
    leaving: Leaving | None = None  # LearnerLeft is to be sent
    left: bool = False  # LearnerLeft is on the tape
    checkpointed_step: int = 0  # of the last attempt, so that a failed one is not retried at once
    checkpointing: bool = False  # one is being stored; the next one and LearnerLeft wait for it
    # The newest of every learner: one that joins without its own borrows another's.
    checkpoints: Mapping[str, CheckpointRecord] = {}
    disk: DiskState = DiskState()
    residuals: tuple[Residual, ...] = ()  # quantization errors that no merge contains yet
    restored: tuple[int, ...] = ()  # positions of those whose tensors the checkpoint had
    earlier: tuple[SentDelta, ...] = ()  # deltas of past incarnations, which may still be merged

    @property
    def versions(self) -> tuple[int, ...]:
        """The version of each fragment in the live parameters."""
        return tuple(fragment.anchor.version for fragment in self.fragments)

    @property
    def settings(self) -> RunConfig:
        """The settings of the newest round."""
        return settings_at(self.opening.run, self.changes, self.round)

    @property
    def end(self) -> EndConfig:
        """When the run ends, by the newest settings: a change of the end applies at once."""
        newest = self.changes[-1].round if self.changes else 0
        return settings_at(self.opening.run, self.changes, newest).end

    @property
    def run_tokens(self) -> int:
        """An estimate of the tokens of the whole run. Unlike `clock`, it rises with each step."""
        return self.others.estimate(self.tokens_trained) + self.tokens_trained

    @property
    def changed_in_model(self) -> Values:
        """The changed settings as of the newest merge in the model, which a training loop reads."""
        return values_at(self.changes, self.clock.round)

    @property
    def has_script_steps_left(self) -> bool:
        """Whether a user's script has reported steps, and has yet to make its last one.

        A script makes its last step even in a closed run, since it may save there.
        """
        return bool(self.work and self.work.step) and not self.is_idle

    @property
    def global_step(self) -> int:
        """The step of a user's script; 0 without one, or if the run's rules do not record it."""
        is_recorded = rules_of(self.rules).follows_the_script
        return self.work.global_step if self.work and is_recorded else 0

    @property
    def is_active(self) -> bool:
        """Whether this incarnation has joined, is not leaving, and was not ended by the tape."""
        return bool(self.incarnation) and not self.ended_by and self.leaving is None

    @property
    def drafted_checkpoints(self) -> tuple[DraftCheckpoint, ...]:
        """The checkpoints that wait to be announced."""
        return tuple(draft for draft in self.drafts if isinstance(draft, DraftCheckpoint))

    @property
    def unsent_copies(self) -> tuple[FragmentCopy, ...]:
        """The copies whose deltas are being uploaded, or wait to be announced."""
        return *self.making, *(draft.copy for draft in self.drafts if isinstance(draft, DraftDelta))

    @property
    def deltas_under_way(self) -> tuple[FragmentCopy | DeltaOffered | SentDelta, ...]:
        """The deltas of this incarnation that may still be merged, from upload to tape."""
        in_flight = [self.in_flight] if isinstance(self.in_flight, DeltaOffered) else []
        return *self.unsent_copies, *in_flight, *self.sent

    def with_fragment(self, index: int, fragment: FragmentState) -> LearnerState:
        """The state with one fragment replaced."""
        fragments = (*self.fragments[:index], fragment, *self.fragments[index + 1 :])
        return replace(self, fragments=fragments)


class CopyFragments(Value):
    """Copy these fragments to host memory and drop all earlier copies."""

    fragments: tuple[int, ...]


class ApplyVersions(Value):
    """Write fetched versions, as pairs of fragment and version, into the live parameters.

    A refresh overwrites them whatever `run.adoption` says; "heal" also resets the optimizers.
    """

    versions: tuple[tuple[int, int], ...]
    refresh: Refresh = ""


class SubmitDelta(Value):
    """Compute the delta of a copy, store it, and submit it for this round."""

    round: int
    copy: FragmentCopy


class FetchVersion(Value):
    """Download a merged version of a fragment; `progress` is the run's at that merge."""

    fragment: int
    version: int
    manifest: Manifest
    progress: MergeProgress = RUN_START
    patches: tuple[Patch, ...] = ()
    stored_age: int = 0  # this and `patches` are as in `FragmentState`


class StoreCheckpoint(Value):
    """Store the optimizer's state and the random states as of this step."""

    learner_step: int


class UploadCheckpoint(Value):
    """Copy a checkpoint from the disk to the store, whenever no delta needs the connection."""

    checkpoint: CheckpointRecord


class PruneDisk(Value):
    """Delete all checkpoints on the disk but these."""

    kept: tuple[CheckpointRecord, ...]


class Leave(Value):
    """The model holds the run's last versions: report its digest and leave."""


BoundaryCommand = CopyFragments | ApplyVersions | StoreCheckpoint | Leave
BackgroundCommand = SubmitDelta | FetchVersion
