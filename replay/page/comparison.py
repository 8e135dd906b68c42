"""How much sooner one run reached the final loss of others, and what limits that claim."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from replay.page.history import RunHistory
from replay.page.moments import Plain, plain_model, rounded

SPARSE_SHARE = 0.2  # of the time to the target; a longer gap between two losses is pointed out
FIGURES = (
    *("target", "reached", "times_sooner"),
    *("seconds", "other_seconds", "tokens", "other_tokens"),
)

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
        """The digest of the newest validation data; None until a merge of this run is evaluated."""
        points = self.history.index.evaluations.points
        if not points or points[-1].step <= self.start.step:
            return None
        return points[-1].dataset

    def after(self, step: int, loss: float = math.nan) -> Point:
        """The run's training time and tokens after merge `step`, as a point with this loss.

        Only the end of each column, a group of merges, is known, so merges within are interpolated.
        """
        start = self.start
        columns = self.history.index.columns.every()
        if not columns:
            return start._replace(loss=loss)
        index = min(bisect_left(columns, step, key=lambda column: column.step), len(columns) - 1)
        column = columns[index]
        seconds_before, tokens_before = columns[index - 1].trained if index else (0.0, start.tokens)
        seconds_after, tokens_after = column.trained
        fraction = min(1.0, 1 - (column.step - step) / column.merges)
        seconds = seconds_before + fraction * (seconds_after - seconds_before)
        tokens = tokens_before + fraction * (tokens_after - tokens_before)
        return Point(start.seconds + seconds, tokens, loss, step)

    @property
    def is_score(self) -> bool:
        """Whether its validation losses are negated scores."""
        return self.history.view.state.config.evaluates_reward

    def held_out(self) -> list[Point]:
        """The validation losses on the newest data, each at its merge, however late it came."""
        points = self.history.index.evaluations.points
        dataset = self.dataset
        losses = {point.step: point.value for point in points if point.dataset == dataset}
        return [self.after(step, loss) for step, loss in sorted(losses.items())]

    def training(self) -> list[Point]:
        """The run's training loss as a curve, averaged over stretches of merges to smooth it.

        A point has the time and tokens of its stretch's middle, and the number of its last merge.
        """
        columns = self.history.index.columns.every()
        points = []
        count = min(TRAINING_POINTS_MAX, len(columns))
        for index in range(count):
            part = columns[index * len(columns) // count : (index + 1) * len(columns) // count]
            if losses := sum(column.loss_count for column in part):
                middle = part[-1].step - sum(column.merges for column in part) // 2
                point = self.after(middle, sum(column.loss_sum for column in part) / losses)
                points.append(point._replace(step=part[-1].step))
        return [point for point in points if math.isfinite(point.loss)]  # a sum can overflow


def curves_of(runs: Sequence[PlacedRun]) -> list[RunCurves]:
    """The runs with unique labels, and each fork linked to its parent if that is among them."""
    labels = _unique_labels(runs)
    curves = [RunCurves(label, history) for label, (_, history) in zip(labels, runs, strict=True)]
    by_digest = {run.history.index.opened_digest: run for run in curves}
    for run in curves:
        parent = run.history.view.state.opening.parent
        run.parent = by_digest.get(parent.opened_digest) if parent else None
    return curves


def _unique_labels(runs: Sequence[PlacedRun]) -> list[str]:
    """Labels runs by name, else by the part of their paths that differs, else by number."""
    names = [history.view.state.run for _, history in runs]
    if len(set(names)) == len(runs):
        return names
    paths = [place.rstrip("/").split("/") for place, _ in runs]
    while all(len(path) > 1 for path in paths) and len({path[0] for path in paths}) == 1:
        paths = [path[1:] for path in paths]
    labels = ["/".join(path) for path in paths]
    if len(set(labels)) == len(runs):
        return labels
    return [f"{name} #{number}" for number, name in enumerate(names, 1)]


def compare_runs(runs: Sequence[PlacedRun]) -> Plain:
    """Compares how fast the first run reached the last loss of each other one.

    Returns the `results` and the loss `curves` for the dashboard. Validation (held-out) losses are
    used if both runs have them on the same data, and training losses otherwise.
    """
    first, *others = curves_of(runs)
    results = []
    curves = {}
    for number, other in enumerate(others, 1):
        has_same_data = first.dataset is not None and first.dataset == other.dataset
        is_held_out = has_same_data and first.is_score == other.is_score
        kind = "held-out" if is_held_out else "training"
        ours = first.held_out() if is_held_out else first.training()
        theirs = other.held_out() if is_held_out else other.training()
        result = _time_to_loss(first, other, ours, theirs, kind)
        if result["reached"] is False:  # then the other run may be the faster one
            reverse = _time_to_loss(other, first, theirs, ours, kind)
            if reverse["reached"]:
                result["notes"] += [reverse["text"], *reverse["notes"]]
        result["notes"] += _caveats(first, other, is_held_out)
        results.append(result)
        for index, run, points in ((0, first, ours), (number, other, theirs)):
            plain = [
                [rounded(point.seconds, 5), rounded(point.tokens, 5), rounded(point.loss, 5)]
                for point in points
            ]
            curves[index, kind] = {"index": index, "run": run.label, "loss": kind, "points": plain}
            if is_held_out and run.is_score:
                curves[index, kind]["is_score"] = True
    return {"results": results, "curves": [curves[key] for key in sorted(curves)]}


def _time_to_loss(
    run: RunCurves, other: RunCurves, ours: list[Point], theirs: list[Point], kind: str
) -> Plain:
    """Compares how soon two runs reached the last loss of `other`: figures, and a sentence.

    `ours` and `theirs` are their losses of this `kind`. Each is timed from their common start to
    its first loss at or below the target, so that a plateau flatters neither. A score is recorded
    as a negated loss, and `sign` turns it back for display.
    """
    result: Plain = {"other": other.label, "loss": kind, **dict.fromkeys(FIGURES), "notes": []}
    is_score = kind == "held-out" and run.is_score
    sign, noun, worse = (-1, "score", "fallen") if is_score else (1, "loss", "risen")
    if is_score:
        result["is_score"] = True
    start = _starting_point(run, other)
    if start:
        ours = [point for point in ours if point.step >= start.step]
        theirs = [point for point in theirs if point.step >= start.step]
    if not ours or not theirs:
        return result | {"text": f"Run {(other if ours else run).label} has no loss to compare."}
    target = theirs[-1].loss
    state = other.history.view.state
    which = "final" if state.closed and theirs[-1].step == state.step else "latest"
    goal = f"the {which} {kind.replace('held-out', 'validation')} {noun} of run {other.label}"
    hit = _first_reaching(ours, target)
    their_hit = _first_reaching(theirs, target)
    assert their_hit is not None
    result.update(target=target, reached=hit is not None)
    if hit is None:
        verb = "did not reach" if run.history.view.state.closed else "has not yet reached"
        best = f"its best is {sign * min(point.loss for point in ours):.4g}"
        return result | {"text": f"Run {run.label} {verb} {goal}, {sign * target:.4g}; {best}."}
    text = f"Run {run.label} reached {goal}"
    if start is None:
        return result | {"text": f"{text}, but a fork gave them different starting points."}
    seconds = hit.seconds - start.seconds
    other_seconds = their_hit.seconds - start.seconds
    began_at_target = len(theirs) > 1 and their_hit is theirs[0]
    if other_seconds <= 0 or began_at_target:
        return result | {"text": f"{text}, which did not improve on its first {noun}."}
    if seconds <= 0:
        when = "by the time of the fork" if start.step else "before it had trained"
        return result | {"text": f"{text} {when}."}
    tokens = round(hit.tokens - start.tokens)
    other_tokens = round(their_hit.tokens - start.tokens)
    result["notes"] += _note_if_rarely_evaluated(run, ours, hit, start, noun)
    result["notes"] += _note_if_rarely_evaluated(other, theirs, their_hit, start, noun)
    if ours[-1].loss > target:
        latest = sign * ours[-1].loss
        result["notes"].append(f"The {noun} of {run.label} has since {worse} to {latest:.4g}.")
    result.update(seconds=seconds, other_seconds=other_seconds)
    result.update(tokens=tokens, other_tokens=other_tokens, times_sooner=other_seconds / seconds)
    unit = state.config.work_unit
    since = f", since the fork at merge {start.step}" if start.step else ""
    return result | {
        "text": f"{text} {_factor(other_seconds / seconds)}: {sign * target:.4g} in "
        f"{_duration(seconds)} against {_duration(other_seconds)}, with {tokens:,} {unit} against "
        f"{other_tokens:,}{since}."
    }


def _first_reaching(points: list[Point], target: float) -> Point | None:
    return next((point for point in points if point.loss <= target), None)


def _note_if_rarely_evaluated(
    run: RunCurves, points: list[Point], hit: Point, start: Point, noun: str
) -> Iterator[str]:
    """Yields a note if a long gap between evaluations precedes `hit`, which reached a target."""
    before = max(point.seconds for point in (start, *points[: points.index(hit)]))
    if hit.seconds - before > SPARSE_SHARE * (hit.seconds - start.seconds):
        since = _duration(before - start.seconds)
        yield (
            f"Run {run.label} was evaluated rarely, so this comparison is approximate: it may "
            f"have reached that {noun} at any time after {since}."
        )


def _starting_point(run: RunCurves, other: RunCurves) -> Point | None:
    """The point from which two runs are timed: their common start, or where one forked.

    None if they did not start from the same model, because one is a fork of a third run.
    """
    if other.parent is run:
        return other.start
    is_comparable = run.parent is other or _inherited(run) == _inherited(other)
    return run.start if is_comparable else None


def _inherited(run: RunCurves) -> tuple[bytes, int] | None:
    """The run and the merge whose training a fork has inherited, if any."""
    parent = run.history.view.state.opening.parent
    return (parent.opened_digest, parent.step) if parent and parent.step else None


def _caveats(run: RunCurves, other: RunCurves, is_held_out: bool) -> Iterator[str]:
    """Yields the notes on what weakens a comparison of these runs."""
    if not is_held_out:
        without = " and ".join(side.label for side in (run, other) if side.dataset is None)
        why = f"no merge of {without} is evaluated" if without else "the validation data differs"
        yield f"This uses the training loss, because {why}."
    model = plain_model(run.history.view.state.opening)
    other_model = plain_model(other.history.view.state.opening)
    model_names = {model["name"], other_model["name"]} - {""}  # older runs have none
    if len(model_names) > 1 or model["parameters"] != other_model["parameters"]:
        yield "The models differ, so their losses may not be comparable."
    for side in (run, other):
        seconds = side.history.index.clock.stopped_seconds
        if seconds >= 1:
            yield f"Run {side.label} was stopped for {_duration(seconds)}, which is not counted."


def _factor(sooner: float) -> str:
    times = f"{max(sooner, 1 / sooner):.1f}"
    if times == "1.0":
        return "about as soon"
    return f"{times} times {'sooner' if sooner > 1 else 'later'}"


def _duration(seconds: float) -> str:
    """A duration as text, with enough digits to check the factor."""
    if seconds >= 7200:
        return f"{seconds / 3600:.1f} h"
    if seconds >= 120:
        return f"{seconds / 60:.1f} min"
    return f"{seconds:.1f} s"
