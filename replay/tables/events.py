"""Lays a tape out as a table: one row per event, one column per learner.

Events of the whole run go in the column `run`. The outcome of an offer goes in its learner's
column, in the row of the event that decided it. The texts come from `status.describe`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace

from decodiloco.monitor.status.describe import Level, Offers, describe, describe_offers
from streams.envelope import Envelope
from streams.events import (
    DeltaOffered,
    Event,
    FragmentMerged,
    LearnerJoined,
    LearnerLeft,
    MergeAbandoned,
    RoundOpened,
)
from streams.sanitize import sanitize

Steps = Mapping[str, int]

CELL_WIDTH = 46
RUN_WIDTH = 58
RUN_WIDTH_MAX = 64
GAP = "  "
GAP_WIDTH = len(GAP)
OFFERS_MAX = 20_000  # offers and rounds to remember: events refer only to recent ones
LEAD_WIDTH = 8 + 1 + 8 + 1 + 5 + GAP_WIDTH  # the columns position, time and merge


@dataclass(frozen=True, slots=True)
class VectorClock:
    """The last tape position, and the step of each learner, that an event's sender had seen."""

    seen: int
    steps: Steps

    def __str__(self) -> str:
        steps = " ".join(f"{name}:{self.steps[name]}" for name in sorted(self.steps))
        return f"@{self.seen} {steps}".rstrip()


@dataclass(slots=True)
class VectorClocks:
    """Derives vector clocks from a tape: what the sender of each event had seen.

    A learner's message carries `seen`, the last position that it had folded, and its
    `learner_step`. The syncer has seen all earlier events. Give records in order from the first.
    """

    _steps_at: list[Steps] = field(default_factory=lambda: [{}])
    _steps_by_learner: dict[str, Steps] = field(default_factory=dict)

    def add(self, envelope: Envelope) -> VectorClock:
        """Returns the vector clock of the next event: the learners' steps that its sender knew.

        A learner knew what was on the tape up to `event.seen`, what it knew before, and its own
        step. The syncer knows the whole tape. `_steps_at[p]` has the steps that are known at
        position p.
        """
        assert envelope.position == len(self._steps_at), "clocks need every event, in order"
        event = envelope.event
        before = self._steps_at[-1]
        match event:
            case LearnerJoined() | LearnerLeft() | DeltaOffered():
                seen = min(event.seen, envelope.position - 1)
                steps = dict(self._steps_at[seen])
                _take_maximum(steps, self._steps_by_learner.get(event.learner, {}))
                _take_maximum(steps, {event.learner: event.learner_step})
                self._steps_by_learner[event.learner] = steps
                known = dict(before)
                _take_maximum(known, steps)
                self._steps_at.append(known)
                return VectorClock(seen, steps)
            case _:
                self._steps_at.append(before)
                return VectorClock(envelope.position - 1, before)


def _take_maximum(steps: dict[str, int], others: Steps) -> None:
    for name, step in others.items():
        steps[name] = max(step, steps.get(name, 0))


@dataclass(frozen=True, slots=True)
class TableFilter:
    """Selects rows by learner, fragment and range of positions."""

    learner: str | None = None
    fragment: int | None = None
    first: int = 1
    last: int | None = None
    clocks: bool = False


@dataclass(frozen=True, slots=True)
class TableRow:
    """One event: its position, the time, the syncer step after it, and a text for each column."""

    position: int
    time_seconds: float
    step: int
    run: str
    cells: Mapping[str, str]
    kind: str
    level: Level
    clock: VectorClock | None = None


def make_row(
    envelope: Envelope, step: int, offers: Offers, clock: VectorClock | None = None
) -> TableRow:
    """Builds an event's row of the table, with its text in the run's column or a learner's.

    An event of the run that decides on deltas also gets their outcomes in their learners' columns.
    `offers` are the earlier submitted deltas, by position.
    """
    event = envelope.event
    text, level, learner = describe(event)
    if learner:
        run = ""
        cells = {learner: text}
    else:
        run = text
        cells = describe_offers(event, offers)
    return TableRow(
        envelope.position, envelope.time_seconds, step, run, cells, event.kind, level, clock
    )


@dataclass(slots=True)
class TableBuilder:
    """Turns the records of a tape, given in order, into rows."""

    filter: TableFilter
    step: int = 0
    _offers: dict[int, DeltaOffered] = field(default_factory=dict)
    _fragments: dict[int, int] = field(default_factory=dict)
    _clocks: VectorClocks = field(default_factory=VectorClocks)

    def rows(self, envelopes: Iterable[Envelope]) -> Iterator[TableRow]:
        """The rows that pass the filter."""
        for envelope in envelopes:
            row = self._row_of(envelope)
            if row is not None:
                yield row

    def _row_of(self, envelope: Envelope) -> TableRow | None:
        """Takes in the next event, and returns its row unless the filter drops it."""
        event = envelope.event
        selection = self.filter
        clock = self._clocks.add(envelope) if selection.clocks else None
        self._remember(envelope)
        last = selection.last if selection.last is not None else envelope.position
        if not selection.first <= envelope.position <= last:
            return None
        if selection.fragment is not None and self._fragment_of(event) != selection.fragment:
            return None
        row = make_row(envelope, self.step, self._offers, clock)
        if selection.learner is None:
            return row
        cell = row.cells.get(selection.learner)
        return None if cell is None else replace(row, cells={selection.learner: cell})

    def _remember(self, envelope: Envelope) -> None:
        """Keeps what later rows refer to: recent offers, the fragments of rounds, and the step."""
        event = envelope.event
        if isinstance(event, DeltaOffered):
            self._offers[envelope.position] = event
            if len(self._offers) > OFFERS_MAX:
                oldest = next(iter(self._offers))
                del self._offers[oldest]
        elif isinstance(event, RoundOpened):
            self._fragments[event.round] = event.fragment
            self._fragments.pop(event.round - OFFERS_MAX, None)
        elif isinstance(event, FragmentMerged):
            self.step = event.step
        elif isinstance(event, LearnerJoined):
            # A fork does not start at merge 0. Each merge has added one to some version.
            self.step = max(self.step, sum(event.versions))

    def _fragment_of(self, event: Event) -> int | None:
        if isinstance(event, MergeAbandoned):
            return self._fragments.get(event.round)
        return getattr(event, "fragment", None)


@dataclass(frozen=True, slots=True)
class ColumnWidths:
    """Widths of the `run` column and of each learner's. `cut` truncates longer texts."""

    run: int = RUN_WIDTH
    cell: int = CELL_WIDTH
    cut: bool = False

    def fit(self, text: str, width: int) -> str:
        """Pads the text to its column. It is untrusted, so control characters are escaped."""
        text = sanitize(text)
        if self.cut and len(text) > width:
            return text[: width - 1] + "…"
        return f"{text:{width}}"


def fit_to_terminal(columns: int, learners: int) -> ColumnWidths:
    """The widest columns that a terminal shows side by side."""
    free = columns - LEAD_WIDTH
    run = min(RUN_WIDTH_MAX, max(24, free // (learners + 2) * 2))
    cell = (free - run) // max(1, learners) - GAP_WIDTH
    return ColumnWidths(run, max(10, min(CELL_WIDTH, cell)), cut=True)


def format_heading(learners: Iterable[str], clocks: bool, widths: ColumnWidths) -> str:
    """The first line: names of the columns."""
    names = [f"{'position':>8} {'time':8} {'merge':>5}", widths.fit("run", widths.run)]
    names += [widths.fit(name, widths.cell) for name in learners]
    return GAP.join([*names, "clock"] if clocks else names).rstrip()


def format_row(row: TableRow, learners: Iterable[str], widths: ColumnWidths) -> str:
    """A line in columns, without colour."""
    moment = format_time_of_day(row.time_seconds)
    texts = [f"{row.position:>8} {moment} {row.step:>5}", widths.fit(row.run, widths.run)]
    texts += [widths.fit(row.cells.get(name, ""), widths.cell) for name in learners]
    if row.clock is not None:
        texts.append(str(row.clock))
    return GAP.join(texts).rstrip()


def format_time_of_day(time_seconds: float) -> str:
    """Hours, minutes and seconds, in UTC."""
    minutes, seconds = divmod(int(time_seconds) % 86_400, 60)
    return f"{minutes // 60:02}:{minutes % 60:02}:{seconds:02}"
