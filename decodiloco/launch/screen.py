"""Reads a script's output as a terminal would, to tell finished lines from bars that still change.

Pure. It follows what progress bars use: carriage returns, backspaces, moves of the cursor, and
erasing. Colours and all other codes are dropped.
"""

from __future__ import annotations

import re

COLUMNS_MAX = 64 * 1024
TAB_COLUMNS = 8

_CONTROL = re.compile(r"([\r\n\b\t]|\x1b\[[0-?]*[ -/]*[@-~]|\x1b\][^\a\x1b\n]*(?:\a|\x1b\\))")
_BEGUN_CODE = re.compile(r"\x1b(\[[0-?]{0,32})?\Z")
_UNFINISHED_TQDM = re.compile(r"\b\d\d?%\|.*\]\s*$")


class Screen:
    """The rows that the script may still write to."""

    def __init__(self) -> None:
        self.rows = [""]
        self.is_redrawn = False  # the script has moved back within these rows, so they are bars
        self._row = 0
        self._column = 0
        self._begun_code = ""  # the next text completes it
        # rich erases its rows from the last one up, and leaves the cursor below the new ones.
        self._erased_rows = 0
        self._is_erasing = False

    def feed(self, text: str) -> list[str]:
        """Takes more output, and returns the lines that it finishes."""
        text = self._begun_code + text
        begun = _BEGUN_CODE.search(text[-40:])
        self._begun_code = begun[0] if begun else ""
        for number, part in enumerate(_CONTROL.split(text.removesuffix(self._begun_code))):
            if number % 2:  # `split` puts the codes between the texts
                self._control(part)
            elif part:
                self._write(part)
        return self._take(max(0, self._row - self._open_rows_above()))

    def finish(self) -> list[str]:
        """Returns all rows, and begins anew."""
        rows = self.rows
        self.rows = [""]
        self.is_redrawn = False
        self._row = 0
        self._column = 0
        self._erased_rows = 0
        return rows

    def _open_rows_above(self) -> int:
        """How many rows above the cursor the script will draw again."""
        if not self.rows[self._row]:
            self._erased_rows = 0
        elif self._erased_rows or not self.is_redrawn:
            return self._erased_rows
        above = self.rows[self._row - 1][-500:] if self._row else ""
        return 1 if _UNFINISHED_TQDM.search(above) else 0  # tqdm draws a second bar, and goes back

    def _take(self, count: int) -> list[str]:
        lines = self.rows[:count]
        del self.rows[:count]
        self._row -= count
        self.is_redrawn &= any(self.rows)
        return lines

    def _write(self, text: str) -> None:
        row = self.rows[self._row].ljust(self._column)
        end = self._column + len(text)
        self.rows[self._row] = (row[: self._column] + text + row[end:])[-COLUMNS_MAX:]
        self._column = min(end, COLUMNS_MAX)
        self._is_erasing = False

    def _control(self, code: str) -> None:
        """Carries out a control character or an escape code."""
        if code == "\n":
            self._move_down(1)
            self._column = 0
            is_within_bars = self._row < len(self.rows) - 1 or self._erased_rows > 0
            self.is_redrawn &= is_within_bars
        elif code == "\t":
            self._column += TAB_COLUMNS - self._column % TAB_COLUMNS
        elif code in "\r\b":
            self._column = 0 if code == "\r" else max(0, self._column - 1)
            self.is_redrawn = True
        elif code[1] == "[":
            digits = code[2:-1]
            self._command(code[-1], int(digits[:4]) if digits.isdigit() else 0)

    def _command(self, letter: str, number: int) -> None:
        """Carries out the code `ESC [ number letter`."""
        count = max(1, number)
        if letter in "AF":  # up; F also goes to the row's start
            self._move_up(count)
        elif letter in "BE":  # down; E also goes to the row's start
            self._move_down(min(count, len(self.rows)))
        elif letter in "CD":  # right, left
            self._column = max(0, self._column + (count if letter == "C" else -count))
        elif letter == "K":
            self._erase_in_row(number)
        elif letter == "J" and not number:  # erase all after the cursor
            self.rows[self._row :] = [self.rows[self._row][: self._column]]
        if letter in "EFG":  # G goes to a column
            self._column = count - 1 if letter == "G" else 0
        self.is_redrawn |= letter in "ADFG"

    def _erase_in_row(self, mode: int) -> None:
        """Erases the row up to the cursor in mode 1, all of it in mode 2, or else its rest."""
        row = self.rows[self._row]
        if mode == 1:
            self.rows[self._row] = " " * self._column + row[self._column :]
        elif mode == 2:
            self.rows[self._row] = ""
        else:
            self.rows[self._row] = row[: self._column]

    def _move_up(self, count: int) -> None:
        if not self.rows[self._row]:
            self._erased_rows = count + (self._erased_rows if self._is_erasing else 0)
            self._is_erasing = True
        self._row = max(0, self._row - count)

    def _move_down(self, count: int) -> None:
        self._row += count
        self.rows += [""] * (self._row + 1 - len(self.rows))
