"""Prints the table of `replay show`: coloured and fitted to a terminal, or plain in a pipe."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncGenerator, Iterator, Mapping
from contextlib import aclosing, suppress

from decodiloco.connect.run_connection import whole_tape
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
from replay.times import QUIET_SECONDS
from replay.verify.startup import CLIENT, parse_first, stop_on_signal
from streams.envelope import Envelope
from streams.errors import Corrupt
from streams.events import FragmentMerged, LearnerJoined, RoundOpened, RunClosed
from streams.nats.connection import connect
from streams.tape import BATCH_MAX, Tape

LOOKBACK_RECORDS_MAX = 5 * BATCH_MAX
"""Records read before the first printed one, to resolve the offers that later events name."""


def print_tape(source: TapeSource, selection: TableFilter) -> None:
    """Prints the selected rows as they are read.

    Raises NotReached for an unknown learner or fragment. A corrupt tape is printed up to the damage
    before its error is raised.
    """
    names, fragments = _learners_and_fragments(source)
    if selection.fragment is not None and selection.fragment >= fragments:
        raise NotReached(
            f"run {source.run}: no fragment {selection.fragment} is on the tape; known: "
            + (f"0 to {fragments - 1}" if fragments else "none")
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
    found: dict[str, None] = {}
    fragments = 0
    with suppress(Corrupt):  # the second pass raises it, after printing the earlier rows
        for envelope in source.envelopes():
            if isinstance(envelope.event, LearnerJoined):
                found[envelope.event.learner] = None
                fragments = len(envelope.event.versions)
    return tuple(sorted(found)), fragments


def _print_coloured(rows: Iterator[TableRow], names: tuple[str, ...], clocks: bool) -> None:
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


# Prints the table of `replay show` for a live run, as events arrive.


class LiveTable:
    """Prints rows, and repeats the heading whenever a new learner appears."""

    def __init__(self, first: int) -> None:
        self.first = first
        self.position = 0
        self.closed = False
        self._rows = TableBuilder(TableFilter(first=first))
        self._names: tuple[str, ...] = ()
        self._heading_names: tuple[str, ...] | None = None

    def print_event(self, envelope: Envelope) -> None:
        """Prints one event, unless it precedes `first`."""
        event = envelope.event
        self.position = envelope.position
        self.closed = self.closed or isinstance(event, RunClosed)
        if isinstance(event, LearnerJoined):
            self._names = tuple(sorted({*self._names, event.learner}))
        for row in self._rows.rows([envelope]):
            self._names = tuple(sorted({*self._names, *row.cells}))
            if self._heading_names != self._names:
                print(format_heading(self._names, False, ColumnWidths()))
                self._heading_names = self._names
            print(format_row(row, self._names, ColumnWidths()), flush=True)


async def print_live(source: TapeSource, start: str) -> Mapping[str, object]:
    """Prints until the run is closed and quiet, or SIGTERM. Returns the `--json` result."""
    assert source.url is not None
    connection = await connect(source.url, CLIENT)
    try:
        tape = whole_tape(connection, source.run)
        first = await parse_first(tape, start)
        table = LiveTable(first)
        stop = asyncio.Event()
        stop_on_signal(stop)
        printing = asyncio.create_task(_print(tape, table))
        stopped = asyncio.create_task(stop.wait())
        await asyncio.wait({printing, stopped}, return_when=asyncio.FIRST_COMPLETED)
        for task in (printing, stopped):
            if not task.done():
                task.cancel()
                with suppress(asyncio.CancelledError):
                    await task
            elif task is printing:
                printing.result()
    finally:
        await connection.close()
    ended = "closed" if table.closed else "stopped"
    return {
        "run": source.run,
        "ended": ended,
        "from": first,
        "position": max(table.position, first - 1),
    }


async def _print(tape: Tape, table: LiveTable) -> None:
    after = max(0, table.first - 1 - LOOKBACK_RECORDS_MAX)
    async with aclosing(tape.follow(after)) as records:
        while (envelope := await _next(records, table.closed)) is not None:
            table.print_event(envelope)


async def _next(records: AsyncGenerator[Envelope, None], closed: bool) -> Envelope | None:
    """The next record; None once a closed run has been quiet for QUIET_SECONDS."""
    try:
        async with asyncio.timeout(QUIET_SECONDS if closed else None):
            return await anext(records)
    except TimeoutError:
        return None
