"""The reducer of the page: the view that `status` uses, and an index of its past. Pure."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field

from decodiloco.config.origins import redacted_text
from decodiloco.status.run_view import RunView, empty_view
from decodiloco.store.opening import Opening
from replay.rounds.fold import RoundFold
from replay.state.checked_fold import next_state
from replay.view.axis import TimeAxis
from replay.view.columns import EvaluationCurve, MergeColumns, fragments_per_row
from replay.view.keyframes import Keyframes, decode_view, encode_view
from replay.view.lanes import Lanes
from replay.view.moments import Plain, rounded
from streams.envelope import Envelope
from streams.events import EvaluationReported
from streams.sanitize import sanitize


@dataclass(slots=True)
class HistoryIndex:
    """`rounds` has, for each step, the positions of its round's first event and of its merge."""

    axis: TimeAxis = field(default_factory=TimeAxis)
    lanes: Lanes = field(default_factory=Lanes)
    columns: MergeColumns = field(default_factory=MergeColumns)
    evaluations: EvaluationCurve = field(default_factory=EvaluationCurve)
    keyframes: Keyframes = field(default_factory=Keyframes)
    rounds: list[tuple[int, int]] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class SavedHistory:
    """Unmerged rounds are not saved: they are folded again from the events after `cursor`."""

    index: HistoryIndex
    view: bytes
    cursor: int


class RunHistory:
    """Takes the events after `cursor`, in order."""

    def __init__(self, opening: Opening, saved: SavedHistory | None = None) -> None:
        self.view: RunView = decode_view(opening, saved.view) if saved else empty_view(opening)
        self.index = saved.index if saved else HistoryIndex()
        self.cursor = saved.cursor if saved else 0
        self._rounds = RoundFold()

    @property
    def position(self) -> int:
        return self.view.state.position

    def apply(self, envelope: Envelope) -> None:
        """Raises ChainBroken, Differs or RulesUnknown for an event that cannot follow."""
        view, index, before = self.view, self.index, self.view.state
        position, event = envelope.position, envelope.event
        if self.cursor < before.position:
            self._rounds.apply(envelope)
            self.cursor += 1
            return
        view.apply(envelope, next_state)
        self.cursor = position
        pace_seconds = view.activity.pace_seconds if before.next_round > 1 else None
        index.axis.add(position, envelope.time_seconds, pace_seconds)
        index.lanes.apply(event, before, view.state)
        if record := self._rounds.apply(envelope):
            index.rounds.append((record.first_position, position))
            index.columns.add(record, view, index.lanes.spans)
        elif type(event) is EvaluationReported:
            index.evaluations.add(position, event)
        if position >= index.keyframes.due_position:
            view.compact()
            index.keyframes.add(view)

    def saved(self) -> SavedHistory:
        needed = [each.first_position for each in self._rounds.unmerged_rounds()]
        needed += [each.position for each in self._rounds.remaining_offers()]
        cursor = min(needed, default=self.cursor + 1) - 1
        return SavedHistory(self.index, encode_view(self.view), cursor)

    def timeline(self) -> Plain:
        """All that is drawn. Its size does not grow with the tape."""
        index, state = self.index, self.view.state
        columns, knots = index.columns.complete, index.axis.knots
        began_seconds, data = knots[0][2], redacted_text(state.config.training.data)
        per_row = fragments_per_row(len(state.fragments))
        return {
            "run": state.run,
            "data": "" if data == "stdlib" else sanitize(data),  # own loops ignore this default
            "position": state.position,
            "step": state.step,
            "began": began_seconds,
            "knots": [(at, round(x, 3), round(time - began_seconds, 3)) for at, x, time in knots],
            "marks": [asdict(each) for each in index.lanes.marks.values()],
            "evaluations": [tuple(map(rounded, each)) for each in index.evaluations.points],
            "learners": len(state.learners),
            "lanes": [
                {
                    "name": name,
                    "spans": [asdict(each) for each in spans],
                    "merged": [each.merged.get(name, 0) for each in columns],
                    "losses": [rounded(each.losses.get(name), 3) for each in columns],
                }
                for name, spans in sorted(index.lanes.spans.items())
            ],
            "fragments_per_row": per_row,
            "fragments": [
                [each.fragments.get(first // per_row, 0) for each in columns]
                for first in range(0, len(state.fragments), per_row)
            ],
            "merges_each": index.columns.merges_each,
            "columns": {
                "position": [each.position for each in columns],
                "step": [each.step for each in columns],
                "slowest": [each.slowest for each in columns],
                "seconds": [[rounded(part, 3) for part in each.seconds] for each in columns],
                "tokens_per_second": [rounded(each, 3) for each in index.columns.token_rates()],
                **{
                    name: [rounded(getattr(each.gauges, name), 3) for each in columns]
                    for name in ("goodput", "share_merged", "store_bytes")
                },
            },
        }
