"""Prints the table of `replay show --follow`. A module of its own, since it loads NATS."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing

from decodiloco.connect.run_connection import connect_server
from decodiloco.process.signals import stop_on_signal
from replay.tables.events import (
    ColumnWidths,
    TableBuilder,
    TableFilter,
    format_heading,
    format_row,
)
from replay.tape.source import TapeSource
from replay.times import QUIET_SECONDS
from replay.verify.live_verifier import CLIENT, parse_first
from streams.envelope import Envelope
from streams.events import LearnerJoined, RunClosed
from streams.tape import BATCH_MAX, Tape

LOOKBACK_RECORDS_MAX = 5 * BATCH_MAX
"""Records read before the first printed one, to resolve the offers that later events name."""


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
        """Prints an event's row, after a new heading if a learner has been added as a column.

        Events before the position `first` print nothing.
        """
        event = envelope.event
        self.position = envelope.position
        if isinstance(event, RunClosed):
            self.closed = True
        if isinstance(event, LearnerJoined):
            self._names = tuple(sorted({*self._names, event.learner}))
        for row in self._rows.rows([envelope]):
            self._names = tuple(sorted({*self._names, *row.cells}))
            if self._heading_names != self._names:
                print(format_heading(self._names, clocks=False, widths=ColumnWidths()))
                self._heading_names = self._names
            print(format_row(row, self._names, ColumnWidths()), flush=True)


async def print_live(source: TapeSource, start: str) -> Mapping[str, object]:
    """Prints until the run is closed and quiet, or SIGTERM. Returns the `--json` result."""
    assert source.address is not None
    async with await connect_server(source.address, CLIENT) as connection:
        tape = connection.tape(source.run)
        first = await parse_first(tape, start)
        table = LiveTable(first)
        printing = asyncio.create_task(_print(tape, table))
        stop_on_signal(lambda: _cancel_once(printing))
        await asyncio.wait([printing])
        if not printing.cancelled():
            printing.result()
    ended = "closed" if table.closed else "stopped"
    return {
        "run": source.run,
        "ended": ended,
        "from": first,
        "position": max(table.position, first - 1),
    }


def _cancel_once(task: asyncio.Task[None]) -> None:
    if not task.cancelling():  # a second cancellation would interrupt its clean-up
        task.cancel()


async def _print(tape: Tape, table: LiveTable) -> None:
    after = max(0, table.first - 1 - LOOKBACK_RECORDS_MAX)
    async with aclosing(tape.follow(after)) as records:
        while (envelope := await _next(records, table.closed)) is not None:
            table.print_event(envelope)


async def _next(records: AsyncGenerator[Envelope], closed: bool) -> Envelope | None:
    """The next record; None once a closed run has been quiet for QUIET_SECONDS."""
    try:
        async with asyncio.timeout(QUIET_SECONDS if closed else None):
            return await anext(records)
    except TimeoutError:
        return None
