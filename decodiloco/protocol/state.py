"""The state of a run, computed from the events on its tape and nothing else.

Snapshots store the field names of these classes, so a field must not be renamed. As msgspec
structs the states would save 3 to 4 µs per event; snapshots, `replay diff` and the tests rely on
dataclasses.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Literal, cast

from decodiloco.config import RunConfig
from decodiloco.fragments.layout import Layout
from decodiloco.protocol.pending_offers import PendingOffer, PendingOffers
from decodiloco.protocol.token_accounts import FragmentAccount
from decodiloco.rules_versions import RULE_SETS
from decodiloco.store.run.opening import Opening
from streams.events import RunClosed
from streams.manifest import Manifest

KNOWN_RULES = tuple(RULE_SETS)
RULES_VERSION = max(KNOWN_RULES)  # of new runs; a run keeps the version in its RunOpened
TOKENS_MAX = 2**53  # the largest count in an event; sums of false counts are capped to it


@dataclass(frozen=True)
class Learner:
    """A learner id: its newest incarnation, progress, and what became of its tokens.

    `said` is the number of its last message. `adopted` and `anchor_steps` hold, per fragment, the
    version in the live parameters and the learner step at which it was adopted. `marks` are
    penalty points, `marked_for` the last reason. The last penalized stretch of work ended at
    `marked_step` and can raise the points to `marks_max` (see `decodiloco.protocol.penalties`).
    """

    id: str
    slot: int
    incarnation: int
    nonce: bytes
    region: str
    status: Literal["live", "left", "lost", "quarantined"]
    said: int
    joined_step: int
    joined_tokens: int
    learner_step: int
    tokens_trained: int
    cursor: bytes
    loss: float | None
    step_seconds: float | None
    upload_seconds: float | None
    fetch_seconds: float | None
    adopted: tuple[int, ...]
    anchor_steps: tuple[int, ...]
    accounts: tuple[FragmentAccount, ...]
    marks: int = 0
    marked_for: str = ""
    marked_step: int = 0
    marks_max: int = 0

    def token_fates(self, fragment: int) -> dict[str, int]:
        """Tokens of one fragment by fate, including `open`; they add up to all trained tokens."""
        totals = cast(dict[str, int], self.accounts[fragment].totals())
        unsettled = self.tokens_trained - sum(totals.values())
        is_lost = self.status == "lost"
        totals["lost"] += unsettled if is_lost else 0
        totals["open"] = 0 if is_lost else unsettled
        return totals


@dataclass(frozen=True)
class Round:
    """A round that is not merged yet. `since` is the position at which it was last opened.

    `offers`, `distrusted` and `closed_at` are set while its window is closed. `distrusted` are the
    offers whose learner had too many penalty points when the window closed. `lowered_quorum` is
    that of the run at that moment.
    """

    number: int
    fragment: int
    version: int
    since: int
    grace_seconds_max: float
    offers: tuple[int, ...] = ()
    distrusted: tuple[int, ...] = ()
    closed_at: int = 0
    lowered_quorum: int = 0

    @property
    def is_open(self) -> bool:
        """Whether the round still accepts offers."""
        return self.closed_at == 0


@dataclass(frozen=True)
class FragmentVersion:
    """The newest version of a fragment. Version 0 has no momentum and no merge report."""

    version: int
    parameters: Manifest
    momentum: Manifest | None = None
    report: Manifest | None = None
    round: int = 0


@dataclass(frozen=True)
class SnapshotReference:
    """A stored state: its position and manifest, and a lower bound of the merges in it."""

    position: int
    step: int
    manifest: Manifest


@dataclass(frozen=True)
class Horizon:
    """Blobs of events up to `position` may be deleted, except those of the `kept` events.

    `raised_at` is the position of its HorizonRaised event. Until the store is swept, `after` and
    `kept_before` are position and kept events of the previous horizon, whose blobs may be deleted
    now as well.
    """

    position: int
    raised_at: int
    kept: tuple[int, ...]
    swept: bool = False
    after: int = 0
    kept_before: tuple[int, ...] = ()


@dataclass(frozen=True)
class RetentionState:
    """Retention of blobs. `asked` is the operator's number of merges to keep; None: as configured.

    `next` is the snapshot that becomes the horizon when enough merges follow it.
    """

    asked: int | None = None
    next: SnapshotReference | None = None
    horizon: Horizon | None = None


@dataclass(frozen=True)
class Timings:
    """Exponential moving averages (factor 0.5) of durations; None before the first measurement."""

    quorum_seconds: float | None = None
    merge_seconds: float | None = None


@dataclass(frozen=True)
class RunState:
    """A run up to `position`. `digest` is that of the last record, the tip of the hash chain.

    `speakers` maps other senders to the incarnation and number of their last message, `inboxes`
    each inbox to its id and the last sequence read. `superseded` are offers (position, fragment)
    that were replaced and are not yet reported in a WindowClosed event. `lowered_quorum` is 0
    while the configured quorum applies.
    """

    opening: Opening
    run: str
    position: int = 0
    digest: bytes = b""
    fence: int = 0
    leader: str = ""
    rules: int = RULES_VERSION
    store: str = ""
    step: int = 0
    fragments: tuple[FragmentVersion, ...] = ()
    rounds: Mapping[int, Round] = field(default_factory=dict)
    next_round: int = 1
    last_opened: int = 0
    offers: PendingOffers = field(default_factory=PendingOffers)
    superseded: tuple[tuple[int, int], ...] = ()
    learners: Mapping[str, Learner] = field(default_factory=dict)
    speakers: Mapping[str, tuple[int, int]] = field(default_factory=dict)
    inboxes: Mapping[str, tuple[str, int]] = field(default_factory=dict)
    timings: Timings = field(default_factory=Timings)
    snapshot_step: int = 0
    retention: RetentionState = field(default_factory=RetentionState)
    liveness_changed: int = 0
    closing: Literal["steps", "tokens", "asked"] | None = None
    closing_at: int = 0
    closing_rounds: tuple[int, ...] = ()
    closed: RunClosed | None = None
    lowered_quorum: int = 0

    @property
    def config(self) -> RunConfig:
        """The run's settings."""
        return self.opening.run

    @property
    def quorum(self) -> int:
        """The quorum in effect: the configured one, unless quarantines have lowered it."""
        return self.lowered_quorum or self.config.quorum

    def merge_quorum(self, round_number: int) -> int:
        """The quorum that a round's merge needs: the one in effect when its window closed."""
        round_ = self.rounds.get(round_number)
        return (round_.lowered_quorum if round_ else 0) or self.config.quorum

    @property
    def keep_merges(self) -> int:
        """Number of newest merges whose blobs are kept; 0 keeps all blobs."""
        asked = self.retention.asked
        return (self.config.retention.keep_merges or 0) if asked is None else asked

    @property
    def layout(self) -> Layout:
        """The run's tensors and their fragments."""
        return self.opening.layout

    @property
    def versions(self) -> tuple[int, ...]:
        """The newest version of each fragment."""
        return tuple(fragment.version for fragment in self.fragments)

    @property
    def parameters(self) -> tuple[Manifest, ...]:
        """The newest parameters of each fragment."""
        return tuple(fragment.parameters for fragment in self.fragments)

    @property
    def momentum(self) -> tuple[Manifest | None, ...]:
        """The newest outer momentum of each fragment; None before its first merge."""
        return tuple(fragment.momentum for fragment in self.fragments)

    @property
    def tokens(self) -> int:
        """Tokens trained by all learners, as of their last messages."""
        return min(TOKENS_MAX, sum(each.tokens_trained for each in self.learners.values()))

    @property
    def live_learners(self) -> tuple[Learner, ...]:
        """Learners that have joined and neither left nor were lost, in id order."""
        return tuple(
            self.learners[name]
            for name in sorted(self.learners)
            if self.learners[name].status == "live"
        )

    def waiting_offers(self, fragment: int) -> tuple[PendingOffer, ...]:
        """Offers of a fragment that are in no closed window, one per learner, in id order."""
        round_ = self.round_of(fragment)
        closed = round_.offers if round_ else ()
        found = [
            offer
            for position, offer in self.offers.of_fragment(fragment).items()
            if position not in closed
        ]
        return tuple(sorted(found, key=attrgetter("learner")))

    def round_of(self, fragment: int) -> Round | None:
        """The fragment's unmerged round, if there is one."""
        for round_ in self.rounds.values():
            if round_.fragment == fragment:
                return round_
        return None
