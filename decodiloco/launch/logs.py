"""Reads what the processes of a run folder append to their logs.

Our processes write JSON entries, which are told apart by their fields; a user's script and
libraries write anything.
"""

from __future__ import annotations

import asyncio
import codecs
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from decodiloco.config.times import SCRIPT_BAR_SECONDS
from decodiloco.launch.screen import Screen
from streams.json_text import to_json
from streams.sanitize import sanitize

LOG_POLL_SECONDS = 2.0  # for a log to grow, or to name missing text; then: another look
LINE_BYTES_MAX = 64 * 1024
READ_BYTES_MAX = 2**20  # at one look; the log has the rest
SHOWN_WARNING = "decodiloco warning: "  # begins each of ours among the lines of `ScriptOutput`

_PROMPT_ENDS = (") ", "> ", ": ", "? ", "] ")  # as of pdb, ipdb and `input`
_ENTRY_START = '{"timestamp"'
# Lightning leaves the category out if the path of the script has its name in it.
_OWN_WARNING = re.compile(r"(?:: RuntimeWarning|\.py:\d+): decodiloco: (.*)", re.DOTALL)
_UNSHOWN_FIELDS = {"timestamp", "level", "event", "part", "run", "role", "id", "learner"}
_UNSHOWN_FIELDS |= {"about", "waits_for"}  # these select entries
_INFO_FIELDS = {"reason", "at_most", "size", "done", "time_left"}

Entry = Mapping[str, Any]


class LogReader:
    """Reads what is appended to a log from now on. `rest` is its unfinished last line."""

    def __init__(self, path: Path) -> None:
        self.rest = b""
        self._path = path
        self._offset = path.stat().st_size if path.exists() else 0

    def new_lines(self, has_ended: bool = False) -> list[bytes]:
        """The lines that were finished since the last call; if it `has_ended`, also the rest."""
        end = b"\n" if has_ended else b""
        *lines, rest = (self.rest + self.read() + end).split(b"\n")
        self.rest = rest[-LINE_BYTES_MAX:]
        return lines

    def read(self) -> bytes:
        """Returns the bytes that were appended to the log since the last call.

        If they are too many, it returns only the last ones, behind a line that says so.
        """
        with suppress(OSError):
            size = self._path.stat().st_size
            if size == self._offset:
                return b""
            start = self._offset if self._offset < size else 0  # it was rotated
            with self._path.open("rb") as log:
                skipped = log.seek(max(start, size - READ_BYTES_MAX)) - start
                payload = log.read(READ_BYTES_MAX)
                self._offset = log.tell()
            note = f"\n[{skipped:,} bytes are only in {self._path}]\n" if skipped else ""
            return note.encode(errors="replace") + payload
        return b""


def entry_in(line: str) -> Entry | None:
    """Our JSON entry in a line, possibly behind or over a progress bar."""
    with suppress(ValueError, RecursionError):
        entry: Entry = json.JSONDecoder().raw_decode(line, line.index(_ENTRY_START))[0]
        if entry.keys() >= {"level", "event", "part"}:
            return entry
    return None


def entry_text(entry: Entry) -> str:
    """An entry as a line for the terminal. A warning keeps its fields, an info only a few."""
    shown = _INFO_FIELDS if entry["level"] == "info" else entry.keys() - _UNSHOWN_FIELDS
    fields = "".join(f", {key}: {value}" for key, value in entry.items() if key in shown)
    return sanitize(f"{entry['event']}{fields}")


def append_entry(path: Path, entry: Entry) -> None:
    """Appends an entry to the launcher's own log. A full disk costs only the line."""
    with suppress(OSError), path.open("a", encoding="utf-8") as log:
        log.write(to_json(entry) + "\n")


class ScriptOutput:
    """A script's log as lines for the terminal, and the progress bars below them.

    `shows_info` also shows the learner's own log, for a machine that does not read the tape.
    """

    def __init__(self, path: Path, shows_info: bool) -> None:
        self._log = LogReader(path)
        self._shows_info = shows_info
        self._decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")
        self._screen = Screen()
        self._previous = ""  # the line before the one that is being made readable
        self._unread = ""  # output that `take_echo` has read, but not returned
        self._shown_bars: list[str] = []
        self._next_bar_seconds = float("-inf")

    @property
    def bars(self) -> list[str]:
        """The rows that the script has not finished."""
        return [sanitize(row.rstrip()) for row in self._screen.rows if row.strip()]

    def new_lines(self, now_seconds: float | None, has_ended: bool = False) -> Iterator[str]:
        """The lines that the script has finished since the last call.

        A caller that cannot redraw progress bars passes `now_seconds`, and then also gets the bars
        as ordinary lines every few seconds.
        """
        lines = self._screen.feed(self._read())
        if has_ended:
            lines += self._screen.finish()
        has_new_bars = self._screen.is_redrawn and self.bars != self._shown_bars
        if has_new_bars and now_seconds is not None and now_seconds >= self._next_bar_seconds:
            self._next_bar_seconds = now_seconds + SCRIPT_BAR_SECONDS
            self._shown_bars = self.bars
            lines += self._shown_bars
        return filter(None, (self._readable(line.rstrip()) for line in lines))

    def take_prompt(self) -> str:
        """The unfinished line if it asks for input, else "". It is not shown again."""
        if self._screen.is_redrawn or not self._screen.rows[0].endswith(_PROMPT_ENDS):
            return ""
        return sanitize(self._screen.finish()[0])

    def take_echo(self) -> str:
        """What a line editor has written behind its prompt, as it is, up to the line's end."""
        line, end, self._unread = self._read().partition("\n")
        return line + end

    def _read(self) -> str:
        text = self._unread + self._decoder.decode(self._log.read())
        self._unread = ""
        return text

    def _readable(self, line: str) -> str:
        """Turns a line of the log into what the user sees; empty if it is hidden.

        The script's own lines pass. Our JSON entries become text, unless they are details.
        """
        previous = self._previous
        self._previous = line
        if _own_warning(previous) and line.startswith("  "):  # Python adds a line of source
            return ""
        entry = entry_in(line)
        if entry is None:
            warning = _own_warning(line)
            return sanitize(SHOWN_WARNING + warning if warning else line)
        # Entries about the state of the run count as info, since a host shows that state itself.
        is_about_run = "problem" in entry or entry.get("waits_for") in ("syncer", "tape")
        is_info = entry["level"] == "info" or is_about_run
        if is_info and not self._shows_info:
            return ""
        if entry.get("about") == "protocol":
            return ""
        if entry.get("problem") == "too_few_joined":  # the learner says so if it waits for others
            return ""
        return sanitize(f"decodiloco {entry['level']}: ") + entry_text(entry)


def _own_warning(line: str) -> str:
    """The text of our Python warning in this line; empty if there is none."""
    found = _OWN_WARNING.search(line)
    return found[1] if found else ""


def warnings_in(lines: Sequence[bytes]) -> Iterator[str]:
    """Our warnings in these lines of a log: Python warnings, and entries of that level."""
    for raw_line in lines:
        line = raw_line.decode(errors="replace")
        if text := _own_warning(line):
            yield sanitize(f"WARNING: {text}")
            continue
        entry = entry_in(line)
        if entry and entry["level"] == "warning":
            yield sanitize(f"WARNING: {entry['event']}{_listed_names(entry)}")


def _listed_names(entry: Entry) -> str:
    """A warning about many `files` or tensors names the `first` few. Empty for any other."""
    first = entry.get("first", ())
    names = ", ".join(first)
    more = " and more" if entry.get("files", 0) > len(first) else ""
    return f": {names}{more}" if names else ""


async def show_text_problems(logs: Sequence[Path], note: Callable[[str], None]) -> None:
    """Follows these logs until cancelled, and shows their entries about the training text.

    Only a process's log says why it gets no text. An entry that repeats the last one is left out.
    """
    readers = [*map(LogReader, logs)]
    last = ""
    while True:
        await asyncio.sleep(LOG_POLL_SECONDS)
        for line in (line for reader in readers for line in reader.new_lines()):
            entry = entry_in(line.decode(errors="replace"))
            if entry is None or entry.get("about") != "text":
                continue
            if entry["event"] != last:
                last = entry["event"]
                reason = entry.get("reason")
                note(sanitize(f"WARNING: {last} ({reason})" if reason else last))
