"""Renders the charts of the study's page as SVG. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from benchmarks.study.cases import (
    ADOPTED,
    CHIPS,
    DEFAULTS,
    EXTRA_PERCENT,
    INNER_STEPS,
    LEARNERS,
    MOMENTA,
    RULES,
    SAME_TIME_PERCENT,
    TRANSFERS_STEPS,
    StudyCase,
)
from benchmarks.study.chart import Chart, Point, Series, even_ticks, svg_of
from benchmarks.study.results import Result
from benchmarks.study.summary import Summary, spread_of

LOSS = "validation loss, nats per byte"


def figures_of(results: Sequence[Result]) -> dict[str, str]:
    """The charts that have data, keyed by file stem."""
    summary = Summary(results)
    charts = {
        "learners": _learners(summary),
        "rules": _rules(summary),
        "adoption": _adoption(summary),
        "momentum": _momentum(summary),
        "scavenging": _scavenging(summary),
        "curves": _curves(summary),
    }
    return {
        name: svg_of(chart)
        for name, chart in charts.items()
        if any(series.points for series in chart.series)
    }


def _learners(summary: Summary) -> Chart:
    def label(chips: int) -> str:
        return f"{chips / 1e6:g} M chips" if chips else "no failures"

    lines = [
        (label(chips), [StudyCase(learners=m, chips=chips) for m in (1, *LEARNERS)])
        for chips in CHIPS
    ]
    ticks = even_ticks(["data parallel", *map(str, LEARNERS)])
    return Chart("Learners and failures", "learners", LOSS, ticks, _series(summary, lines))


def _rules(summary: Summary) -> Chart:
    lines = [
        (f"{rule}, embedding {embedding}", [
            StudyCase(learners=m, rule=rule, embedding_rule=embedding) for m in (8, 16)
        ])
        for rule in RULES
        for embedding in RULES
    ]  # fmt: skip
    ticks = even_ticks(["8", "16"])
    return Chart("Merge rules", "learners", LOSS, ticks, _series(summary, lines))


def _adoption(summary: Summary) -> Chart:
    lines = [
        (kind, [StudyCase(adopted=kind, transfer_steps=steps) for steps in TRANSFERS_STEPS])
        for kind in ADOPTED
    ]
    ticks = even_ticks([f"{steps:g}" for steps in TRANSFERS_STEPS])
    title = "Applying merged weights"
    return Chart(title, "steps of a transfer, each way", LOSS, ticks, _series(summary, lines))


def _momentum(summary: Summary) -> Chart:
    lines = [
        (f"momentum {mu:g}", [StudyCase(momentum=mu, inner_steps=steps) for steps in INNER_STEPS])
        for mu in MOMENTA
    ]
    ticks = even_ticks([str(steps) for steps in INNER_STEPS])
    return Chart("Outer momentum against H", "H", LOSS, ticks, _series(summary, lines))


def _scavenging(summary: Summary) -> Chart:
    same_time = [SAME_TIME_PERCENT.get(percent, 100) for percent in EXTRA_PERCENT]
    lines = [
        ("with the extra", [replace(DEFAULTS, extra_percent=each) for each in EXTRA_PERCENT]),
        ("4 alone, same time", [replace(DEFAULTS, steps_percent=each) for each in same_time]),
    ]
    ticks = even_ticks([f"+{percent} %" for percent in EXTRA_PERCENT])
    return Chart("Scavenging", "extra learners, half of the work", LOSS, ticks,
                 _series(summary, lines))  # fmt: skip


def _curves(summary: Summary) -> Chart:
    """Mean loss curves for each number of learners, from 20 % of the tokens on."""
    series = []
    for m in (1, *LEARNERS):
        results = summary.results_of(StudyCase(learners=m))
        by_progress: dict[float, list[float]] = {}
        for result in results:
            for progress, loss in result.losses:
                by_progress.setdefault(round(10 * progress) / 10, []).append(loss)
        points = tuple(
            Point(progress, spread_of(losses).mean)
            for progress, losses in sorted(by_progress.items())
            if progress >= 0.2
        )
        if points:
            name = "data parallel" if m == 1 else f"{m} learners"
            series.append(Series(name, points, dashed=m == 1))
    ticks = tuple((tenth / 10, f"{10 * tenth} %") for tenth in (2, 4, 6, 8, 10))
    return Chart("Along the run, no failures", "tokens trained", LOSS, ticks, tuple(series))


def _series(
    summary: Summary, lines: Sequence[tuple[str, Sequence[StudyCase]]]
) -> tuple[Series, ...]:
    """A line for each list of cases, at 0, 1, 2 ...; bars are standard deviations over seeds."""
    series = []
    for name, cases in lines:
        points = []
        for index, case in enumerate(cases):
            if summary.has(case):
                spread = summary.spread(case)
                points.append(Point(float(index), spread.mean, spread.deviation or 0.0))
        if points:
            series.append(Series(name, tuple(points)))
    return tuple(series)
