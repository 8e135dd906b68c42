"""Renders the tables of study.md and codecs.md. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from statistics import fmean

from benchmarks.study import suite_cases as cases
from benchmarks.study.cells import EMPTY_CELL, format_gap, format_header, format_loss, format_row
from benchmarks.study.suite_cases import SuiteCase
from benchmarks.study.summary import Summary

LABELS = {
    "decoder": "byte decoder, AdamW",
    "llama": "Llama, AdamW",
    "large": "decoder of 3.2 M, AdamW",
    "muon": "byte decoder, Muon",
    "conv": "convolutional net, SGD",
    "mlp": "MLP, AdamW",
    "tuning": "full fine-tuning",
    "lora": "LoRA",
}


def render_suite(summary: Summary) -> dict[str, str]:
    """The tables, keyed by their marker name in the page."""
    tables = {
        "suite": _controls(summary, cases.ROWS),
        "steps": _steps(summary),
        "detuned": _detuned(summary),
        "patches": _patches(summary),
        "uneven": _uneven(summary),
        "borrowed": _borrowed(summary),
        "experts": _experts(summary),
    }
    return {name: "\n".join(lines) for name, lines in tables.items()}


def _controls(summary: Summary, rows: list[SuiteCase]) -> Iterator[str]:
    against = "% against one machine", "against data parallelism", "against one large learner"
    yield from format_header("model", "learners", "loss", *against, "traffic")
    for row in filter(summary.has, rows):
        gaps = (format_gap(summary, row, each) for each in (row.alone, row.parallel, row.undivided))
        ring = 4 * (row.learners - 1) / row.learners  # models that each one sends and receives
        ours = summary.spread(row, "traffic").mean
        loss, traffic = summary.spread(row).mean, f"1/{ring / ours:.0f}" if ours else EMPTY_CELL
        yield format_row(LABELS[row.task], str(row.learners), f"{loss:.3f}", *gaps, traffic)


def _steps(summary: Summary) -> Iterator[str]:
    yield from format_header(
        "model", "learners", "loss with `nesterov`", "the default, % against it"
    )
    for row in cases.NESTEROV_ROWS:
        gap = format_gap(summary, row, row.nesterov)
        yield format_row(
            LABELS[row.task], str(row.learners), format_loss(summary, row.nesterov), gap
        )


def _detuned(summary: Summary) -> Iterator[str]:
    yield from format_header("model", *cases.DETUNED)
    for usual, rows in cases.DETUNED_ROWS.items():
        gaps = (
            f"{format_gap(summary, row, row.alone)} / {format_gap(summary, row, row.nesterov)}"
            for row in rows
        )
        yield format_row(LABELS[usual.task], *gaps)


def _patches(summary: Summary) -> Iterator[str]:
    exact, *coded = cases.CODED
    yield from format_header("fp32", *(f"{case.codec}, %" for case in coded))
    gaps = (format_gap(summary, case, exact) for case in coded)
    yield format_row(format_loss(summary, exact), *gaps)


def _uneven(summary: Summary) -> Iterator[str]:
    rise = "highest loss after an outage, % above the one before"
    yield from format_header("case", "learners", "control", "% against it", rise)
    for label, case, against, control in cases.UNEVEN_ROWS:
        rises = [each.rise for each in summary.results_of(case) if each.rise is not None]
        highest = f"{max(rises):+.1f}" if rises else EMPTY_CELL
        yield format_row(
            label, str(case.learners), against, format_gap(summary, case, control), highest
        )


def _borrowed(summary: Summary) -> Iterator[str]:
    gaps = (
        "% against no extra",
        "the same for data parallelism",
        "against data parallelism with extra",
    )
    yield from format_header("learners", "sequences each", *gaps)
    for row in cases.BORROWED_ROWS:
        pairs = (
            (row, row.undisturbed),
            (row.parallel, row.undisturbed.parallel),
            (row, row.parallel),
        )
        sizes = f"{row.learners} + {row.learners}", f"{4 * row.batches:g}"
        yield format_row(*sizes, *(format_gap(summary, *pair) for pair in pairs))


def _experts(summary: Summary) -> Iterator[str]:
    yield from format_header("", "all", *cases.KINDS)
    for label, case in (
        ("four learners", cases.EXPERTS),
        ("data parallelism", cases.EXPERTS.parallel),
    ):
        kinds = zip(*(each.by_kind for each in summary.results_of(case)), strict=True)
        yield format_row(
            label, format_loss(summary, case), *(f"{fmean(each):.3f}" for each in kinds)
        )
