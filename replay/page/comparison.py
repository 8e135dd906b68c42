"""How much sooner one run reached the final loss of others, and what limits that claim. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from replay.page.curves import PlacedRun, Point, RunCurves, curves_of
from replay.page.moments import Plain, plain_model, rounded

SPARSE_SHARE = 0.2  # of the time to the target; a longer gap between two losses is pointed out
FIGURES = (
    *("target", "reached", "times_sooner"),
    *("seconds", "other_seconds", "tokens", "other_tokens"),
)


def compare_runs(runs: Sequence[PlacedRun]) -> Plain:
    """The `results` of the first run against each other one, and the `curves` behind them."""
    first, *others = curves_of(runs)
    results, curves = [], {}
    for number, other in enumerate(others, 1):
        is_held_out = first.dataset is not None and first.dataset == other.dataset
        kind = "held-out" if is_held_out else "training"
        ours, theirs = (run.held_out() if is_held_out else run.training() for run in (first, other))
        result = _race(first, other, ours, theirs, kind)
        if result["reached"] is False:  # the order of the arguments must not hide the answer
            reverse = _race(other, first, theirs, ours, kind)
            result["notes"] += [reverse["text"], *reverse["notes"]] if reverse["reached"] else []
        result["notes"] += _caveats(first, other, is_held_out)
        results.append(result)
        for index, run, points in ((0, first, ours), (number, other, theirs)):
            plain = [[rounded(value, 5) for value in each[:3]] for each in points]
            curves[index, kind] = {"index": index, "run": run.label, "loss": kind, "points": plain}
    return {"results": results, "curves": [curves[key] for key in sorted(curves)]}


def _race(
    run: RunCurves, other: RunCurves, ours: list[Point], theirs: list[Point], kind: str
) -> Plain:
    """Both are timed to their first loss at or below the target, so a plateau flatters neither."""
    result: Plain = {"other": other.label, "loss": kind, **dict.fromkeys(FIGURES), "notes": []}
    start = _starting_point(run, other)
    if start:
        ours, theirs = ([p for p in each if p.step >= start.step] for each in (ours, theirs))
    if not ours or not theirs:
        return result | {"text": f"Run {(other if ours else run).label} has no loss to compare."}
    target, state = theirs[-1].loss, other.history.view.state
    which = "final" if state.closed and theirs[-1].step == state.step else "latest"
    goal = f"the {which} {kind} loss of run {other.label}"
    hit, their_hit = (next((p for p in each if p.loss <= target), None) for each in (ours, theirs))
    assert their_hit is not None
    result.update(target=target, reached=hit is not None)
    if hit is None:
        verb = "did not reach" if run.history.view.state.closed else "has not yet reached"
        best = f"its best is {min(each.loss for each in ours):.4g}"
        return result | {"text": f"Run {run.label} {verb} {goal}, {target:.4g}; {best}."}
    text = f"Run {run.label} reached {goal}"
    if start is None:
        return result | {"text": f"{text}, but a fork gave them different starting points."}
    seconds, other_seconds = hit.seconds - start.seconds, their_hit.seconds - start.seconds
    if other_seconds <= 0 or (len(theirs) > 1 and their_hit is theirs[0]):
        return result | {"text": f"{text}, which did not improve on its first loss."}
    if seconds <= 0:
        when = "by the time of the fork" if start.step else "before it had trained"
        return result | {"text": f"{text} {when}."}
    tokens, other_tokens = (round(each.tokens - start.tokens) for each in (hit, their_hit))
    result["notes"] += [*_gap(run, ours, hit, start), *_gap(other, theirs, their_hit, start)]
    if ours[-1].loss > target:
        result["notes"].append(f"The loss of {run.label} has since risen to {ours[-1].loss:.4g}.")
    result.update(seconds=seconds, other_seconds=other_seconds)
    result.update(tokens=tokens, other_tokens=other_tokens, times_sooner=other_seconds / seconds)
    return result | {
        "text": f"{text} {_factor(other_seconds / seconds)}: {target:.4g} in {_duration(seconds)} "
        f"against {_duration(other_seconds)}, with {tokens:,} tokens against {other_tokens:,}"
        + (f", since the fork at merge {start.step}." if start.step else ".")
    }


def _gap(run: RunCurves, points: list[Point], hit: Point, start: Point) -> Iterator[str]:
    before = max(each.seconds for each in (start, *points[: points.index(hit)]))
    if hit.seconds - before > SPARSE_SHARE * (hit.seconds - start.seconds):
        since = _duration(before - start.seconds)
        yield f"Run {run.label} has few losses, and may have got there soon after {since}."


def _starting_point(run: RunCurves, other: RunCurves) -> Point | None:
    """None if one run has inherited training that the other's curve does not account for."""
    if other.parent is run:
        return other.start
    parents = (each.history.view.state.opening.parent for each in (run, other))
    origins = {(each.opened_digest, each.step) if each and each.step else None for each in parents}
    return run.start if run.parent is other or len(origins) == 1 else None


def _caveats(run: RunCurves, other: RunCurves, is_held_out: bool) -> Iterator[str]:
    if not is_held_out:
        without = " and ".join(each.label for each in (run, other) if each.dataset is None)
        why = f"no merge of {without} is evaluated" if without else "the held-out data differ"
        yield f"This uses the training loss, because {why}."
    models = [plain_model(each.history.view.state.opening) for each in (run, other)]
    names = {each["name"] for each in models} - {""}  # older runs have none
    if len(names) > 1 or models[0]["parameters"] != models[1]["parameters"]:
        yield "The models differ, so their losses may not be comparable."
    for each in (run, other):
        if (seconds := each.history.index.clock.stopped_seconds) >= 1:
            yield f"Run {each.label} was stopped for {_duration(seconds)}, which is not counted."


def _factor(sooner: float) -> str:
    times = f"{max(sooner, 1 / sooner):.1f}"
    if times == "1.0":
        return "about as soon"
    return f"{times} times {'sooner' if sooner > 1 else 'later'}"


def _duration(seconds: float) -> str:
    """With enough digits to check the factor."""
    unit, length = ("h", 3600) if seconds >= 7200 else ("min", 60) if seconds >= 120 else ("s", 1)
    return f"{seconds / length:.1f} {unit}"
