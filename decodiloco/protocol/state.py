"""The state of a run, computed from the events on its tape and nothing else.

Snapshots store the field names of these classes, so a field must not be renamed. They call deltas
`offers`, and the run's `step` counts merges, while a `learner_step` counts optimizer steps.
Positions on the tape begin at 1, so 0 means "none".
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from operator import attrgetter
from types import MappingProxyType
from typing import Any, Literal, cast

from msgspec import field
from pydantic import GetCoreSchemaHandler
from pydantic_core import CoreSchema, core_schema

from decodiloco.config import RunConfig
from decodiloco.config.changes import SettingsChange, Values, changed_settings, settings_at
from decodiloco.fragments.layout import Layout
from decodiloco.merge.order import VersionName
from decodiloco.protocol.token_accounts import FragmentAccount
from decodiloco.rules_versions import RULE_SETS, rules_of
from decodiloco.store.run.opening import Opening
from streams.event_parts import LineRates, ScriptWork, Traffic
from streams.events import RunClosed, VersionStored
from streams.manifest import Manifest
from streams.value import Value, replace

KNOWN_RULES = tuple(RULE_SETS)
RULES_VERSION = max(KNOWN_RULES)  # of new runs; a run keeps the version in its RunOpened
TOKENS_MAX = 2**53  # the largest count in an event; sums of false counts are capped to it


class PendingDelta(Value):
    """An admitted delta that is neither merged nor discarded yet."""

    position: int  # of its DeltaOffered; windows and merges name a delta by it
    learner: str
    incarnation: int  # may have ended since: the stored delta can still be merged
    round: int  # the one that it answers, and the only one whose quorum it counts for
    fragment: int
    base_version: int
    learner_step: int  # it covers the `inner_steps` that end here
    inner_steps: int
    tokens: int  # with `inner_steps`, its weight in the merge
    manifest: Manifest
    cooldown: float = 1.0  # the factor on the outer learning rate that its learner asks for
    low_rate: float = 1.0  # below 1 if its learning rate or its gradients were close to zero
    is_carried: bool = False  # most of its steps precede its base; see `Round.unlike`


NO_DELTAS: Mapping[int, PendingDelta] = MappingProxyType({})


class PendingDeltas(Mapping[int, PendingDelta]):
    """Deltas by position, iterated in the order of the tape.

    There can be a thousand, and each event creates a new immutable map of them. They are grouped by
    fragment, so that adding or removing one copies only the deltas of its fragment.
    """

    __slots__ = ("_by_fragment",)

    def __init__(self, deltas: Mapping[int, PendingDelta] = NO_DELTAS) -> None:
        self._by_fragment: dict[int, dict[int, PendingDelta]] = {}
        for position in sorted(deltas):
            delta = deltas[position]
            self._by_fragment.setdefault(delta.fragment, {})[position] = delta

    def __getitem__(self, position: int) -> PendingDelta:
        for group in self._by_fragment.values():
            if position in group:
                return group[position]
        raise KeyError(position)

    def __iter__(self) -> Iterator[int]:
        return iter(sorted(chain.from_iterable(self._by_fragment.values())))

    def __len__(self) -> int:
        return sum(map(len, self._by_fragment.values()))

    def __repr__(self) -> str:
        return f"Offers({dict(self)})"

    def of_fragment(self, fragment: int) -> Mapping[int, PendingDelta]:
        """The deltas of one fragment, in the order of the tape. Must not be modified."""
        return self._by_fragment.get(fragment, NO_DELTAS)

    def with_delta(self, delta: PendingDelta) -> PendingDeltas:
        """A copy with one more delta, which must be the newest."""
        group = {**self.of_fragment(delta.fragment), delta.position: delta}
        return _from_fragments({**self._by_fragment, delta.fragment: group})

    def without(self, removed: Iterable[PendingDelta]) -> PendingDeltas:
        """A copy without these deltas. Raises KeyError if one is missing or given twice."""
        remaining = dict(self._by_fragment)
        for delta in removed:
            group = remaining[delta.fragment]
            # Earlier states share this dict, so copy it before its first change.
            if group is self._by_fragment[delta.fragment]:
                group = remaining[delta.fragment] = dict(group)
            del group[delta.position]
        return _from_fragments({fragment: group for fragment, group in remaining.items() if group})

    @classmethod
    def __get_pydantic_core_schema__(cls, _: Any, handler: GetCoreSchemaHandler) -> CoreSchema:
        """Validates a snapshot's deltas as a plain map, then builds this class from it."""
        return core_schema.no_info_after_validator_function(cls, handler(dict[int, PendingDelta]))


def _from_fragments(by_fragment: dict[int, dict[int, PendingDelta]]) -> PendingDeltas:
    """Wraps deltas that are already grouped by fragment, without copying them."""
    deltas = PendingDeltas.__new__(PendingDeltas)
    deltas._by_fragment = by_fragment
    return deltas


class Learner(Value):
    """A learner id: its newest incarnation, progress, and what became of its tokens.

    An id is never removed, so that a restarted process continues its data and its accounts.
    """

    id: str
    # Numbers the ids in the order of their first joins. It selects the data shard, so it stays the
    # same across incarnations.
    slot: int
    incarnation: int  # position of its LearnerJoined; tells a replaced process from the new one
    nonce: bytes  # identifies the join, which is resent until it is on the tape
    region: str
    # "lost" ends with the next message; "left" and "quarantined" end only with a new join.
    status: Literal["live", "left", "lost", "quarantined"]
    said: int  # sequence number of its last message, by which a resent one is recognized
    joined_step: int  # with `joined_tokens`, the origin that claimed counters are checked against
    joined_tokens: int
    learner_step: int  # with `tokens_trained` and `cursor`, where the next incarnation continues
    tokens_trained: int
    cursor: bytes
    loss: float | None  # for display only; None if unknown or not finite
    step_seconds: float | None  # this and the next two are moving averages that set the pace
    upload_seconds: float | None
    fetch_seconds: float | None
    adopted: tuple[int, ...]  # per fragment, the version it applied last: the base of its deltas
    anchor_steps: tuple[int, ...]  # per fragment, the learner step at which it applied that version
    accounts: tuple[FragmentAccount, ...]  # per fragment; they keep a token from being merged twice
    marks: int = 0  # penalty points; see `decodiloco.protocol.penalties`
    marked_for: str = ""  # the last reason for points, which a quarantine reports
    marked_step: int = 0  # where the last penalized stretch of work ended
    marks_max: int = 0  # the points that this stretch may lead to; 0 before the first stretch
    traffic: Traffic | None = None  # as last reported, for display only
    # The bandwidth and latency of its connection, as last reported; see `bandwidth`.
    line: LineRates | None = None
    # A window has timed out waiting for it. No other window waits until it submits a delta again.
    is_absent: bool = False
    work: ScriptWork | None = None  # as last reported; see `decodiloco.protocol.shares`

    @property
    def speed(self) -> float:
        """The tokens per second that it reports, or 0."""
        return self.work.speed if self.work else 0.0

    def token_fates(self, fragment: int) -> dict[str, int]:
        """A fragment's tokens by outcome, including `open`; they add up to all trained tokens."""
        totals = cast(dict[str, int], self.accounts[fragment].totals())
        unsettled = self.tokens_trained - sum(totals.values())
        if self.status == "lost":
            totals["lost"] += unsettled
            totals["open"] = 0
        else:
            totals["open"] = unsettled
        return totals


class Round(Value):
    """A request for deltas of one fragment, which is not merged yet.

    It collects deltas until its window closes. An abandoned merge opens it again.
    """

    number: int
    fragment: int
    version: int  # the one that its merge will create
    since: int  # position at which it was last opened; the grace window is timed from there
    grace_seconds_max: float  # counted from `since`, not from the quorum; fixed by RoundOpened
    # The remaining fields are set when the window closes. The merge reads them and not the current
    # points or quorum, so later events cannot change the result of a merge that is under way.
    offers: tuple[int, ...] = ()  # positions of the deltas in the window
    distrusted: tuple[int, ...] = ()  # deltas whose learner had too many penalty points
    # Old deltas in a window of mixed ages, from learners without a strike. They were trained from
    # other weights, so their direction is neither judged nor used to judge others.
    unlike: tuple[int, ...] = ()
    # The participation: the fraction of the run's throughput in this window (`participation_of`).
    attendance: float = 1.0
    closed_at: int = 0  # tells two windows of the same round apart; 0 while open
    lowered_quorum: int = 0  # the quorum, if quarantines or an operator have changed it

    @property
    def is_open(self) -> bool:
        """Whether the round still accepts deltas."""
        return self.closed_at == 0


class FragmentVersion(Value):
    """The newest version of a fragment.

    Version 0 has no momentum, and the version that a run or fork starts from has no merge report.
    """

    version: int
    parameters: Manifest
    momentum: Manifest | None = None
    report: Manifest | None = None  # holds the history of norms that the next merge needs
    round: int = 0  # part of the report's key in the store
    residual: Manifest | None = None  # what patches have lost so far; the next one adds it


class StoredVersions(Value):
    """Which versions of a fragment are stored whole; see `decodiloco.protocol.stored_versions`."""

    due: FragmentVersion | None = None  # to be stored, even if newer ones have been merged since
    due_merged_at: int = 0  # the position of its merge
    newest: VersionStored | None = None  # learners and a new leader start from it
    newest_at: int = 0  # the position of that event
    newest_merged_at: int = 0  # to compare with the horizon; 0 if it was stored out of turn
    replaced: VersionStored | None = None  # by `newest`; deleted before the next one is stored


class SnapshotReference(Value):
    """A stored state. `step` is the run's when it was recorded, so the state may be older."""

    position: int
    step: int
    manifest: Manifest


class Horizon(Value):
    """Blobs of events up to `position` may be deleted, except those of the `kept` events.

    `raised_at` is the position of its HorizonRaised event. Until the store is swept, `after` and
    `kept_before` are position and kept events of the previous horizon, whose blobs may be deleted
    now as well. From rules 6 on, all states from `first_merge` on can be rebuilt.
    """

    position: int
    raised_at: int
    kept: tuple[int, ...]
    swept: bool = False
    after: int = 0
    kept_before: tuple[int, ...] = ()
    first_merge: int = 0


class RetentionState(Value):
    """Retention of blobs. `asked` is the operator's number of merges to keep; None: as configured.

    `next` is the snapshot that becomes the horizon when enough merges follow it. `best` is merge
    and loss of the lowest validation loss so far, on whichever data. The best state, which is kept
    and exported, is defined in `decodiloco.retention.states`.
    """

    asked: int | None = None
    next: SnapshotReference | None = None
    horizon: Horizon | None = None
    best: tuple[int, float] | None = None
    later: tuple[SnapshotReference, ...] = ()  # from rules 6 on: the horizons after `next`
    history_bytes: int = 0  # from rules 6 on: what counts against `retention.history_mb`


class Timings(Value):
    """Exponential moving averages (factor 0.5) of durations; None before the first measurement."""

    quorum_seconds: float | None = None  # from the start of a round to its K-th delta
    merge_seconds: float | None = None
    vain_points: int = 0  # timeout points: rise with windows that time out; see `pace`


class BandwidthReview(Value):
    """The slowest connections that the run adapts to: their learners and bytes per step.

    A direction that nobody has measured has no learner. The longest latencies, in steps, may belong
    to other learners.
    """

    up_learner: str
    up_bytes: float
    down_learner: str
    down_bytes: float
    run_steps: float | None = None  # the expected length of a run that ends by tokens
    up_latency: tuple[str, float] = ("", 0.0)
    down_latency: tuple[str, float] = ("", 0.0)


class RunState(Value):
    """A run up to `position`."""

    opening: Opening  # the run's manifest; constant, so snapshots omit it
    run: str
    position: int = 0
    digest: bytes = b""  # of the last record; the next one must name it, which chains the tape
    fence: int = 0  # rises with each takeover; a former leader that reads it stands down
    leader: str = ""
    rules: int = RULES_VERSION  # from RunOpened; see `decodiloco.rules_versions`
    store: str = ""  # URL from RunOpened
    step: int = 0  # merges so far, of all fragments together
    fragments: tuple[FragmentVersion, ...] = ()
    # By fragment, the inner steps of all its merges, from rules 7 on. The outer step warms up by
    # them, since the number of merges would depend on H.
    merged_steps: Mapping[int, int] = {}
    rounds: Mapping[int, Round] = {}  # unmerged ones, by number
    next_round: int = 1
    last_opened: int = 0  # position of the last RoundOpened; the next round is paced from there
    offers: PendingDeltas = field(default_factory=PendingDeltas)  # the pending deltas
    # Position and fragment of replaced deltas. The next WindowClosed of the fragment names them, so
    # that their learners stop tracking them.
    superseded: tuple[tuple[int, int], ...] = ()
    learners: Mapping[str, Learner] = {}
    # The senders that are not learners, each with the incarnation and sequence number of its last
    # message, so that resent messages are ignored.
    speakers: Mapping[str, tuple[int, int]] = {}
    earlier_incarnations: tuple[tuple[str, int, int], ...] = ()  # the same with the sender's name
    # Id and last recorded sequence of each inbox. They move with the event that a message became,
    # so a new leader neither skips a valid message nor admits one twice.
    inboxes: Mapping[str, tuple[str, int]] = {}
    timings: Timings = Timings()
    snapshot_step: int = 0  # `step` at the last SnapshotStored; the next one is due from there
    retention: RetentionState = RetentionState()
    stored_versions: tuple[StoredVersions, ...] = ()  # by fragment; empty until one is due
    # Position of the last join, leave, loss or return. A closing run without a quorum waits from
    # there, so that a restarting learner can still take part in the last pass.
    liveness_changed: int = 0
    closing: Literal["steps", "tokens", "asked"] | None = None  # why the last pass has begun
    closing_at: int = 0  # position of RunClosing
    closing_rounds: tuple[int, ...] = ()  # the last pass: one round for each fragment
    closed: RunClosed | None = None
    lowered_quorum: int = 0  # 0 while the configured quorum applies, and then not in snapshots
    changes: tuple[SettingsChange, ...] = ()  # those that unmerged and later rounds need
    steered: Values = ()  # the newest values that operators have set
    reviews: tuple[BandwidthReview, ...] = ()  # the last few since the last change, oldest first
    # How often the automatic changes have switched between less traffic and more. It is odd after a
    # change to more, and makes the next such change wait longer.
    reversals: int = 0

    @property
    def config(self) -> RunConfig:
        """The initial settings with the operators' changes, but not the automatic ones."""
        initial = self.opening.run
        return changed_settings(initial, self.steered) if self.steered else initial

    @property
    def settings(self) -> RunConfig:
        """The settings in force: those of the next round."""
        return self.settings_of(self.next_round)

    def settings_of(self, round_number: int) -> RunConfig:
        """The settings of an unmerged or later round."""
        return settings_at(self.opening.run, self.changes, round_number)

    @property
    def quorum(self) -> int:
        """The quorum in effect: the configured one, unless quarantines have lowered it."""
        return self.lowered_quorum or self.config.quorum

    def merge_quorum(self, round_number: int) -> int:
        """The quorum that a round's merge needs: the one in effect when its window closed."""
        round_ = self.rounds.get(round_number)
        if round_ and round_.lowered_quorum:
            return round_.lowered_quorum
        return self.opening.run.quorum

    @property
    def keep_merges(self) -> int:
        """Number of newest merges whose blobs are kept; 0 keeps all blobs."""
        if self.retention.asked is not None:
            return self.retention.asked
        return self.config.retention.keep_merges or 0

    @property
    def layout(self) -> Layout:
        """The run's tensors and their fragments."""
        return self.opening.layout

    @property
    def versions(self) -> tuple[int, ...]:
        """The newest version of each fragment."""
        return tuple([fragment.version for fragment in self.fragments])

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
        """Tokens trained by all learners, as of their last messages, and before a fork."""
        trained = sum(learner.tokens_trained for learner in self.learners.values())
        return min(TOKENS_MAX, self.opening.tokens + trained)

    @property
    def live_learners(self) -> tuple[Learner, ...]:
        """Learners that have joined and neither left nor were lost, in id order."""
        live = [learner for learner in self.learners.values() if learner.status == "live"]
        return tuple(sorted(live, key=attrgetter("id")))

    def version_name(self, fragment: int, version: FragmentVersion | None = None) -> VersionName:
        """What a `VersionReader` needs to give this version; by default the newest."""
        version = version or self.fragments[fragment]
        return VersionName(
            run=self.run,
            fragment=fragment,
            version=version.version,
            tensors=self.layout.tensors_of(fragment),
            parameters=version.parameters,
            momentum=version.momentum,
            residual=version.residual,
            report=version.report,
            round=version.round,
            rules=self.rules,
        )

    def with_learner(self, learner: Learner, changes_liveness: bool = False) -> RunState:
        """The state with one learner added or replaced."""
        changed = self.position if changes_liveness else self.liveness_changed
        learners = {**self.learners, learner.id: learner}
        return replace(self, learners=learners, liveness_changed=changed)

    def waiting_offers(self, fragment: int) -> tuple[PendingDelta, ...]:
        """Deltas of a fragment that are in no closed window, one per learner, in id order."""
        round_ = self.round_of(fragment)
        in_window = frozenset(round_.offers if round_ else ())
        waiting = [
            delta
            for position, delta in self.offers.of_fragment(fragment).items()
            if position not in in_window
        ]
        return tuple(sorted(waiting, key=attrgetter("learner")))

    def versions_behind(self, position: int) -> int:
        """By how many versions a pending delta's base is stale; 0 under rules that ignore it."""
        delta = self.offers[position]
        behind = self.fragments[delta.fragment].version - delta.base_version
        return behind if rules_of(self.rules).discounts_stale_deltas else 0

    def round_of(self, fragment: int) -> Round | None:
        """The fragment's unmerged round, if there is one."""
        for round_ in self.rounds.values():
            if round_.fragment == fragment:
                return round_
        return None
