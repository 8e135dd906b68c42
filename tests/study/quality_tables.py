"""Renders the tables of study.md, codecs.md and the README. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from tests.study import quality_parts as parts
from tests.study.cells import EMPTY_CELL, format_gap, format_header, format_loss, format_row
from tests.study.quality_cases import QualityCase
from tests.study.settings import Study
from tests.study.summary import Summary

CODEC_BITS = {"fp32": 32, "bf16": 16, "q4": 4 + 16 / 256, "q2": 2 + 16 / 256}


def render_quality(summary: Summary) -> dict[str, str]:
    """The tables, keyed by their marker name in the page."""
    tables = {
        "headline": _headline(summary),
        "length": _length(summary),
        "reference": _reference(summary),
        "candidates": _candidates(summary),
        "auto": _auto(summary),
        "adamw": _adamw(summary),
        "patches": _patches(summary),
    }
    return {name: "\n".join(lines) for name, lines in tables.items()}


def _headline(summary: Summary) -> Iterator[str]:
    """Each run's loss beside its traffic. A ring of M sends and receives 2 (M - 1) / M models."""
    settings = "learners", "steps", "optimizer, rate", "H", "codec up / down"
    yield from format_header(*settings, "loss, % above the control", "traffic (computed)")
    for case in filter(summary.has, parts.HEADLINE_ROWS):
        run, m = case.run_config(0, Study()), case.learners
        is_muon, up, down = run.training.optimizer == "muon", run.codecs.delta, run.codecs.fragment
        control = (parts.PARALLEL if is_muon else parts.PARALLEL_ADAMW).at(case.steps)
        reduced_bits = run.inner_steps * 4 * (m - 1) / m * CODEC_BITS["bf16"]
        yield format_row(
            str(m),
            f"{case.steps:,}",
            f"{'Muon' if is_muon else 'AdamW'}, {run.training.lr:g}",
            str(run.inner_steps),
            f"{up} / {down}",
            format_gap(summary, case, control),
            f"1/{reduced_bits / (CODEC_BITS[up] + CODEC_BITS[down]):.0f}",
        )


def _length(summary: Summary) -> Iterator[str]:
    yield from format_header("training", *(f"{steps:,} steps" for steps in parts.LENGTHS))
    for label, row in parts.LENGTH_ROWS.items():
        yield format_row(label, *(_loss_and_gap(summary, row.at(n)) for n in parts.LENGTHS))
    calm = replace(parts.FAILING, chips=0)
    costs = (format_gap(summary, parts.FAILING.at(n), calm.at(n)) for n in parts.LENGTHS)
    yield format_row("8 learners: % that the failures cost", *costs)


def _loss_and_gap(summary: Summary, case: QualityCase) -> str:
    if not summary.has(case):
        return EMPTY_CELL
    loss = f"{summary.spread(case).mean:.4f}"
    gap = format_gap(summary, case, parts.PARALLEL.at(case.steps))
    return loss if gap == EMPTY_CELL else f"{loss} ({gap})"


def _reference(summary: Summary) -> Iterator[str]:
    yield from format_header(
        "learners", "synchronous", "decoupled, 1.2 M chips", "% against synchronous"
    )
    for plain, ours in parts.REFERENCE_ROWS:
        losses = format_loss(summary, plain), format_loss(summary, ours)
        yield format_row(str(ours.learners), *losses, format_gap(summary, ours, plain))


def _candidates(summary: Summary) -> Iterator[str]:
    yield from format_header("change", "loss", "% against no change")
    for label, case in parts.CANDIDATE_ROWS.items():
        unchanged = parts.UNTUNED if case.method == "decoupled" else parts.SYNCHRONOUS
        yield format_row(label, format_loss(summary, case), format_gap(summary, case, unchanged))


def _auto(summary: Summary) -> Iterator[str]:
    columns = parts.AUTO_COLUMNS.values()
    yield from format_header("", *parts.AUTO_COLUMNS)
    for label, row in parts.AUTO_ROWS.items():
        cases = [parts.auto_case(row, column) for column in columns]
        yield format_row(label, *(format_loss(summary, case) for case in cases))
    gaps = []
    for column in columns:
        found = (summary.gap(column, parts.auto_case(r, column)) for r in parts.AUTO_ROWS.values())
        means = [gap.mean for gap in found if gap is not None]
        gaps.append(f"{max(means):.1f}" if means else EMPTY_CELL)
    yield format_row("`auto`, % behind the best", *gaps)


def _patches(summary: Summary) -> Iterator[str]:
    yield from format_header("inner optimizer", "fp32", *(f"{codec}, %" for codec in parts.CODED))
    for label, case in parts.UNCODED_ROWS.items():
        gaps = (format_gap(summary, replace(case, codec=codec), case, 2) for codec in parts.CODED)
        yield format_row(label, format_loss(summary, case), *gaps)


def _adamw(summary: Summary) -> Iterator[str]:
    losses = [f"{format_loss(summary, case)} at {mu}" for mu, case in parts.LONG_ADAMW.items()]
    yield f"With AdamW, 3,000 steps and H = 24, the loss by outer momentum is {', '.join(losses)}."
