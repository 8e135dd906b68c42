"""Gives a learner a terminal of its own in place of the launcher's, which several cannot share."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import termios
import time
from contextlib import suppress
from pathlib import Path

from decodiloco.process import terminal_relay

STDIN = 0
OUTPUT_MODES = 1  # an index into the result of `termios.tcgetattr`
LOCAL_MODES = 3  # another
RELAY_SECONDS_MAX = 2.0  # for a terminal's last output to reach the log; then: only the log gets it
RELAY_POLL_SECONDS = 0.005  # for a terminal's last output to reach the log; then: another look
COLUMNS_MIN = 20


class LearnerTerminal:
    """A pseudo-terminal whose output goes to `log`. Raises OSError.

    It has the size of the terminal `size_from`, less a `margin` for the learner's id.
    """

    def __init__(self, log: Path, size_from: int, margin: int) -> None:
        """Opens a pseudo-terminal, and starts a process that copies its output to `log`.

        `size_from` is the file descriptor of the launcher's terminal, and `margin` is in columns.
        """
        self._size_from = size_from
        self._margin = margin
        self._size = (0, 0)
        log.parent.mkdir(parents=True, exist_ok=True)
        self._own_end, self.script_end = os.openpty()
        self._is_open = True
        modes = termios.tcgetattr(self.script_end)
        modes[OUTPUT_MODES] &= ~termios.OPOST  # the log gets "\n", and not "\r\n"
        termios.tcsetattr(self.script_end, termios.TCSANOW, modes)
        self.resize()
        # The relay loads no packages, and its own session keeps Ctrl-C from it.
        command = sys.executable, "-I", "-S", terminal_relay.__file__
        with log.open("ab") as file:
            self._relay = subprocess.Popen(
                command, stdin=self._own_end, stdout=file, stderr=file, start_new_session=True
            )

    def resize(self) -> bool:
        """Gives this terminal the size of the launcher's, less the margin for the learner's id.

        Returns whether the size has changed.
        """
        with suppress(OSError, termios.error):  # the user has closed it
            rows, columns = termios.tcgetwinsize(self._size_from)
            size = rows, max(columns - self._margin, min(columns, COLUMNS_MIN))
            if self._is_open and size != self._size:
                self._size = size
                termios.tcsetwinsize(self._own_end, size)
                return True
        return False

    async def close(self) -> None:
        """Closes the terminal, and waits until the log has all its output.

        The wait is limited, since a background job of the script may keep writing.
        """
        if self._is_open:
            self._is_open = False
            os.close(self.script_end)
            os.close(self._own_end)
        end_seconds = time.monotonic() + RELAY_SECONDS_MAX
        while self._relay.poll() is None and time.monotonic() < end_seconds:  # noqa: ASYNC110
            await asyncio.sleep(RELAY_POLL_SECONDS)


def is_editing_input() -> bool:
    """Whether a script has turned off the echo of the launcher's terminal, as readline does."""
    with suppress(termios.error):
        return not termios.tcgetattr(STDIN)[LOCAL_MODES] & termios.ECHO
    return False
