"""Keeps the scripts' progress bars in the last rows of a terminal, below all finished lines."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, TextIO

from rich.cells import set_cell_size

ERASE_BELOW = "\r\x1b[J"
CURSOR_UP = "\x1b[A"


class BarArea:
    """A stream that passes text on to `stream`, and draws the bars again after each line.

    The cursor rests at the start of the first bar, so a resize or a foreign line misplaces nothing.
    """

    def __init__(self, stream: TextIO) -> None:
        self.can_draw = stream.isatty() and os.environ.get("TERM") != "dumb"
        self._stream = stream
        self._bars: dict[str, Sequence[str]] = {}  # by learner
        self._is_drawn = False
        self._is_within_line = False  # as behind a prompt

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def write(self, text: str) -> int:
        """Erases the bars, writes the text, and draws the bars again if the line is complete."""
        erase = ERASE_BELOW if self._is_drawn else ""
        if text:
            self._is_within_line = not text.endswith("\n")
        drawing = "" if self._is_within_line else self._drawing()
        self._is_drawn = bool(drawing)
        self._stream.write(erase + text + drawing)
        return len(text)

    def show(self, learner: str, rows: Sequence[str]) -> None:
        """Replaces the bars of a learner."""
        if self.can_draw and rows != self._bars.get(learner, []):
            self._bars[learner] = rows
            self.echo("")

    def echo(self, text: str) -> None:
        """Writes the text and flushes it. A closed terminal never ends the run."""
        with suppress(OSError):
            self.write(text)
            self._stream.flush()

    def _drawing(self) -> str:
        """The text that draws all bars, cut to the terminal's size, and moves the cursor back."""
        rows = [row for _, bars in sorted(self._bars.items()) for row in bars]
        if not rows:
            return ""
        columns, lines = os.get_terminal_size(self._stream.fileno())
        rows = rows[: max(1, (lines or 24) - 1)]
        fitted = [set_cell_size(row, columns or 80).rstrip() for row in rows]
        return "\n".join(fitted) + "\r" + CURSOR_UP * (len(rows) - 1)
