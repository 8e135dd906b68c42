"""The losses of runs by training time and by tokens, ready to be compared. Pure."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from replay.page.history import RunHistory

TRAINING_POINTS_MAX = 24  # single batches are so noisy that one would reach any target by luck

PlacedRun = tuple[str, RunHistory]  # with the place that the user gave, without credentials


class Point(NamedTuple):
    """A loss, with the training time and the tokens of the model that had it."""

    seconds: float
    tokens: float
    loss: float = math.nan
    step: int = 0


@dataclass(slots=True)
class RunCurves:
    """One run of a comparison. A fork whose `parent` is in it continues that run's time."""

    label: str
    history: RunHistory
    parent: RunCurves | None = None

    @property
    def start(self) -> Point:
        opening = self.history.view.state.opening
        seconds = self.parent.after(opening.step).seconds if self.parent else 0.0
        return Point(seconds, opening.tokens, step=opening.step)

    @property
    def dataset(self) -> str | None:
        """The digest of the newest held-out data; None until a merge of this run is evaluated."""
        points = self.history.index.evaluations.points
        return points[-1][3] if points and points[-1][1] > self.start.step else None

    def after(self, step: int, loss: float = math.nan) -> Point:
        """The run after a merge; interpolated within a column of several."""
        start, columns = self.start, self.history.index.columns.every()
        at = min(bisect_left(columns, step, key=lambda each: each.step), len(columns) - 1)
        if at < 0:
            return start._replace(loss=loss)
        column = columns[at]
        before = columns[at - 1].trained if at else (0.0, start.tokens)
        share = min(1.0, 1 - (column.step - step) / column.merges)
        seconds, tokens = (a + share * (b - a) for a, b in zip(before, column.trained, strict=True))
        return Point(start.seconds + seconds, tokens, loss, step)

    def held_out(self) -> list[Point]:
        """Each evaluation lies at its merge, however late it was reported."""
        points, dataset = self.history.index.evaluations.points, self.dataset
        losses = {step: loss for _, step, loss, digest in points if digest == dataset}
        return [self.after(*each) for each in sorted(losses.items())]

    def training(self) -> list[Point]:
        """The mean of the learners' finite losses in each stretch of merges, at its middle."""
        columns, points = self.history.index.columns.every(), []
        count = min(TRAINING_POINTS_MAX, len(columns))
        for index in range(count):
            part = columns[index * len(columns) // count : (index + 1) * len(columns) // count]
            if losses := sum(each.loss_count for each in part):
                middle = part[-1].step - sum(each.merges for each in part) // 2
                point = self.after(middle, sum(each.loss_sum for each in part) / losses)
                points.append(point._replace(step=part[-1].step))
        return [each for each in points if math.isfinite(each.loss)]  # a sum can overflow


def curves_of(runs: Sequence[PlacedRun]) -> list[RunCurves]:
    """Runs are labelled by name, else by the part of their places that differs, else by number."""
    labels = names = [history.view.state.run for _, history in runs]
    if len(set(labels)) < len(runs):
        places = [place.rstrip("/").split("/") for place, _ in runs]
        while all(len(each) > 1 and each[0] == places[0][0] for each in places):
            places = [each[1:] for each in places]
        labels = ["/".join(each) for each in places]
    if len(set(labels)) < len(runs):
        labels = [f"{name} #{number}" for number, name in enumerate(names, 1)]
    curves = [RunCurves(label, history) for label, (_, history) in zip(labels, runs, strict=True)]
    by_digest = {each.history.index.opened_digest: each for each in curves}
    for each in curves:
        parent = each.history.view.state.opening.parent
        each.parent = by_digest.get(parent.opened_digest) if parent else None
    return curves
