"""Progress on stderr: a bar on a terminal, else a line now and then."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

PROGRESS_LINE_SECONDS = 60.0  # for a command without a terminal; then: it prints its progress

ReportProgress = Callable[[int, int], None]
Notify = Callable[[str], None]


def ignore_progress(done: int, total: int) -> None:
    """Discards a progress report."""


def ignore_note(text: str) -> None:
    """Discards a note."""


def progress_lines(what: str, clock: Callable[[], float]) -> ReportProgress:
    """For a log file or a pipe. Work that ends soon prints nothing."""
    began_seconds = printed_seconds = clock()

    def report_progress(done: int, total: int) -> None:
        nonlocal printed_seconds
        if clock() - printed_seconds >= PROGRESS_LINE_SECONDS:
            printed_seconds = clock()
            count = f"{done:,} of {total:,}" if total else f"{done:,}"
            print(f"{what}: {count} after {printed_seconds - began_seconds:.0f} s", file=sys.stderr)

    return report_progress


@contextmanager
def progress(what: str) -> Iterator[ReportProgress]:
    """Yields a callback that takes (done, total); a total of 0 means unknown."""
    if not sys.stderr.isatty():
        yield progress_lines(what, time.monotonic)
        return
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

    columns = (TextColumn(what), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True) as bar:
        task = bar.add_task(what, total=None)

        def report_progress(done: int, total: int) -> None:
            bar.update(task, completed=done, total=total or None)

        yield report_progress
