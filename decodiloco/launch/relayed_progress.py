"""Shows the progress of a child process, whose output goes to a log, on the launcher's terminal."""

from __future__ import annotations

import math
import re
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from decodiloco.process.progress import ReportProgress, ignore_progress, progress

RELAY_SECONDS = 0.25  # for the next line of a child's progress; then: the launcher's bar moves

_LINE = re.compile(r"progress: ([a-z ]+) ([0-9]+) of ([0-9]+)")


@contextmanager
def printed_progress(what: str) -> Iterator[ReportProgress]:
    """Prints progress as lines for a `ProgressRelay`. A child uses it in place of `progress`."""
    printed_seconds = -math.inf

    def report_progress(done: int, total: int) -> None:
        nonlocal printed_seconds
        if time.monotonic() - printed_seconds >= RELAY_SECONDS:
            printed_seconds = time.monotonic()
            print(f"progress: {what} {done} of {total}", file=sys.stderr, flush=True)

    yield report_progress


class ProgressRelay:
    """Shows a child's progress lines as a bar: one at a time, until `close`."""

    def __init__(self) -> None:
        self._bar = ExitStack()
        self._what = ""
        self._report_progress: ReportProgress = ignore_progress

    def take(self, line: str) -> bool:
        """Takes a line of the log; returns whether it was progress."""
        found = _LINE.fullmatch(line)
        if found is None:
            return False
        what, done, total = found.groups()
        if what != self._what:
            self._bar.close()
            self._what = what
            self._report_progress = self._bar.enter_context(progress(what))
        self._report_progress(int(done), int(total))
        return True

    def close(self) -> None:
        self._bar.close()
