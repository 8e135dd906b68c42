"""The learners, waiting offers and rounds that follow from a tape's events.

Written independently of the syncer's fold, so that a bug there cannot hide itself here.

`Durations` says what learners' reported durations excuse under rules 3: an old base, and not being
awaited. It is as independent of `decodiloco.protocol`.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from decodiloco.config import RunConfig
from decodiloco.config.changes import with_texts
from decodiloco.fragments.layout import Layout
from decodiloco.store.formats.codecs import tensor_bytes
from decodiloco.store.run.opening import Opening
from streams.envelope import Envelope
from streams.event_parts import PARTICIPATION_MIN, Adoption, LeftOut, LineRates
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

SLOWER_UPLOAD_FACTOR = 1.5  # of the fastest upload
SLOWER_STEP_FACTOR = 4.0  # of the paced step
AWAITED_CYCLE_SHARE_MAX = 0.5  # of H steps
UPLOADS, DOWNLOADS = 2, 4  # at once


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
        for adoption in sorted(adoptions, key=lambda each: each.learner_step):
            self.adopted[adoption.fragment] = adoption.version
            self.anchors[adoption.fragment] = adoption.learner_step
            self.advance(adoption.learner_step, adoption.tokens_trained)

    def update_cursor(self, cursor: bytes, step: int) -> None:
        """Records the data cursor after `step`, unless a newer one is known."""
        if step >= self.cursor_step:
            self.cursor, self.cursor_step = cursor, step

    def advance(self, step: int, tokens: int) -> None:
        """Raises the learner's counters to these values."""
        self.step, self.tokens = max(self.step, step), max(self.tokens, tokens)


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
    unlike: tuple[int, ...] = ()  # offers of its window whose direction must not count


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
        opening = self.opening
        self.config, self.quorum, self.step = opening.run, opening.run.quorum, opening.step
        self.settings = opening.run
        self.versions = list(opening.versions)
        self.parameters = list(opening.fragments)
        self.momentum = [each.momentum for each in opening.outer_states]
        self.inner_steps_merged = [each.steps for each in opening.outer_states]
        self.residuals = {index: each.residual for index, each in enumerate(opening.outer_states)}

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
        inside = found[1].window or () if found else ()
        positions = [
            position
            for position, offer in self.offers.items()
            if offer.fragment == fragment and position not in inside
        ]
        return sorted(positions, key=lambda position: self.offers[position].learner)

    def versions_behind(self, position: int) -> int:
        """Of a pending offer's base, as far as the rules take that into account."""
        offer = self.offers[position]
        return self.versions[offer.fragment] - offer.base_version if self.rules >= 3 else 0

    def without_answer(self, event: WindowClosed) -> list[str]:
        """The live learners without an offer for this window's round, sorted."""
        offers = [self.offers[each] for each in event.offers]
        answered = {offer.learner for offer in offers if offer.round == event.round}
        return [name for name in self.live_learners() if name not in answered]

    def timed_out(self, event: WindowClosed) -> list[str]:
        """Those without an answer that are neither too slow nor silent since a missed window."""
        missing = self.without_answer(event)
        if not missing or self.rules < 3 or self.closing_at:
            return missing
        present = {
            name: each.durations
            for name, each in self.learners.items()
            if each.is_live and not each.has_missed_window
        }
        layout, step_seconds = self.opening.layout, self._step_seconds()
        run = self.settings
        slow = too_slow_to_await(run, layout, present, step_seconds)
        if run.adoption.carry and run.outer.method != "nesterov" and self.step >= run.fragments:
            longest = SLOWER_STEP_FACTOR * step_seconds
            present = {
                n: each for n, each in present.items() if (each.step_seconds or 0) <= longest
            }
        return [name for name in missing if name in present and name not in slow]

    def versions_allowed(self, offer: DeltaOffered) -> int:
        """How far behind the base of an offer may be that is admitted as the next event."""
        run, before = self.config, self.learners[offer.learner].durations
        usual = run.merge.staleness_versions_max
        if self.rules < 3:
            return usual
        return usual + explained_versions(run, offer, before, self._step_seconds())

    def shares(self, fragment: int) -> dict[int, float]:
        """By slot, the speed of each expected learner over that of the fastest; only of scripts."""
        has_work = any(each.durations.speed is not None for each in self.learners.values())
        if self.rules < 5 or not (has_work or self.config.is_scripted):
            return {}
        speeds = {each.slot: each.durations.speed for each in self._expected(fragment).values()}
        known = [each for each in speeds.values() if each] or [1.0]
        usual, fastest = sum(known) / len(known), max(known)
        return {slot: (speed or usual) / fastest for slot, speed in speeds.items()}

    def _expected(self, fragment: int) -> dict[str, LearnerRecord]:
        """The live learners that hold one of the fragment's last eight versions."""
        newest, learners = self.versions[fragment], self.learners.items()
        return {id_: x for id_, x in learners if x.is_live and newest - x.adopted[fragment] < 8}

    def _attendance(self, event: WindowClosed) -> float:
        """An absent learner counts as at most 16 of those present."""
        present = dict.fromkeys(self.offers[each].learner for each in event.offers)
        held = math.fsum(self.learners[name].tokens_per_second for name in present)
        if not held or self.config.outer.method == "nesterov":
            return 1.0
        absent = (x for name, x in self._expected(event.fragment).items() if name not in present)
        missing = sum(min(each.tokens_per_second, 16 * held / len(present)) for each in absent)
        return max(PARTICIPATION_MIN, held / (held + missing))

    def _unlike(self, event: WindowClosed) -> tuple[int, ...]:
        ages, spans = {}, []
        for at in event.offers if self.rules >= 5 else ():
            offer, learner = self.offers[at], self.learners[self.offers[at].learner]
            if learner.incarnation != offer.incarnation or learner.penalty_points < STRIKE_POINTS:
                ages[at] = self.versions_behind(at), at in self.carried
                spans.append(offer.inner_steps * (learner.durations.step_seconds or 0))
        is_even = len(set(ages.values())) == 1 and max(spans) <= 1.5 * min(spans)
        return tuple(at for at, age in ages.items() if any(age) and not is_even)

    def _step_seconds(self) -> float:
        live = (each.durations for each in self.learners.values() if each.is_live)
        return paced_step_seconds(self.config, live)

    def apply(self, envelope: Envelope) -> None:
        """Records one event."""
        self.position, self.digest = envelope.position, envelope.digest
        event = envelope.event
        match event:
            case RunOpened():
                self.rules = event.rules
            case QuorumChanged():
                self.quorum = event.quorum
            case SettingsChanged():
                values = {each.key: each.value for each in event.values}
                self.changed |= values
                self.settings = with_texts(self.opening.run, self.changed)
                if event.said:
                    self.config = with_texts(self.config, values)
                    self.quorum = self.config.quorum if "quorum" in values else self.quorum
            case SyncerTookOver():
                self.fence, self.writer = event.fence, envelope.writer
            case LearnerJoined():
                self._join(event)
            case LearnerLeft():
                learner = self.learners[event.learner]
                learner.adopt(event.adopted)
                learner.advance(event.learner_step, event.tokens_trained)
                learner.update_cursor(event.cursor, event.learner_step)
                learner.message_number, learner.is_live, learner.has_left = event.said, False, True
            case LearnerLost():
                self.learners[event.learner].is_live = False
                if event.reason == "quarantined":
                    self._quarantine(event.learner)
            case CheckpointStored() | CheckpointWritten():
                learner = self.learners[event.learner]
                learner.message_number, learner.is_live = event.said, True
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
                self.rounds, self.offers = {}, {}
            case RoundOpened() | WindowClosed() | FragmentMerged() | MergeAbandoned():
                self._apply_to_round(event)
            case _:
                pass

    def _quarantine(self, name: str) -> None:
        """Ends an incarnation and drops its waiting offers."""
        learner = self.learners[name]
        learner.has_left = learner.is_quarantined = True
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
            last, end = learner.penalized_step, offer.learner_step
            overlaps = last is not None and end - offer.inner_steps < last
            if last is None or end >= last + (8 if overlaps else 1) * self.config.inner_steps:
                learner.penalized_step, learner.points_before_stretch = end, learner.penalty_points
            total = min(total, learner.points_before_stretch + STRIKE_POINTS)
        learner.penalty_points = total

    def _excused_offers(self, round_number: int) -> set[int]:
        """Those whose direction earns no points: the stale ones, or all if most are stale."""
        window = set(self.rounds[round_number].window or ())
        stale = set(filter(self.versions_behind, window))
        return window if len(stale) > len(window - stale) else stale

    def _add_strikes(self, left_out: Iterable[LeftOut], excused: set[int]) -> None:
        for each in left_out:
            is_excused = each.reason.startswith("direction") and each.position in excused
            if not (each.reason.startswith(STORE_REASONS) or is_excused):
                self._add_points(each.position, STRIKE_POINTS)

    def _join(self, event: LearnerJoined) -> None:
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
        learner = self.learners[event.learner]
        learner.adopt(each for each in event.adopted if each.learner_step < event.learner_step)
        if learner.anchors[event.fragment] > event.learner_step - event.inner_steps / 2:
            self.carried.add(self.position)
        learner.adopt(event.adopted)
        learner.advance(event.learner_step, event.tokens_trained)
        learner.update_cursor(event.cursor, event.learner_step)
        learner.message_number, learner.is_live = event.said, True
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
                round_.window, round_.quorum = event.offers, self.quorum
                round_.attendance, round_.unlike = self._attendance(event), self._unlike(event)
                for position in event.superseded:
                    self.unreported_superseded.pop(position, None)
            case MergeAbandoned():
                round_ = self.rounds[event.round]
                self._add_strikes(event.left_out, self._excused_offers(event.round))
                round_.window = None
                for each in event.left_out:
                    del self.offers[each.position]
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
            learner.has_contributed |= learner.incarnation == offer.incarnation
            account = offer.learner, offer.fragment
            self.merged_steps[account] = offer.learner_step
            self.merged_tokens[account] = self.merged_tokens.get(account, 0) + offer.tokens
        for each in event.left_out:
            del self.offers[each.position]
        self.versions[event.fragment] = event.version
        self.parameters[event.fragment] = event.parameters
        self.momentum[event.fragment] = event.momentum
        self.residuals[event.fragment] = event.residual
        self.step = event.step
        self.carried &= self.offers.keys()
        del self.rounds[event.round]


@dataclass(slots=True)
class Durations:
    """Moving averages over the admitted offers of a learner id, and its newest bandwidths."""

    step_seconds: float | None = None
    upload_seconds: float | None = None
    fetch_seconds: float | None = None
    line: LineRates | None = None
    speed: float | None = None  # tokens per second, if it runs a script

    def add(self, offer: DeltaOffered) -> None:
        """Records an admitted offer."""
        self.step_seconds = _average(self.step_seconds, offer.step_seconds)
        self.upload_seconds = _average(self.upload_seconds, offer.upload_seconds)
        for adoption in offer.adopted:
            self.fetch_seconds = _average(self.fetch_seconds, adoption.fetch_seconds)
        self.line = offer.line or self.line
        self.speed = offer.work.speed if offer.work else None


def paced_step_seconds(run: RunConfig, live: Iterable[Durations]) -> float:
    """The step time of the live learner at `pace_quantile`, rounded towards the faster one."""
    known = sorted(each.step_seconds for each in live if each.step_seconds)
    if not known:
        return run.window.step_seconds
    return known[int(run.window.pace_quantile * (len(known) - 1))]


def explained_versions(
    run: RunConfig, offer: DeltaOffered, before: Durations, step_seconds: float
) -> int:
    """Versions beyond the usual limit: those of twice a download, a step and an upload."""
    extra_max = (run.adapt.staleness_versions_max or 0) - run.merge.staleness_versions_max
    cycle_seconds = run.inner_steps * step_seconds
    if extra_max <= 0 or cycle_seconds <= 0:
        return 0
    fetches = [each.fetch_seconds for each in (*offer.adopted, *offer.held)]
    seconds = offer.step_seconds + offer.upload_seconds + max([before.fetch_seconds or 0, *fetches])
    return round(min(extra_max, 2 * seconds / cycle_seconds))


def too_slow_to_await(
    run: RunConfig, layout: Layout, present: Mapping[str, Durations], step_seconds: float
) -> list[str]:
    """The learners that upload much slower than the fastest, and also too slowly for the pace."""
    uploads = {name: each.upload_seconds for name, each in present.items() if each.upload_seconds}
    usual_seconds_max = SLOWER_UPLOAD_FACTOR * min(uploads.values(), default=0.0)
    share = AWAITED_CYCLE_SHARE_MAX
    if run.window.overlap != "auto":
        share = min(share, run.window.overlap / run.fragments)
    return [
        name
        for name, seconds in uploads.items()
        if seconds > usual_seconds_max
        and (
            seconds > share * run.inner_steps * step_seconds
            or _is_overloaded(present[name].line, run, layout, run.inner_steps * step_seconds)
        )
    ]


def _is_overloaded(
    line: LineRates | None, run: RunConfig, layout: Layout, cycle_seconds: float
) -> bool:
    """Whether a measured direction cannot carry the whole model once in H steps."""
    if line is None or not cycle_seconds:
        return False
    shapes = layout.shape_counts.items()
    for rate, latency, codec, at_once in (
        (line.up, line.up_latency_seconds, run.codecs.delta, UPLOADS),
        (line.down, line.down_latency_seconds, run.codecs.fragment, DOWNLOADS),
    ):
        needed = sum(n * tensor_bytes(codec, shape) for shape, n in shapes) / cycle_seconds
        waiting = layout.fragments * latency / cycle_seconds
        if 0 < rate < needed or (rate and needed / rate + waiting > min(at_once, layout.fragments)):
            return True
    return False


def _average(old: float | None, new: float) -> float:
    return new if old is None else old / 2 + new / 2
