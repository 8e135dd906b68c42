"""The merges of a run as a bounded number of columns, and its evaluations.

A column has one merge at first. When there are too many, each two become one, which keeps the
extremes of both: a slow round or a spike of the loss stays visible in a run of any length.
"""

from __future__ import annotations

import math
from collections.abc import Container
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from decodiloco.config.rate_schedule import learning_rate
from decodiloco.monitor.rounds import RoundRecord
from decodiloco.monitor.status.run_view import RunView
from decodiloco.protocol.state import RunState
from replay.page.moments import recorded_status, rounded
from streams.events import DeltaOffered, EvaluationReported, MetricReported
from streams.sanitize import sanitize

COLUMNS_MAX = 256
FRAGMENT_ROWS_MAX = 32
RATE_COLUMNS = 6  # learners report tokens only with offers, so one column is too short for a rate
BUILT_IN_MODEL = "Gpt"  # the name in the opening of a run that trains from scratch without a script


class ResultPoint(NamedTuple):
    """One value of an evaluation or a metric."""

    position: int
    step: int  # the merge that was evaluated
    value: float
    dataset: str  # the start of its digest; empty for a metric
    global_step: int  # the script's


@dataclass(slots=True)
class Gauges:
    """The run after the last merge of a column."""

    time_seconds: float = 0.0
    tokens: int = 0
    goodput: float | None = None
    share_merged: float | None = None
    store_bytes: float = 0.0


@dataclass(slots=True)
class MergeColumn:
    """Consecutive merges, the last of them at `position`.

    `seconds` are quorum, grace and merge time of the slowest, which is at `slowest`. `merged`
    counts each learner's contributions, `losses` has its highest loss, and `fragments` the fewest
    contributions to a merge in each row of fragments. `trained` are the run's training seconds and
    tokens after the last merge. `loss_sum` and `loss_count` are of all finite training losses.
    `global_step` and `rate` are the script's step and the learning rate then, if they are known.
    """

    position: int
    step: int
    slowest: int
    seconds: tuple[float, float, float]
    merged: dict[str, int]
    losses: dict[str, float]
    fragments: dict[int, int]
    loss_sum: float
    loss_count: int
    trained: tuple[float, int] = (0.0, 0)
    global_step: int = 0
    rate: float | None = None
    merges: int = 1
    gauges: Gauges = field(default_factory=Gauges)

    @property
    def mean_loss(self) -> float | None:
        return self.loss_sum / self.loss_count if self.loss_count else None

    def extend(self, later: MergeColumn) -> MergeColumn:
        """Combines the next column of the charts with this one, and returns this one.

        It keeps the later column's progress, and the worst of both: the slowest round, each
        learner's highest loss, and the fewest contributions to a fragment.
        """
        self.position = later.position
        self.step = later.step
        self.gauges = later.gauges
        self.trained = later.trained
        self.global_step = later.global_step
        self.rate = later.rate
        self.merges += later.merges
        self.loss_sum += later.loss_sum
        self.loss_count += later.loss_count
        if sum(later.seconds) > sum(self.seconds):
            self.slowest = later.slowest
            self.seconds = later.seconds
        for learner, count in later.merged.items():
            self.merged[learner] = self.merged.get(learner, 0) + count
        for learner, loss in later.losses.items():
            self.losses[learner] = max(loss, self.losses.get(learner, loss))
        for row, count in later.fragments.items():
            self.fragments[row] = min(count, self.fragments.get(row, count))
        return self


@dataclass(slots=True)
class MergeColumns:
    """Each of the `complete` columns has `merges_each` merges."""

    complete: list[MergeColumn] = field(default_factory=list)
    partial: MergeColumn | None = None
    merges_each: int = 1

    def every(self) -> list[MergeColumn]:
        return [*self.complete, self.partial] if self.partial else self.complete

    def add(
        self, record: RoundRecord, view: RunView, learners: Container[str], seconds: float
    ) -> None:
        """Adds a merge to the dashboard's charts, in which a column has `merges_each` merges.

        When there are too many columns, each two become one. `view` is the run after the merge,
        `learners` are those that are drawn, and `seconds` is the training time so far.
        """
        column = _column_of(record, fragments_per_row(len(view.state.fragments)), learners)
        column.trained = seconds, view.state.tokens
        column.global_step = view.global_step
        column.rate = _learning_rate(view.state)
        if self.partial:
            column = self.partial.extend(column)
        self.partial = column
        if column.merges < self.merges_each:
            return
        status = recorded_status(view)
        column.gauges = Gauges(
            time_seconds=view.time_seconds,
            tokens=status["tokens"],
            goodput=status["goodput"],
            share_merged=status["share_merged"],
            store_bytes=float(status["disk"]["store_bytes"]),
        )
        self.complete.append(column)
        self.partial = None
        if len(self.complete) == COLUMNS_MAX:
            pairs = zip(self.complete[::2], self.complete[1::2], strict=True)
            self.complete = [first.extend(second) for first, second in pairs]
            self.merges_each *= 2

    def token_rates(self) -> list[float | None]:
        """The tokens per second at each column of the charts, over about RATE_COLUMNS merges."""
        back = max(1, RATE_COLUMNS // self.merges_each)
        rates: list[float | None] = []
        for index, column in enumerate(self.complete):
            then = self.complete[max(0, index - back)].gauges
            now = column.gauges
            seconds = now.time_seconds - then.time_seconds
            rates.append((now.tokens - then.tokens) / seconds if seconds > 0 else None)
        return rates


@dataclass(slots=True)
class EvaluationCurve:
    """Every `stride`-th value of one result, and the newest. `name` is the script's for it."""

    name: str = ""
    points: list[ResultPoint] = field(default_factory=list)
    count: int = 0
    stride: int = 1

    def add(self, position: int, event: EvaluationReported | MetricReported) -> None:
        """Adds an evaluation's result to the curve, which stays within COLUMNS_MAX points.

        The curve has every `stride`-th result and the newest; when it is full, the stride doubles.
        A second result for the newest merge replaces the first, and one for an older merge is
        ignored.
        """
        self.name = sanitize(event.name)
        if isinstance(event, EvaluationReported):
            value = event.loss
            dataset = event.dataset_digest.hex()[:8]
        else:
            value = event.value
            dataset = ""
        point = ResultPoint(position, event.step, value, dataset, event.global_step)
        if self.points and dataset == self.points[-1].dataset:
            newest_step = self.points[-1].step
            if event.step == newest_step:
                self.points[-1] = point
            if event.step <= newest_step:
                return
        is_last_on_stride = (self.count - 1) % self.stride == 0
        if not is_last_on_stride:  # it was kept only as the newest
            self.points.pop()
        if len(self.points) == COLUMNS_MAX:
            self.points = self.points[::2]
            self.stride *= 2
        self.points.append(point)
        self.count += 1

    def plain_points(self) -> list[tuple[Any, ...]]:
        return [tuple(map(rounded, point)) for point in self.points]


def _learning_rate(state: RunState) -> float | None:
    """The run's current inner learning rate for the chart; None if it is not known.

    The built-in trainer's follows from its schedule. For a script, it is what the furthest learner
    has reported (`work`), scaled by how much an operator has changed the run's rate.
    """
    run = state.config
    has_built_in_model = run.model.source or state.opening.model_name == BUILT_IN_MODEL
    if has_built_in_model and not run.is_scripted:
        return learning_rate(run, state.step, state.tokens)
    works = [learner.work for learner in state.learners.values() if learner.work]
    # In its first steps a learner reports neither a rate nor its `section`, a fortieth of the run.
    with_rate = [work for work in works if work.rate or work.section]
    work = max(with_rate, key=lambda work: (work.step, work.section), default=None)
    if work is None or not run.training.script_lr:
        return None
    # Older runs have no `global_step`, and only the range of the rates in the current section.
    rate = work.rate if work.global_step else (work.rate_min + work.rate_max) / 2
    return rate * run.training.lr / run.training.script_lr


def fragments_per_row(fragments: int) -> int:
    return math.ceil(fragments / FRAGMENT_ROWS_MAX)


def _column_of(record: RoundRecord, per_row: int, learners: Container[str]) -> MergeColumn:
    """Summarizes one merge as a column of the dashboard's charts.

    Only `learners` get entries of their own. A row of the chart stands for `per_row` fragments.
    """
    assert record.merged is not None
    position = record.merged.position
    merge = record.merged.event
    offers = [offer for offer in record.offers if offer.event.learner in learners]
    deltas = (offer.event for offer in record.offers if isinstance(offer.event, DeltaOffered))
    finite = [delta for delta in deltas if math.isfinite(delta.loss)]
    return MergeColumn(
        position=position,
        step=merge.step,
        slowest=position,
        seconds=(record.quorum_seconds or 0.0, record.grace_seconds or 0.0, merge.merge_seconds),
        merged={offer.event.learner: 1 for offer in offers if offer.fate == "merged"},
        losses={delta.learner: delta.loss for delta in finite if delta.learner in learners},
        loss_sum=sum((delta.loss for delta in finite), 0.0),
        loss_count=len(finite),
        fragments={record.fragment // per_row: len(merge.contributions)},
    )
