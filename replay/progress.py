"""A progress bar, shown only on a terminal."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

ReportProgress = Callable[[int, int], None]
Notify = Callable[[str], None]


def ignore_progress(done: int, total: int) -> None:
    """Discards a progress report."""


def ignore_note(text: str) -> None:
    """Discards a note."""


@contextmanager
def progress(what: str) -> Iterator[ReportProgress]:
    """Yields a callback that takes (done, total); a total of 0 means unknown."""
    if not sys.stderr.isatty():
        yield ignore_progress
        return
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

    columns = (TextColumn(what), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True) as bar:
        task = bar.add_task(what, total=None)

        def report_progress(done: int, total: int) -> None:
            bar.update(task, completed=done, total=total or None)

        yield report_progress
