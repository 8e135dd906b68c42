"""Rows and cells of Markdown tables. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from benchmarks.study.plan import AnyCase
from benchmarks.study.summary import Summary

EMPTY_CELL = "–"


def format_header(*names: str) -> Iterator[str]:
    yield format_row(*names)
    yield "|" + "---|" * len(names)


def format_row(*cells: str) -> str:
    return "| " + " | ".join(cells) + " |"


def format_loss(summary: Summary, case: AnyCase) -> str:
    if not summary.has(case):
        return EMPTY_CELL
    spread = summary.spread(case)
    return f"{spread.mean:.4f}{_plus_minus(spread.deviation)}"


def _plus_minus(error: float | None, digits: int = 4) -> str:
    return "" if error is None else f" ± {error:.{digits}f}"


def format_difference(summary: Summary, case: AnyCase, other: AnyCase) -> str:
    difference = summary.difference(case, other)
    if difference is None or case == other:
        return EMPTY_CELL
    return f"{difference.mean:+.4f}{_plus_minus(difference.error)}"


def format_gap(summary: Summary, case: AnyCase, other: AnyCase, digits: int = 1) -> str:
    gap = summary.gap(case, other)
    if gap is None or case == other:
        return EMPTY_CELL
    return f"{gap.mean:+.{digits}f}{_plus_minus(gap.error, digits)}"
