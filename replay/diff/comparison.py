"""Finds the first event at which two tapes diverge, and summarizes their states there.

Tapes of one run start with the same record and are compared by digest. Tapes of different runs
share no digest and are compared by event.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from decodiloco.monitor.status.describe import format_count
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.snapshot import state_digest
from decodiloco.protocol.state import Learner, Round, RunState
from decodiloco.store.run.opening import Opening
from replay.diff.field_changes import DIGITS, FieldChange, field_changes
from replay.diff.merges import MergeCollector, MergePair, pair_merges
from streams.envelope import Envelope
from streams.errors import ChainBroken
from streams.events import DeltaOffered, EvaluationReported, FragmentMerged, RunClosed

StateSummary = Mapping[str, str]


def summarize_state(state: RunState) -> StateSummary:
    """Describes a syncer's state as labelled lines, to show beside another's.

    There is one each for the run, its versions, its digest, every round and every learner. The
    fence is the number of the leader's term.
    """
    unit = state.config.work_unit
    leader = f", led by {state.leader}" if state.leader else ""
    lines = {
        "run": (
            f"merge {state.step}, {format_count(state.tokens)} {unit} trained, fence {state.fence}"
            f"{leader}{_format_closing(state)}"
        ),
        "versions": " ".join(map(str, state.versions)),
        "state digest": state_digest(state).hex()[:DIGITS],
    }
    for number in sorted(state.rounds):
        lines[f"r{number}"] = _format_round(state, state.rounds[number])
    for name in sorted(state.learners):
        lines[learner_key(name, lines)] = _format_learner(state.learners[name], unit)
    return lines


def learner_key(learner: str, lines: StateSummary) -> str:
    """The label of a learner's line: its id, prefixed if another line has that label."""
    return f"learner {learner}" if learner in lines else learner


def _format_closing(state: RunState) -> str:
    if state.closed is not None:
        return f", closed: {state.closed.reason}"
    return f", closing: {state.closing}" if state.closing else ""


def _format_round(state: RunState, round_: Round) -> str:
    """Describes an unmerged round: fragment, version, whether it still collects, and its deltas."""
    if round_.is_open:
        offers = [
            (offer.position, offer.learner) for offer in state.waiting_offers(round_.fragment)
        ]
        status = f"open since {round_.since}, in: "
    else:
        offers = [
            (position, state.offers[position].learner)
            for position in round_.offers
            if position in state.offers
        ]
        status = f"closed at {round_.closed_at} with "
    who = " ".join(f"{learner} @{position}" for position, learner in offers)
    return f"f{round_.fragment} for v{round_.version} {status}{who or 'nobody'}"


def _format_learner(learner: Learner, unit: str) -> str:
    return (
        f"{learner.status}, incarnation {learner.incarnation}, message {learner.said}, "
        f"step {learner.learner_step}, {format_count(learner.tokens_trained)} {unit}, "
        f"holds v{' '.join(map(str, learner.adopted))}"
    )


@dataclass(slots=True)
class ComparedTape:
    """A tape being read, and its totals so far. `opening` is None if it could not be read."""

    records: Iterator[Envelope]
    opening: Opening | None
    run: str
    event_count: int = 0
    step: int = 0
    loss: float | None = None
    closed: bool = False
    state: RunState | None = None  # up to the divergence; None if it could not be folded
    merges: MergeCollector = field(default_factory=MergeCollector)

    def next(self) -> Envelope | None:
        """The next record, or None at the end."""
        return next(self.records, None)

    def add(self, envelope: Envelope) -> None:
        """Updates the totals with the next record."""
        self.event_count = envelope.position
        self.merges.add(envelope)
        match envelope.event:
            case FragmentMerged(step=step):
                self.step = step
            case EvaluationReported(loss=loss):
                self.loss = loss
            case RunClosed():
                self.closed = True
            case _:
                pass


@dataclass(frozen=True, slots=True)
class AgreedPoint:
    """The last position at which two tapes agree, its time, and the syncer step after it."""

    position: int
    time_seconds: float
    step: int


@dataclass(frozen=True, slots=True)
class Divergence:
    """The first records that differ, with each side's state and unsettled offers before them.

    A state is None if it could not be folded.
    """

    one: Envelope
    other: Envelope
    changed: tuple[FieldChange, ...]
    states: tuple[StateSummary | None, StateSummary | None]
    offers: tuple[dict[int, DeltaOffered], dict[int, DeltaOffered]]


@dataclass(frozen=True, slots=True)
class Comparison:
    """What two tapes have in common and where they diverge.

    `opening` lists how the openings of two runs differ; `agreed` then covers only later events.
    `pairs` are the merges from the divergence on.
    """

    same_run: bool
    opening: tuple[FieldChange, ...]
    agreed: AgreedPoint
    divergence: Divergence | None
    sides: tuple[ComparedTape, ComparedTape]
    pairs: tuple[MergePair, ...]

    @property
    def agrees(self) -> bool:
        """Whether one tape is a prefix of the other."""
        return self.same_run and self.divergence is None

    @property
    def length_difference(self) -> int:
        """The first tape's length minus the second's."""
        side_a, side_b = self.sides
        return side_a.event_count - side_b.event_count


def compare(one: ComparedTape, other: ComparedTape) -> Comparison:
    """Reads two tapes in step until they diverge, then each to its end, and compares them.

    Tapes of one run begin with the same record. Their states are replayed up to the divergence, and
    the merges after it are collected and paired.
    """
    first_a = one.next()
    first_b = other.next()
    assert first_a is not None and first_b is not None, "a tape holds at least RunOpened"
    same_run = first_a.digest == first_b.digest
    opening = () if same_run else _opening_changes(one, first_a, other, first_b)
    for side, opened in ((one, first_a), (other, first_b)):
        side.add(opened)
        if side.opening is not None:
            side.state = _next_state(initial_state(side.opening), opened)
    agreed = AgreedPoint(position=1, time_seconds=first_a.time_seconds, step=0)
    divergence = None
    while True:
        record_a = one.next()
        record_b = other.next()
        if record_a is None or record_b is None:
            break
        if not _is_same(record_a, record_b, same_run):
            divergence = _find_divergence(one, record_a, other, record_b, same_run)
            break
        one.add(record_a)
        other.add(record_b)
        one.state = _next_state(one.state, record_a)
        # Tapes of one run share a state, which is folded once.
        other.state = one.state if same_run else _next_state(other.state, record_b)
        agreed = AgreedPoint(record_a.position, record_a.time_seconds, one.step)
    for side, record in ((one, record_a), (other, record_b)):
        if divergence is not None:
            side.merges.start_collecting()
        if record is not None:
            side.add(record)
        for record in side.records:
            side.add(record)
    pairs = pair_merges(one.merges, other.merges)
    return Comparison(same_run, opening, agreed, divergence, (one, other), pairs)


def _is_same(one: Envelope, other: Envelope, same_run: bool) -> bool:
    if same_run:
        return one.digest == other.digest
    return (one.event, one.fence) == (other.event, other.fence)


def _next_state(state: RunState | None, envelope: Envelope) -> RunState | None:
    """Folds one event. None if that is impossible; `replay verify` explains why."""
    if state is None:
        return None
    try:
        return fold(state, envelope)
    except ChainBroken, AssertionError, LookupError, ValueError:
        return None


def _find_divergence(
    one: ComparedTape,
    record_a: Envelope,
    other: ComparedTape,
    record_b: Envelope,
    same_run: bool,
) -> Divergence:
    """Describes the first two records that differ: their fields, and the states before them.

    Writer, time and source count only for tapes of the same run, since two runs always differ in
    them.
    """
    state_a = summarize_state(one.state) if one.state else None
    state_b = summarize_state(other.state) if other.state else None
    changes = [
        *field_changes(record_a.event.kind, record_b.event.kind, "kind"),
        *field_changes(record_a.fence, record_b.fence, "fence"),
    ]
    if record_a.event.kind == record_b.event.kind:
        changes += field_changes(record_a.event, record_b.event)
    if same_run:
        for name in ("writer", "time_seconds", "source"):
            changes += field_changes(getattr(record_a, name), getattr(record_b, name), name)
    offers = (dict(one.merges.offers), dict(other.merges.offers))
    return Divergence(record_a, record_b, tuple(changes), (state_a, state_b), offers)


def _opening_changes(
    one: ComparedTape, first_a: Envelope, other: ComparedTape, first_b: Envelope
) -> tuple[FieldChange, ...]:
    """Lists how two runs differ at their creation: in settings, tensors or initial weights.

    If nothing else does, it lists who wrote their first records, and when.
    """
    changes: list[FieldChange] = []
    if one.opening is not None and other.opening is not None:
        opening_a = one.opening
        opening_b = other.opening
        changes += field_changes(opening_a.run, opening_b.run, "run")
        changes += field_changes(_tensors(opening_a), _tensors(opening_b), "tensors")
        changes += field_changes(opening_a.fragments, opening_b.fragments, "first fragments")
    changes += field_changes(first_a.event, first_b.event, "run_opened")
    if not changes:
        for name in ("fence", "writer", "time_seconds"):
            changes += field_changes(getattr(first_a, name), getattr(first_b, name), name)
    return tuple(changes)


def _tensors(opening: Opening) -> dict[str, object]:
    return {tensor.name: tensor for tensor in opening.layout.tensors}
