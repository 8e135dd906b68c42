"""Folds a tape into what the dashboard draws: the view that `status` uses, and an index."""

from __future__ import annotations

from bisect import bisect_right
from dataclasses import asdict, dataclass, field
from typing import NamedTuple

from decodiloco.config.origins import redacted_text
from decodiloco.monitor.rounds import RoundFold
from decodiloco.monitor.status.describe import describe
from decodiloco.monitor.status.run_totals import TrainingClock, long_pause
from decodiloco.monitor.status.run_view import RunView, empty_view
from decodiloco.monitor.status.view_codec import decode_view, encode_view
from decodiloco.retention.states import KeptStates
from decodiloco.store.run.opening import Opening
from replay.page.columns import EvaluationCurve, MergeColumn, MergeColumns, fragments_per_row
from replay.page.lanes import Lanes, LaneSpan
from replay.page.moments import Plain, plain_model, rounded
from replay.state.checked_fold import next_state
from streams import events
from streams.envelope import Envelope
from streams.events import EvaluationReported
from streams.sanitize import sanitize

CELLS_MAX = 500
GAP_SECONDS_MIN = 0.001  # on the axis between two events
START_GAP_SECONDS_MAX = 0.4  # the same, before the first round

METRICS_MAX = 32  # as many as a session records; a learner that is not ours might send more
CHANGES_MAX = 100  # the newest are drawn on the loss


SPACING_EVENTS = 200
KEYFRAMES_BYTES_MAX = 256 * 1024 * 1024


class Knot(NamedTuple):
    """An event whose place on the time axis is kept."""

    position: int
    axis_seconds: float
    time_seconds: float  # Unix time


@dataclass(slots=True)
class TimeAxis:
    """The time axis that all drawings share: where each position of the tape lies on it.

    It always advances, even if a clock jumps back, and skips long pauses.

    The axis is cut into equal cells. The first and last event of each are kept as knots, between
    which the dashboard interpolates.
    """

    knots: list[Knot] = field(default_factory=list)
    cell_seconds: float = 0.01

    def add(self, position: int, time_seconds: float, pace_seconds: float | None) -> None:
        """Gives the next event its place on the dashboard's time axis.

        The axis always advances, and shortens pauses that are long for the pace of the rounds (None
        before the first). Only the first and last event of each cell of the axis are kept, as knots
        to interpolate between. When there are too many cells, they double in width.
        """
        axis_seconds = 0.0
        if self.knots:
            last = self.knots[-1]
            gap_max = START_GAP_SECONDS_MAX if pace_seconds is None else long_pause(pace_seconds)
            gap = max(GAP_SECONDS_MIN, min(time_seconds - last.time_seconds, gap_max))
            axis_seconds = last.axis_seconds + gap
        self._keep(Knot(position, axis_seconds, time_seconds))
        while axis_seconds > CELLS_MAX * self.cell_seconds:
            self.cell_seconds *= 2
            knots = self.knots
            self.knots = []
            for knot in knots:
                self._keep(knot)

    def _keep(self, knot: Knot) -> None:
        """Appends a knot, and drops the one before it if that lies inside the same cell."""
        knots = self.knots
        if len(knots) > 1 and self._cell_of(knots[-2]) == self._cell_of(knot):
            knots.pop()
        knots.append(knot)

    def _cell_of(self, knot: Knot) -> float:
        return knot.axis_seconds // self.cell_seconds


class Keyframe(NamedTuple):
    """The encoded view after a position."""

    position: int
    view: bytes


@dataclass(slots=True)
class Keyframes:
    """Compressed copies of a run's view at regular positions, from which any other is folded.

    Above the size limit, every other is dropped. The syncer's snapshots do not serve: they lack
    times, lie far apart, and retention deletes them. Their canonical encoding is also several times
    slower than msgspec's.
    """

    frames: list[Keyframe] = field(default_factory=list)
    due_position: int = SPACING_EVENTS
    size_bytes: int = 0
    thinned: int = 0

    def add(self, view: RunView) -> None:
        """Keeps a copy of the run's view, from which later positions can be replayed quickly.

        If the copies take too much memory, every other one is dropped, and their spacing doubles.
        """
        state = view.state
        payload = encode_view(view)
        self.frames.append(Keyframe(state.position, payload))
        self.size_bytes += len(payload)
        if self.size_bytes > KEYFRAMES_BYTES_MAX:
            self.frames = self.frames[1::2]
            self.thinned += 1
            self.size_bytes = sum(len(frame.view) for frame in self.frames)
        # A larger state is copied less often, so that the cost per event stays the same.
        spacing = max(SPACING_EVENTS, len(state.learners) * len(state.fragments) // 2)
        self.due_position = state.position + (spacing << self.thinned)

    def nearest(self, opening: Opening, position: int) -> RunView:
        """A new copy of the last view at or before a position."""
        count = bisect_right(self.frames, position, key=lambda frame: frame.position)
        return decode_view(opening, self.frames[count - 1].view) if count else empty_view(opening)


@dataclass(slots=True)
class HistoryIndex:
    """`rounds` has, for each step, the positions of its round's first event and of its merge.

    `changes` has position and text of the newest changes of settings, and `metrics` the results
    that do not decide which model is the best.
    """

    axis: TimeAxis = field(default_factory=TimeAxis)
    clock: TrainingClock = field(default_factory=TrainingClock)
    opened_digest: bytes = b""  # of the first record, by which a fork names its parent
    lanes: Lanes = field(default_factory=Lanes)
    columns: MergeColumns = field(default_factory=MergeColumns)
    evaluations: EvaluationCurve = field(default_factory=EvaluationCurve)
    metrics: dict[str, EvaluationCurve] = field(default_factory=dict)
    keyframes: Keyframes = field(default_factory=Keyframes)
    rounds: list[tuple[int, int]] = field(default_factory=list)
    changes: list[tuple[int, str]] = field(default_factory=list)
    kept: KeptStates = field(default_factory=KeptStates, compare=False)


@dataclass(frozen=True, slots=True)
class SavedHistory:
    """Unmerged rounds are not saved: they are folded again from the events after `cursor`."""

    index: HistoryIndex
    view: bytes
    cursor: int


class RunHistory:
    """A run's view and index. It takes the events after `cursor`, in order."""

    def __init__(self, opening: Opening, saved: SavedHistory | None = None) -> None:
        self.view: RunView = decode_view(opening, saved.view) if saved else empty_view(opening)
        self.index = saved.index if saved else HistoryIndex(kept=KeptStates(opening.step))
        self.cursor = saved.cursor if saved else 0
        self.command = ""  # of its script, which is not on the tape
        self._rounds = RoundFold()

    @property
    def position(self) -> int:
        return self.view.state.position

    def apply(self, envelope: Envelope) -> None:
        """Applies the next event to the run's current view, and to the index of what is drawn.

        Raises ChainBroken, Differs or RulesUnknown for an event that cannot follow.
        """
        view = self.view
        index = self.index
        before = self.view.state
        position = envelope.position
        event = envelope.event
        if self.cursor < before.position:
            # A history that was loaded has this event already, except in its unmerged rounds, which
            # are not saved.
            self._rounds.apply(envelope)
            self.cursor += 1
            return
        gap_seconds = max(0.0, envelope.time_seconds - view.time_seconds)
        view.apply(envelope, next_state)
        index.opened_digest = index.opened_digest or envelope.digest
        self.cursor = position
        pace_seconds = view.activity.pace_seconds if before.next_round > 1 else None
        index.axis.add(position, envelope.time_seconds, pace_seconds)
        index.clock.add(event, before, gap_seconds, view.activity.pace_seconds)
        index.lanes.apply(event, before, view.state)
        index.kept.add(envelope)  # which merges can still be restored
        if record := self._rounds.apply(envelope):  # a round was merged
            index.rounds.append((record.first_position, position))
            index.columns.add(record, view, index.lanes.spans, index.clock.seconds)
        elif type(event) is EvaluationReported:
            index.evaluations.add(position, event)
        elif type(event) is events.MetricReported:
            if event.name in index.metrics or len(index.metrics) < METRICS_MAX:
                index.metrics.setdefault(event.name, EvaluationCurve()).add(position, event)
        elif type(event) is events.SettingsChanged:
            change = position, sanitize(describe(event).text)
            index.changes = [*index.changes[1 - CHANGES_MAX :], change]
        if position >= index.keyframes.due_position:
            view.compact()
            index.keyframes.add(view)

    def saved(self) -> SavedHistory:
        """The history to save, with a cursor before the first event of any unmerged round."""
        needed = [round_.first_position for round_ in self._rounds.unmerged_rounds()]
        needed += [offer.position for offer in self._rounds.remaining_offers()]
        cursor = min(needed, default=self.cursor + 1) - 1
        return SavedHistory(self.index, encode_view(self.view), cursor)

    def timeline(self) -> Plain:
        """Everything that the dashboard draws of the whole run, as JSON values of bounded size.

        `knots` map tape positions to the time axis, `lanes` are the learners' rows, `marks` are
        notable events, and `kept` the ranges of merges that can be restored. A column of the charts
        stands for `merges_each` merges, and a row of `fragments` for `fragments_per_row`.
        """
        index = self.index
        state = self.view.state
        columns = index.columns.complete
        began_seconds = index.axis.knots[0].time_seconds
        knots = [
            (position, round(axis_seconds, 3), round(time_seconds - began_seconds, 3))
            for position, axis_seconds, time_seconds in index.axis.knots
        ]
        data = redacted_text(state.config.training.data)
        per_row = fragments_per_row(len(state.fragments))
        parent = state.opening.parent
        parent_losses = parent.losses if parent else ()
        return {
            "run": state.run,
            "model": plain_model(state.opening),
            "command": self.command,
            "first_tokens": state.opening.tokens,
            "training_seconds": round(index.clock.seconds, 1),
            "data": "" if data == "stdlib" else sanitize(data),  # a default, which scripts ignore
            "position": state.position,
            "step": state.step,
            "first_step": state.opening.step,
            "first_versions": state.opening.versions[::per_row],
            "parent": parent.run if parent else None,
            "parent_losses": [(step, rounded(loss)) for step, _, loss in parent_losses],
            "changes": index.changes,
            "kept": index.kept.ranges(),
            "began": began_seconds,
            "knots": knots,
            "marks": [asdict(mark) for mark in index.lanes.marks.values()],
            "global_step": self.view.global_step,
            "evaluations": index.evaluations.plain_points(),
            "result": index.evaluations.name,
            "metrics": [(curve.name, curve.plain_points()) for curve in index.metrics.values()],
            "is_score": state.config.evaluates_reward,  # its validation losses are negated ones
            "learners": len(state.learners),
            "lanes": [
                _plain_lane(name, spans, columns)
                for name, spans in sorted(index.lanes.spans.items())
            ],
            "fragments_per_row": per_row,
            "fragments": [
                [column.fragments.get(first // per_row, 0) for column in columns]
                for first in range(0, len(state.fragments), per_row)
            ],
            "merges_each": index.columns.merges_each,
            "columns": _plain_columns(index.columns),
        }


def _plain_lane(name: str, spans: list[LaneSpan], columns: list[MergeColumn]) -> Plain:
    """One row of the dashboard's timeline as JSON values.

    It has the spans in which a learner was present, and its merged deltas and loss in each column.
    """
    return {
        "name": name,
        "spans": [asdict(span) for span in spans],
        "merged": [column.merged.get(name, 0) for column in columns],
        "losses": [rounded(column.losses.get(name), 3) for column in columns],
    }


def _plain_columns(merges: MergeColumns) -> Plain:
    """The series of the charts, each with one value for each complete column."""
    columns = merges.complete
    return {
        "position": [column.position for column in columns],
        "step": [column.step for column in columns],
        "global_step": [column.global_step for column in columns],
        "loss": [rounded(column.mean_loss, 3) for column in columns],
        "rate": [rounded(column.rate, 3) for column in columns],
        "slowest": [column.slowest for column in columns],
        "seconds": [[rounded(part, 3) for part in column.seconds] for column in columns],
        "tokens_per_second": [rounded(rate, 3) for rate in merges.token_rates()],
        "goodput": [rounded(column.gauges.goodput, 3) for column in columns],
        "share_merged": [rounded(column.gauges.share_merged, 3) for column in columns],
        "store_bytes": [rounded(column.gauges.store_bytes, 3) for column in columns],
    }
