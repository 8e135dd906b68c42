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
from replay.invariants import protocol_version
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
EXPECTED_VERSIONS = 8  # a learner that is so far behind is not expected to take part
ABSENT_WEIGHT_MAX = 16  # an absent learner counts as at most so many of those present
ALIKE_SECONDS_FACTOR = 1.5  # between the training times of deltas that are compared
OVERLAPPING_STRETCH_CYCLES = 8  # a stretch of penalized work ends after so many times H steps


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
    adopted: list[int]  # by fragment: the version that it applied last
    anchors: list[int]  # by fragment: the step at which it applied that version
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
        has_disks = self.rules >= protocol_version.WITH_DISKS_AND_PATCHES
        return has_disks and self.opening.run.training.checkpoint_steps is None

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
        """The tape positions of a fragment's submitted deltas that no merge has selected yet.

        A round selects deltas when it closes its window. The result is sorted by learner id.
        """
        found = self.unmerged_round(fragment)
        selected: tuple[int, ...] = ()
        if found:
            _, round_ = found
            selected = round_.window or ()
        positions = [
            position
            for position, offer in self.offers.items()
            if offer.fragment == fragment and position not in selected
        ]
        return sorted(positions, key=lambda position: self.offers[position].learner)

    def versions_behind(self, position: int) -> int:
        """How many versions a pending offer's base is behind; 0 under rules that ignore this."""
        offer = self.offers[position]
        if self.rules < protocol_version.WITH_STALENESS_WEIGHTS:
            return 0
        return self.versions[offer.fragment] - offer.base_version

    def without_answer(self, event: WindowClosed) -> list[str]:
        """The live learners without an offer for this window's round, sorted."""
        offers = [self.offers[position] for position in event.offers]
        answered = {offer.learner for offer in offers if offer.round == event.round}
        return [name for name in self.live_learners() if name not in answered]

    def timed_out(self, event: WindowClosed) -> list[str]:
        """The learners that sent no delta for this round, although it had reason to wait for them.

        A run that adapts to bandwidth does not wait for a learner that has missed an earlier round
        and been silent since, or whose connection or steps are too slow. A closing run waits for
        all.
        """
        missing = self.without_answer(event)
        awaits_everyone = self.rules < protocol_version.WITH_BANDWIDTH_ADAPTATION or self.closing_at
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
        # Where learners carry unmerged work over to later rounds, far slower ones are not awaited.
        if run.adoption.carry and run.outer.method != "nesterov" and has_merged_all_fragments:
            longest = SLOWER_STEP_FACTOR * step_seconds
            present = {
                name: durations
                for name, durations in present.items()
                if (durations.step_seconds or 0) <= longest
            }
        return [name for name in missing if name in present and name not in slow]

    def versions_allowed(self, offer: DeltaOffered) -> int:
        """By how many versions this delta's starting point may lag behind the newest version.

        It is the configured limit, plus what the learner's slow transfers explain.
        """
        run = self.config
        before = self.learners[offer.learner].durations
        usual = run.merge.staleness_versions_max
        if self.rules < protocol_version.WITH_BANDWIDTH_ADAPTATION:
            return usual
        return usual + explained_versions(run, offer, before, self._step_seconds())

    def shares(self, fragment: int) -> dict[int, float]:
        """The relative amount of work that each learner is due: its speed over the fastest one's.

        The result is by the learner's number (`slot`). One without a reported speed counts as
        average. Only runs of a user's script divide their work like this; others get an empty
        result.
        """
        has_speeds = any(learner.durations.speed is not None for learner in self.learners.values())
        runs_script = has_speeds or self.config.is_scripted
        if self.rules < protocol_version.WITH_SPEED_SHARES or not runs_script:
            return {}
        expected = self._up_to_date_learners(fragment).values()
        speeds = {learner.slot: learner.durations.speed for learner in expected}
        known = [speed for speed in speeds.values() if speed] or [1.0]
        usual = sum(known) / len(known)
        fastest = max(known)
        return {slot: (speed or usual) / fastest for slot, speed in speeds.items()}

    def _up_to_date_learners(self, fragment: int) -> dict[str, LearnerRecord]:
        """The live learners whose version of the fragment is recent enough to expect a delta."""
        newest = self.versions[fragment]
        return {
            name: learner
            for name, learner in self.learners.items()
            if learner.is_live and newest - learner.adopted[fragment] < EXPECTED_VERSIONS
        }

    def _participation(self, event: WindowClosed) -> float:
        """The fraction of all learners' throughput that this round's deltas represent.

        It scales the outer step, except the paper's ("nesterov"). An absent learner's throughput is
        capped, relative to the mean of those present.
        """
        present = dict.fromkeys(self.offers[position].learner for position in event.offers)
        throughput = math.fsum(self.learners[name].tokens_per_second for name in present)
        if not throughput or self.config.outer.method == "nesterov":
            return 1.0
        missing = sum(
            min(learner.tokens_per_second, ABSENT_WEIGHT_MAX * throughput / len(present))
            for name, learner in self._up_to_date_learners(event.fragment).items()
            if name not in present
        )
        return max(PARTICIPATION_MIN, throughput / (throughput + missing))

    def _too_old_to_compare(self, event: WindowClosed) -> tuple[int, ...]:
        """The positions of a round's deltas that must not be left out for their direction.

        Healthy deltas can oppose each other if they began from different versions. So old ones are
        exempt: those behind the newest version, and those with most steps from before their base
        version (carried over). None is exempt if all are equally old and took about as long, and
        neither is that of a learner which already has a strike for a bad delta.
        """
        if self.rules < protocol_version.WITH_AGE_AWARE_DIRECTIONS:
            return ()
        ages = {}  # by position: versions behind, and whether most steps were carried over
        seconds = []
        for position in event.offers:
            offer = self.offers[position]
            learner = self.learners[offer.learner]
            is_same_incarnation = learner.incarnation == offer.incarnation
            has_strike = is_same_incarnation and learner.penalty_points >= STRIKE_POINTS
            if not has_strike:
                ages[position] = self.versions_behind(position), position in self.carried
                seconds.append(offer.inner_steps * (learner.durations.step_seconds or 0))
        are_alike = len(set(ages.values())) == 1 and max(seconds) <= ALIKE_SECONDS_FACTOR * min(
            seconds
        )
        if are_alike:
            return ()
        return tuple(position for position, age in ages.items() if any(age))

    def _step_seconds(self) -> float:
        live = (learner.durations for learner in self.learners.values() if learner.is_live)
        return paced_step_seconds(self.config, live)

    def apply(self, envelope: Envelope) -> None:
        """Updates the ledger, an account of the run that is independent of the syncer's.

        An event's `said` is its sequence number among its sender's messages; it is 0 if the syncer
        itself made the event.
        """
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
                self.fence = event.fence  # the number of the leader's term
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
        """Adds penalty points, or removes some, for the learner that submitted a delta.

        Nothing changes if the learner has restarted since. One bad step ends up in the deltas of
        all fragments, so one stretch of steps adds at most the points of one strike. A new stretch
        begins `inner_steps` after the last, or much later if the delta still has steps of the last.
        """
        offer = self.offers[position]
        learner = self.learners[offer.learner]
        if learner.incarnation != offer.incarnation:
            return
        total = max(0, learner.penalty_points + points)
        if self.rules >= protocol_version.WITH_ONE_STRIKE_PER_STRETCH and points > 0:
            last_stretch_end = learner.penalized_step
            delta_end = offer.learner_step
            overlaps = (
                last_stretch_end is not None and delta_end - offer.inner_steps < last_stretch_end
            )
            stretch_steps = self.config.inner_steps
            if overlaps:
                stretch_steps *= OVERLAPPING_STRETCH_CYCLES
            if last_stretch_end is None or delta_end >= last_stretch_end + stretch_steps:
                learner.penalized_step = delta_end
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
        """Records a learner's start. Of its earlier process, only the measured times are kept.

        The start is identified by its tape position, `incarnation`. `adopted` and `anchors` are, by
        fragment, the version that it holds and the step at which it applied that.
        """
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
        """Records a submitted delta, which replaces the learner's waiting one for that fragment.

        The message also lists the versions that the learner has applied (`adopted`).
        """
        learner = self.learners[event.learner]
        # Versions that it applied at the delta's last step are not part of the delta.
        learner.adopt(
            adoption for adoption in event.adopted if adoption.learner_step < event.learner_step
        )
        # If the learner applied the base version after the middle of the delta's steps, most of
        # them were carried over from the version before.
        middle_step = event.learner_step - event.inner_steps / 2
        if learner.anchors[event.fragment] > middle_step:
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
        """Records a step in the life of a round, which collects deltas for one fragment's merge.

        A round opens, and then closes its window, which selects the deltas. They are merged, or
        else the merge is abandoned because too many were left out, and the round is open again.
        """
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
        """Drops all but each learner's newest waiting delta of a fragment.

        A learner can have two after an abandoned merge: one that was selected, and one sent since.
        The syncer has yet to report the dropped ones on the tape.
        """
        newest: dict[str, int] = {}
        for position in sorted(self.waiting_offers(fragment)):
            learner = self.offers[position].learner
            if learner in newest:
                self.unreported_superseded[newest[learner]] = fragment
                del self.offers[newest[learner]]
            newest[learner] = position

    def _merge(self, event: FragmentMerged) -> None:
        """Records a merge: the learners' penalty points, the merged work, and the new version.

        A delta that is left out costs a strike. One that is merged but suspect (`doubted`) costs a
        point, unless staleness excuses its direction. Any other merged delta removes a point.
        """
        excused = self._excused_offers(event.round)
        self._add_strikes(event.left_out, excused)
        if self.rules >= protocol_version.WITH_MERGED_STEP_COUNTS:
            offers = [self.offers[position] for position in event.contributions]
            # The deltas' mean steps by tokens, times the fraction of the learners that took part.
            weighted = sum(offer.inner_steps * offer.tokens for offer in offers)
            mean = weighted / sum(offer.tokens for offer in offers)
            self.inner_steps_merged[event.fragment] += round(event.attendance * mean)
        for position in event.contributions:
            if position not in event.doubted:
                self._add_points(position, -1)
            elif position not in excused:
                self._add_points(position, 1)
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
