"""Prints the table of `replay show`: coloured and fitted to a terminal, or plain in a pipe."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import suppress

from replay.errors import NotReached
from replay.tables.events import (
    ColumnWidths,
    TableBuilder,
    TableFilter,
    TableRow,
    fit_to_terminal,
    format_heading,
    format_row,
)
from replay.tape.source import TapeSource
from streams.errors import Corrupt
from streams.events import FragmentMerged, LearnerJoined, RoundOpened


def print_tape(source: TapeSource, selection: TableFilter) -> None:
    """Prints the selected rows as they are read.

    Raises NotReached for an unknown learner or fragment. A corrupt tape is printed up to the damage
    before its error is raised.
    """
    names, fragments = _learners_and_fragments(source)
    if selection.fragment is not None and selection.fragment >= fragments:
        known = f"0 to {fragments - 1}" if fragments else "none"
        raise NotReached(
            f"run {source.run}: no fragment {selection.fragment} is on the tape; known: {known}"
        )
    if selection.learner is not None:
        if selection.learner not in names:
            known = ", ".join(names) or "none"
            raise NotReached(
                f"run {source.run}: no learner {selection.learner!r} is on the tape; known: {known}"
            )
        names = (selection.learner,)
    rows = TableBuilder(selection).rows(source.envelopes())
    if sys.stdout.isatty():
        _print_coloured(rows, names, selection.clocks)
        return
    widths = ColumnWidths()
    print(format_heading(names, selection.clocks, widths))
    for row in rows:
        print(format_row(row, names, widths))


def _learners_and_fragments(source: TapeSource) -> tuple[tuple[str, ...], int]:
    """The sorted learner ids and the number of fragments in the readable part of the tape."""
    names = set()
    fragments = 0
    with suppress(Corrupt):  # the second pass raises it, after printing the earlier rows
        for envelope in source.envelopes():
            if isinstance(envelope.event, LearnerJoined):
                names.add(envelope.event.learner)
                fragments = len(envelope.event.versions)
    return tuple(sorted(names)), fragments


def _print_coloured(rows: Iterator[TableRow], names: tuple[str, ...], clocks: bool) -> None:
    """Prints the table in colour, with columns that fit the terminal's width."""
    from rich.console import Console
    from rich.text import Text

    console = Console(highlight=False)
    widths = fit_to_terminal(console.width, len(names))
    head = Text(format_heading(names, clocks, widths), style="bold")
    console.print(head, no_wrap=True, overflow="ellipsis")
    for row in rows:
        text = Text(format_row(row, names, widths), style=_style(row))
        console.print(text, no_wrap=True, overflow="ellipsis", crop=True)


def _style(row: TableRow) -> str:
    if row.level == "alarm":
        return "bold red"
    if row.level == "notice" and row.run:
        return "bold cyan"
    return {FragmentMerged.kind: "green", RoundOpened.kind: "dim"}.get(row.kind, "")
