"""Reads a script's output as a terminal would, to tell finished lines from bars that still change.

Pure. It follows what progress bars use: carriage returns, backspaces, moves of the cursor, and
erasing. Colours and all other codes are dropped.
"""

from __future__ import annotations

import re

COLUMNS_MAX = 64 * 1024
TAB_COLUMNS = 8
CODE_CHARACTERS_MAX = 40  # at the end of a text, in which a cut-off escape code is looked for
BAR_CHARACTERS_MAX = 500  # at the end of a row, in which a bar of tqdm is looked for
CODE_DIGITS_MAX = 4  # of the number in an escape code

_CONTROL = re.compile(r"([\r\n\b\t]|\x1b\[[0-?]*[ -/]*[@-~]|\x1b\][^\a\x1b\n]*(?:\a|\x1b\\))")
_BEGUN_CODE = re.compile(r"\x1b(\[[0-?]{0,32})?\Z")
_UNFINISHED_TQDM = re.compile(r"\b\d\d?%\|.*\]\s*$")


class Screen:
    """The rows that the script may still write to."""

    def __init__(self) -> None:
        self.rows = [""]  # the terminal's rows that the script may still overwrite
        self.is_redrawn = False  # the cursor has moved back in `rows`, as for a progress bar
        self._row = 0
        self._column = 0
        self._begun_code = ""  # an escape code that was cut off; the next text completes it
        # The library rich redraws by erasing its rows from the last one up. Their number tells
        # how many rows above the cursor it will draw again.
        self._erased_rows = 0
        self._is_erasing = False

    def feed(self, text: str) -> list[str]:
        """Takes more of a script's terminal output, and returns the lines that are now final.

        Rows that the script will draw again, as those of progress bars, stay in `rows`.
        """
        text = self._begun_code + text
        begun = _BEGUN_CODE.search(text[-CODE_CHARACTERS_MAX:])
        self._begun_code = begun[0] if begun else ""
        for number, part in enumerate(_CONTROL.split(text.removesuffix(self._begun_code))):
            if number % 2:  # `split` puts the codes between the texts
                self._control(part)
            elif part:
                self._write(part)
        finished_rows = max(0, self._row - self._open_rows_above())
        return self._take_finished(finished_rows)

    def finish(self) -> list[str]:
        """Returns all remaining rows as final lines, and resets the screen to be empty."""
        rows = self.rows
        self.rows = [""]
        self.is_redrawn = False
        self._row = 0
        self._column = 0
        self._erased_rows = 0
        return rows

    def _open_rows_above(self) -> int:
        """How many rows above the cursor belong to progress bars that will be drawn again.

        The library rich draws as many rows again as it has erased. tqdm leaves an unfinished bar in
        the row above while it draws a nested one, and then goes back to it.
        """
        if not self.rows[self._row]:
            self._erased_rows = 0
        elif self._erased_rows or not self.is_redrawn:
            return self._erased_rows
        above = self.rows[self._row - 1][-BAR_CHARACTERS_MAX:] if self._row else ""
        return 1 if _UNFINISHED_TQDM.search(above) else 0

    def _take_finished(self, count: int) -> list[str]:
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
            # A newline below the last redrawn row ends the progress bars.
            is_within_bars = self._row < len(self.rows) - 1 or self._erased_rows > 0
            self.is_redrawn &= is_within_bars
        elif code == "\t":
            self._column += TAB_COLUMNS - self._column % TAB_COLUMNS
        elif code in "\r\b":
            self._column = 0 if code == "\r" else max(0, self._column - 1)
            self.is_redrawn = True
        elif code[1] == "[":  # ESC [ digits letter; other escape codes are dropped
            digits = code[2:-1]
            self._command(code[-1], int(digits[:CODE_DIGITS_MAX]) if digits.isdigit() else 0)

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
        self.is_redrawn |= letter in "ADFG"  # these can move the cursor back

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
