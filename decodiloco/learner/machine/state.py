"""A learner's state as frozen values, and the commands that it can ask for.

Holds steps, versions and manifests only: `LearnerCore` has the tensors, the session the clocks.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from decodiloco.store.run.opening import Opening
from streams.event_parts import Adoption
from streams.events import LearnerJoined, LearnerMessage, RunClosed
from streams.fast_dataclass import replace
from streams.manifest import Manifest

LeaveReason = Literal["finished", "asked", "preempted", "failed"]
Refresh = Literal["", "heal", "close"]


@dataclass(frozen=True, slots=True, order=True)
class RunClock:
    """The run's progress when a version was merged: merges so far, and the tokens of its round."""

    step: int = 0
    tokens: int = 0

    def later(self, other: RunClock) -> RunClock:
        """The maximum of both clocks, field by field."""
        return RunClock(max(self.step, other.step), max(self.tokens, other.tokens))


RUN_START = RunClock()


def moving_average(old: float | None, new: float) -> float:
    """(old + new) / 2, or the first value itself."""
    return new if old is None else (old + new) / 2


@dataclass(frozen=True)
class Anchor:
    """The version that deltas are computed against, and the learner's counters at that point.

    The counters are those of the adoption. Under *carry* they are those of the learner's copy that
    was merged last.
    """

    version: int
    learner_step: int
    tokens_trained: int


@dataclass(frozen=True)
class FragmentCopy:
    """A fragment as copied at a step boundary, and the anchor of its delta.

    `residuals` names the offers, by position, whose residuals are added to the delta.
    """

    fragment: int
    base: Anchor
    learner_step: int
    tokens_trained: int
    loss: float
    cursor: bytes
    residuals: tuple[int, ...] = ()

    @property
    def inner_steps(self) -> int:
        """Inner steps that the delta covers."""
        return self.learner_step - self.base.learner_step

    @property
    def tokens(self) -> int:
        """Tokens that the delta covers."""
        return self.tokens_trained - self.base.tokens_trained


@dataclass(frozen=True)
class PendingRound:
    """A fragment's round that is not merged yet.

    `collecting`: offers are still accepted. `tokens`: trained by the run when the round opened.
    """

    number: int
    version: int
    collecting: bool
    tokens: int = 0


@dataclass(frozen=True)
class SentOffer:
    """An offer of this learner that is on the tape, neither merged nor dropped yet."""

    position: int
    fragment: int
    round: int
    learner_step: int
    tokens_trained: int
    residuals: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class Residual:
    """The coding error of a merged offer, until a later merge includes it."""

    position: int
    fragment: int
    learner_step: int


@dataclass(frozen=True)
class FragmentState:
    """One fragment as this learner sees it. A version of -1 means none.

    - `newest`, `manifest`, `clock`: the newest merged version.
    - `answered`: the last round that was answered; `refusals`: refused answers in this round.
    - `offered_step`: step of the newest copy that was offered; the next copy may be made
      `wait_steps` later.
    - `merged_step`, `merged_tokens`, `merged_version`: this learner's last merged offer.
    - `fetching`, `fetched`: the version being downloaded, and the one downloaded.
    """

    newest: int
    manifest: Manifest
    clock: RunClock = RUN_START
    anchor: Anchor = Anchor(-1, 0, 0)
    copy: FragmentCopy | None = None
    round: PendingRound | None = None
    answered: int = 0
    refusals: int = 0
    offered_step: int = -1
    wait_steps: int = 1
    merged_step: int = -1
    merged_tokens: int = 0
    merged_version: int = -1
    fetching: int = -1
    fetched: int = -1
    fetch_seconds: float = 0.0

    def merged_step_since_anchor(self, version: int) -> int | None:
        """The step of the last copy made since the anchor, if merged in a version up to this."""
        is_merged = self.anchor.version < self.merged_version <= version
        is_newer = self.merged_step > self.anchor.learner_step
        return self.merged_step if is_merged and is_newer else None


@dataclass(frozen=True)
class DraftMessage:
    """A message to send once its turn comes; its blob is durable.

    An offer has `round` and `copy`; a checkpoint has `learner_step`, the run's `step`, the
    positions of the residuals that it contains, and the `parts` of ranks other than 0.
    """

    manifest: Manifest
    round: int = 0
    copy: FragmentCopy | None = None
    learner_step: int = 0
    step: int = 0
    residuals: tuple[int, ...] = ()
    parts: tuple[Manifest, ...] = ()


@dataclass(frozen=True, slots=True)
class Leaving:
    """Why the learner leaves, and the digest of its live tensors if the run is finished."""

    reason: LeaveReason
    digest: bytes = b""


@dataclass(frozen=True, slots=True)
class CheckpointRecord:
    """A stored checkpoint of any learner, as recorded on the tape."""

    learner: str
    learner_step: int
    step: int
    manifest: Manifest
    residuals: tuple[int, ...] = ()
    parts: tuple[Manifest, ...] = ()


@dataclass(frozen=True)
class LearnerState:
    """Everything that decides what a learner does next.

    - `incarnation`: position of its `LearnerJoined`, 0 before; `ended_by`: position of the event
      that ended this incarnation, `quarantined_for`: the reason if that was a quarantine.
    - `lost`: the tape declares the learner silent and has no message of it since.
    - `making`: offers being uploaded; `drafts`: messages to send; `in_flight`: the message that was
      sent and is not on the tape yet; `sent`: offers on the tape; `adoptions`: not reported yet.
    - `step`: the newest merge on the tape; `clock`: that of the newest merge in the model, which
      changes at adoptions only.
    - `refresh`: every fragment is to be fetched and overwritten at once, to *heal* parameters that
      are not finite or to *close*; `final`: the model holds the run's last versions.
    - `complaint`: why the syncer could not read messages of this learner.
    - `residuals`, `restored`, `earlier`: error feedback. `earlier` are offers of previous
      incarnations that may still be merged.
    """

    opening: Opening
    learner: str
    fragments: tuple[FragmentState, ...]
    rules: int = 1  # of the run, from RunOpened
    nonce: bytes = b""
    position: int = 0
    incarnation: int = 0
    joined: LearnerJoined | None = None
    ended_by: int = 0
    quarantined_for: str = ""
    lost: bool = False
    learner_step: int = 0
    tokens_trained: int = 0
    cursor: bytes = b""
    loss: float = 0.0
    step_seconds: float | None = None
    steady_steps: int = 0  # since the last step that took far longer than `step_seconds`
    upload_seconds: float | None = None
    said: int = 0
    making: tuple[FragmentCopy, ...] = ()
    drafts: tuple[DraftMessage, ...] = ()
    in_flight: LearnerMessage | None = None
    sent: tuple[SentOffer, ...] = ()
    adoptions: tuple[Adoption, ...] = ()
    step: int = 0
    clock: RunClock = RUN_START
    round: int = 0
    pace_seconds: float = 0.0
    closing: bool = False
    closed: RunClosed | None = None
    refresh: Refresh = ""
    healed_step: int = 0
    final: bool = False
    complaint: str = ""
    leaving: Leaving | None = None
    left: bool = False
    checkpointed_step: int = 0
    checkpointing: bool = False
    checkpoints: Mapping[str, CheckpointRecord] = field(default_factory=dict)
    residuals: tuple[Residual, ...] = ()
    restored: tuple[int, ...] = ()
    earlier: tuple[SentOffer, ...] = ()

    @property
    def versions(self) -> tuple[int, ...]:
        """The version of each fragment in the live parameters."""
        return tuple(fragment.anchor.version for fragment in self.fragments)

    @property
    def is_active(self) -> bool:
        """Joined, not leaving, and not ended by the tape."""
        return bool(self.incarnation) and not self.ended_by and self.leaving is None

    def with_fragment(self, index: int, fragment: FragmentState) -> LearnerState:
        """The state with one fragment replaced."""
        fragments = (*self.fragments[:index], fragment, *self.fragments[index + 1 :])
        return replace(self, fragments=fragments)


@dataclass(frozen=True, slots=True)
class CopyFragments:
    """Copy these fragments to host memory and drop all earlier copies."""

    fragments: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class AdoptVersions:
    """Write fetched versions, as pairs of fragment and version, into the live parameters.

    A refresh overwrites them whatever `run.adoption` says; *heal* also zeroes the moments.
    """

    versions: tuple[tuple[int, int], ...]
    refresh: Refresh = ""


@dataclass(frozen=True, slots=True)
class OfferDelta:
    """Compute the delta of a copy, store it, and offer it for this round."""

    round: int
    copy: FragmentCopy


@dataclass(frozen=True, slots=True)
class FetchVersion:
    """Download a merged version of a fragment; `clock` is the run's at that merge."""

    fragment: int
    version: int
    manifest: Manifest
    clock: RunClock = RUN_START


@dataclass(frozen=True, slots=True)
class StoreCheckpoint:
    """Store the optimizer's state and the random states as of this step."""

    learner_step: int


@dataclass(frozen=True, slots=True)
class Leave:
    """The model holds the run's last versions: report its digest and leave."""


BoundaryCommand = CopyFragments | AdoptVersions | StoreCheckpoint | Leave
BackgroundCommand = OfferDelta | FetchVersion
