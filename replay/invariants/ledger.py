"""The learners, waiting offers and rounds that follow from a tape's events.

Written independently of the syncer's fold, so that a bug there cannot hide itself here.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, field

from decodiloco.config import RunConfig
from decodiloco.config.changes import with_texts
from decodiloco.store.run.opening import Opening
from replay.invariants.durations import (
    Durations,
    explained_versions,
    paced_step_seconds,
    too_slow_to_await,
)
from streams.envelope import Envelope
from streams.event_parts import PARTICIPATION_MIN, Adoption, LeftOut
from streams.events import (
    CheckpointStored,
    CheckpointWritten,
    DeltaOffered,
    DeltaRefused,
    FragmentMerged,
    LearnerJoined,
    LearnerLeft,
    LearnerLost,
    MergeAbandoned,
    QuorumChanged,
    RoundOpened,
    RunClosed,
    RunClosing,
    RunOpened,
    SettingsChanged,
    SyncerTookOver,
    WindowClosed,
)
from streams.manifest import Manifest

STORE_REASONS = ("missing", "unreachable", "corrupt")
STRIKE_POINTS = 4  # penalty points for an unusable delta; a suspect one adds 1, a good one -1

SLOWER_STEP_FACTOR = 4.0  # of the paced step


@dataclass(slots=True)
class LearnerRecord:
    """A learner's newest incarnation, and the steps and tokens of all its incarnations.

    `cursor` is the data cursor of the message with the newest step, `cursor_step`.
    """

    incarnation: int
    slot: int
    region: str
    joined_step: int
    joined_tokens: int
    step: int
    tokens: int
    adopted: list[int]
    anchors: list[int]
    cursor: bytes
    cursor_step: int
    durations: Durations
    message_number: int = 0
    is_live: bool = True
    has_left: bool = False
    is_quarantined: bool = False
    penalty_points: int = 0
    penalized_step: int | None = None
    points_before_stretch: int = 0
    has_contributed: bool = False
    has_missed_window: bool = False  # that awaited it, since its last offer

    @property
    def tokens_per_second(self) -> float:
        """As reported, or else over this incarnation; 0 before its first offer."""
        seconds = (self.step - self.joined_step) * (self.durations.step_seconds or 0)
        measured = (self.tokens - self.joined_tokens) / max(seconds, 1e-9)
        return (self.durations.speed or measured) if seconds else 0.0

    def adopt(self, adoptions: Iterable[Adoption]) -> None:
        """Records adopted versions."""
        for adoption in sorted(adoptions, key=lambda adoption: adoption.learner_step):
            self.adopted[adoption.fragment] = adoption.version
            self.anchors[adoption.fragment] = adoption.learner_step
            self.advance(adoption.learner_step, adoption.tokens_trained)

    def update_cursor(self, cursor: bytes, step: int) -> None:
        """Records the data cursor after `step`, unless a newer one is known."""
        if step >= self.cursor_step:
            self.cursor = cursor
            self.cursor_step = step

    def advance(self, step: int, tokens: int) -> None:
        """Raises the learner's counters to these values."""
        self.step = max(self.step, step)
        self.tokens = max(self.tokens, tokens)


@dataclass(slots=True)
class UnmergedRound:
    """An open round, or one with a closed window: the offers in `window`, and its `quorum`."""

    fragment: int
    version: int
    grace_seconds: float
    config: RunConfig
    window: tuple[int, ...] | None = None
    quorum: int = 0
    patch_codec: str = ""
    inner_steps: int = 0
    attendance: float = 1.0  # of its window, before rounding
    too_old: tuple[int, ...] = ()  # offers of its window whose direction must not count


@dataclass(slots=True)
class Ledger:
    """Everything that invariants look up about the events so far."""

    opening: Opening
    position: int = 0
    digest: bytes = b""
    rules: int = 1
    quorum: int = 0
    fence: int = 0
    writer: str = ""
    step: int = 0
    versions: list[int] = field(default_factory=list)
    parameters: list[Manifest] = field(default_factory=list)
    momentum: list[Manifest | None] = field(default_factory=list)
    rounds: dict[int, UnmergedRound] = field(default_factory=dict)
    rounds_opened: int = 0
    offers: dict[int, DeltaOffered] = field(default_factory=dict)
    carried: set[int] = field(default_factory=set)  # offers with most steps before their base
    merged_steps: dict[tuple[str, int], int] = field(default_factory=dict)
    merged_tokens: dict[tuple[str, int], int] = field(default_factory=dict)
    unreported_superseded: dict[int, int] = field(default_factory=dict)
    learners: dict[str, LearnerRecord] = field(default_factory=dict)
    residuals: dict[int, Manifest | None] = field(default_factory=dict)  # by fragment
    inner_steps_merged: list[int] = field(init=False)  # by fragment, from rules 7 on
    changed: dict[str, str] = field(default_factory=dict)  # settings, by key
    config: RunConfig = field(init=False)  # with the changes of operators
    settings: RunConfig = field(init=False)  # also with those of the syncer
    closing_at: int = 0
    closed: RunClosed | None = None

    def __post_init__(self) -> None:
        """Starts from what the run was created with; in a fork, that is its parent's state."""
        opening = self.opening
        self.config = opening.run
        self.quorum = opening.run.quorum
        self.step = opening.step
        self.settings = opening.run
        self.versions = list(opening.versions)
        self.parameters = list(opening.fragments)
        self.momentum = [outer.momentum for outer in opening.outer_states]
        self.inner_steps_merged = [outer.steps for outer in opening.outer_states]
        self.residuals = {index: outer.residual for index, outer in enumerate(opening.outer_states)}

    @property
    def tokens(self) -> int:
        """Tokens trained by all learners, as reported."""
        return self.opening.tokens + sum(learner.tokens for learner in self.learners.values())

    @property
    def uses_disks(self) -> bool:
        """Whether learners write their checkpoints to their own disks."""
        return self.rules >= 3 and self.opening.run.training.checkpoint_steps is None

    def live_learners(self) -> list[str]:
        """Ids of the live learners, sorted."""
        return [name for name in sorted(self.learners) if self.learners[name].is_live]

    def unmerged_round(self, fragment: int) -> tuple[int, UnmergedRound] | None:
        """The fragment's unmerged round and its number."""
        for number, round_ in self.rounds.items():
            if round_.fragment == fragment:
                return number, round_
        return None

    def waiting_offers(self, fragment: int) -> list[int]:
        """Positions of a fragment's offers outside closed windows, by learner id."""
        found = self.unmerged_round(fragment)
        inside: tuple[int, ...] = ()
        if found:
            _, round_ = found
            inside = round_.window or ()
        positions = [
            position
            for position, offer in self.offers.items()
            if offer.fragment == fragment and position not in inside
        ]
        return sorted(positions, key=lambda position: self.offers[position].learner)

    def versions_behind(self, position: int) -> int:
        """How many versions a pending offer's base is behind; 0 under rules that ignore this."""
        offer = self.offers[position]
        return self.versions[offer.fragment] - offer.base_version if self.rules >= 3 else 0

    def without_answer(self, event: WindowClosed) -> list[str]:
        """The live learners without an offer for this window's round, sorted."""
        offers = [self.offers[position] for position in event.offers]
        answered = {offer.learner for offer in offers if offer.round == event.round}
        return [name for name in self.live_learners() if name not in answered]

    def timed_out(self, event: WindowClosed) -> list[str]:
        """The learners that a window should have waited for, and that did not answer.

        From rules 3 on, those that are too slow, or silent since a missed window, are not awaited.
        """
        missing = self.without_answer(event)
        awaits_everyone = self.rules < 3 or self.closing_at
        if not missing or awaits_everyone:
            return missing
        present = {
            name: learner.durations
            for name, learner in self.learners.items()
            if learner.is_live and not learner.has_missed_window
        }
        layout = self.opening.layout
        step_seconds = self._step_seconds()
        run = self.settings
        slow = too_slow_to_await(run, layout, present, step_seconds)
        has_merged_all_fragments = self.step >= run.fragments
        if run.adoption.carry and run.outer.method != "nesterov" and has_merged_all_fragments:
            longest = SLOWER_STEP_FACTOR * step_seconds
            present = {
                name: durations
                for name, durations in present.items()
                if (durations.step_seconds or 0) <= longest
            }
        return [name for name in missing if name in present and name not in slow]

    def versions_allowed(self, offer: DeltaOffered) -> int:
        """How far behind the base of an offer may be that is admitted as the next event."""
        run = self.config
        before = self.learners[offer.learner].durations
        usual = run.merge.staleness_versions_max
        if self.rules < 3:
            return usual
        return usual + explained_versions(run, offer, before, self._step_seconds())

    def shares(self, fragment: int) -> dict[int, float]:
        """By slot, each expected learner's speed over the fastest one's; only in a script's run."""
        has_speeds = any(learner.durations.speed is not None for learner in self.learners.values())
        if self.rules < 5 or not (has_speeds or self.config.is_scripted):
            return {}
        expected = self._expected(fragment).values()
        speeds = {learner.slot: learner.durations.speed for learner in expected}
        known = [speed for speed in speeds.values() if speed] or [1.0]
        usual = sum(known) / len(known)
        fastest = max(known)
        return {slot: (speed or usual) / fastest for slot, speed in speeds.items()}

    def _expected(self, fragment: int) -> dict[str, LearnerRecord]:
        """The live learners that hold one of the fragment's last eight versions."""
        newest = self.versions[fragment]
        return {
            name: learner
            for name, learner in self.learners.items()
            if learner.is_live and newest - learner.adopted[fragment] < 8
        }

    def _participation(self, event: WindowClosed) -> float:
        """The window's fraction of the expected learners' throughput.

        An absent learner counts as at most 16 of those present.
        """
        present = dict.fromkeys(self.offers[position].learner for position in event.offers)
        throughput = math.fsum(self.learners[name].tokens_per_second for name in present)
        if not throughput or self.config.outer.method == "nesterov":
            return 1.0
        missing = sum(
            min(learner.tokens_per_second, 16 * throughput / len(present))
            for name, learner in self._expected(event.fragment).items()
            if name not in present
        )
        return max(PARTICIPATION_MIN, throughput / (throughput + missing))

    def _too_old_to_compare(self, event: WindowClosed) -> tuple[int, ...]:
        """The window's offers whose direction is not judged, since they are stale or carried over.

        They are judged all the same if all are old in the same way and took about as long, and so
        is that of a learner with a strike.
        """
        if self.rules < 5:
            return ()
        ages = {}  # by position: versions behind, and whether most steps were carried over
        seconds = []
        for position in event.offers:
            offer = self.offers[position]
            learner = self.learners[offer.learner]
            if learner.incarnation != offer.incarnation or learner.penalty_points < STRIKE_POINTS:
                ages[position] = self.versions_behind(position), position in self.carried
                seconds.append(offer.inner_steps * (learner.durations.step_seconds or 0))
        are_alike = len(set(ages.values())) == 1 and max(seconds) <= 1.5 * min(seconds)
        if are_alike:
            return ()
        return tuple(position for position, age in ages.items() if any(age))

    def _step_seconds(self) -> float:
        live = (learner.durations for learner in self.learners.values() if learner.is_live)
        return paced_step_seconds(self.config, live)

    def apply(self, envelope: Envelope) -> None:
        """Records one event."""
        self.position = envelope.position
        self.digest = envelope.digest
        event = envelope.event
        match event:
            case RunOpened():
                self.rules = event.rules
            case QuorumChanged():
                self.quorum = event.quorum
            case SettingsChanged():
                values = {change.key: change.value for change in event.values}
                self.changed |= values
                self.settings = with_texts(self.opening.run, self.changed)
                if event.said:  # an operator's change, not the syncer's
                    self.config = with_texts(self.config, values)
                    if "quorum" in values:
                        self.quorum = self.config.quorum
            case SyncerTookOver():
                self.fence = event.fence
                self.writer = envelope.writer
            case LearnerJoined():
                self._join(event)
            case LearnerLeft():
                learner = self.learners[event.learner]
                learner.adopt(event.adopted)
                learner.advance(event.learner_step, event.tokens_trained)
                learner.update_cursor(event.cursor, event.learner_step)
                learner.message_number = event.said
                learner.is_live = False
                learner.has_left = True
            case LearnerLost():
                self.learners[event.learner].is_live = False
                if event.reason == "quarantined":
                    self._quarantine(event.learner)
            case CheckpointStored() | CheckpointWritten():
                learner = self.learners[event.learner]
                learner.message_number = event.said
                learner.is_live = True
            case DeltaOffered():
                self._offer(event)
            case DeltaRefused():
                if event.incarnation == self.learners[event.learner].incarnation:
                    learner = self.learners[event.learner]
                    learner.message_number = max(learner.message_number, event.said)
                    learner.is_live = not learner.has_left
            case RunClosing():
                self.closing_at = self.closing_at or self.position
            case RunClosed():
                self.closed = event
                self.rounds = {}
                self.offers = {}
            case RoundOpened() | WindowClosed() | FragmentMerged() | MergeAbandoned():
                self._apply_to_round(event)
            case _:
                pass

    def _quarantine(self, name: str) -> None:
        """Ends an incarnation and drops its waiting offers."""
        learner = self.learners[name]
        learner.has_left = True
        learner.is_quarantined = True
        for fragment in range(len(self.versions)):
            self._drop_quarantined_offers(fragment)

    def _drop_quarantined_offers(self, fragment: int) -> None:
        for position in self.waiting_offers(fragment):
            if self.learners[self.offers[position].learner].is_quarantined:
                del self.offers[position]

    def _add_points(self, position: int, points: int) -> None:
        """Adds penalty points to the incarnation that made an offer, if it is still the newest."""
        offer = self.offers[position]
        learner = self.learners[offer.learner]
        if learner.incarnation != offer.incarnation:
            return
        total = max(0, learner.penalty_points + points)
        if self.rules >= 2 and points > 0:
            # One bad step ends up in every fragment, so a stretch of work costs at most a strike.
            last = learner.penalized_step
            end = offer.learner_step
            overlaps = last is not None and end - offer.inner_steps < last
            stretch_steps = (8 if overlaps else 1) * self.config.inner_steps
            if last is None or end >= last + stretch_steps:
                learner.penalized_step = end
                learner.points_before_stretch = learner.penalty_points
            total = min(total, learner.points_before_stretch + STRIKE_POINTS)
        learner.penalty_points = total

    def _excused_offers(self, round_number: int) -> set[int]:
        """The offers whose direction earns no points: the stale ones, or all if most are stale."""
        window = set(self.rounds[round_number].window or ())
        stale = set(filter(self.versions_behind, window))
        return window if len(stale) > len(window - stale) else stale

    def _add_strikes(self, left_out: Iterable[LeftOut], excused: set[int]) -> None:
        for offer in left_out:
            is_excused = offer.reason.startswith("direction") and offer.position in excused
            if not (offer.reason.startswith(STORE_REASONS) or is_excused):
                self._add_points(offer.position, STRIKE_POINTS)

    def _join(self, event: LearnerJoined) -> None:
        """Starts the record of a new incarnation, which keeps the learner's measured durations."""
        before = self.learners.get(event.learner)
        self.learners[event.learner] = LearnerRecord(
            incarnation=self.position,
            slot=event.slot,
            region=event.region,
            joined_step=event.learner_step,
            joined_tokens=event.tokens_trained,
            step=event.learner_step,
            tokens=event.tokens_trained,
            adopted=list(event.versions),
            anchors=[event.learner_step] * len(event.versions),
            cursor=event.cursor,
            cursor_step=event.learner_step,
            durations=before.durations if before else Durations(),
        )

    def _offer(self, event: DeltaOffered) -> None:
        """Records an admitted offer, which replaces its learner's waiting one for that fragment."""
        learner = self.learners[event.learner]
        learner.adopt(
            adoption for adoption in event.adopted if adoption.learner_step < event.learner_step
        )
        if learner.anchors[event.fragment] > event.learner_step - event.inner_steps / 2:
            self.carried.add(self.position)
        learner.adopt(event.adopted)
        learner.advance(event.learner_step, event.tokens_trained)
        learner.update_cursor(event.cursor, event.learner_step)
        learner.message_number = event.said
        learner.is_live = True
        learner.has_missed_window = False
        learner.durations.add(event)
        for position in self.waiting_offers(event.fragment):
            if self.offers[position].learner == event.learner:
                self.unreported_superseded[position] = event.fragment
                del self.offers[position]
        self.offers[self.position] = event

    def _apply_to_round(
        self, event: RoundOpened | WindowClosed | FragmentMerged | MergeAbandoned
    ) -> None:
        """Records that a round opened, closed its window, or ended its merge."""
        match event:
            case RoundOpened():
                self.rounds_opened = event.round
                self.rounds[event.round] = UnmergedRound(
                    event.fragment,
                    event.version,
                    event.grace_seconds_max,
                    self.config,
                    inner_steps=self.settings.inner_steps,
                    patch_codec=self.changed.get(
                        "codecs.fragment", self.opening.run.codecs.fragment
                    ),
                )
            case WindowClosed():
                for name in self.timed_out(event):
                    self.learners[name].has_missed_window = True
                round_ = self.rounds[event.round]
                round_.window = event.offers
                round_.quorum = self.quorum
                round_.attendance = self._participation(event)
                round_.too_old = self._too_old_to_compare(event)
                for position in event.superseded:
                    self.unreported_superseded.pop(position, None)
            case MergeAbandoned():
                round_ = self.rounds[event.round]
                self._add_strikes(event.left_out, self._excused_offers(event.round))
                round_.window = None
                for excluded in event.left_out:
                    del self.offers[excluded.position]
                self._keep_newest_offers(round_.fragment)
                self._drop_quarantined_offers(round_.fragment)
            case FragmentMerged():
                self._merge(event)

    def _keep_newest_offers(self, fragment: int) -> None:
        """Keeps the newest waiting offer of each learner, once a round is open again."""
        newest: dict[str, int] = {}
        for position in sorted(self.waiting_offers(fragment)):
            learner = self.offers[position].learner
            if learner in newest:
                self.unreported_superseded[newest[learner]] = fragment
                del self.offers[newest[learner]]
            newest[learner] = position

    def _merge(self, event: FragmentMerged) -> None:
        """Records a merge: penalty points, merged steps and tokens, and the new version."""
        excused = self._excused_offers(event.round)
        self._add_strikes(event.left_out, excused)
        if self.rules >= 7:
            offers = [self.offers[position] for position in event.contributions]
            weighted = sum(offer.inner_steps * offer.tokens for offer in offers)
            mean = weighted / sum(offer.tokens for offer in offers)
            self.inner_steps_merged[event.fragment] += round(event.attendance * mean)
        for position in event.contributions:
            if position not in event.doubted or position not in excused:
                self._add_points(position, 1 if position in event.doubted else -1)
            offer = self.offers.pop(position)
            learner = self.learners[offer.learner]
            if learner.incarnation == offer.incarnation:
                learner.has_contributed = True
            account = offer.learner, offer.fragment
            self.merged_steps[account] = offer.learner_step
            self.merged_tokens[account] = self.merged_tokens.get(account, 0) + offer.tokens
        for excluded in event.left_out:
            del self.offers[excluded.position]
        self.versions[event.fragment] = event.version
        self.parameters[event.fragment] = event.parameters
        self.momentum[event.fragment] = event.momentum
        self.residuals[event.fragment] = event.residual
        self.step = event.step
        self.carried &= self.offers.keys()
        del self.rounds[event.round]
