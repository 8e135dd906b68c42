"""Shows a script's output from its log. The log is a file, so the script survives its launcher."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from decodiloco.config.times import SCRIPT_BAR_SECONDS
from streams.sanitize import sanitize

LINE_BYTES_MAX = 64 * 1024
READ_BYTES_MAX = 2**20  # at one look; the log has the rest
_CURSOR_CODES = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
# tqdm ends a line to draw a second bar below the first, and moves the cursor back up.
_UNFINISHED_BAR = re.compile(rb"(\x1b\[A|\r[^\r]* \d\d?%\|[^\r]*\]\s*)$")
_OWN_ENTRY = '{"timestamp"'
_UNSHOWN_FIELDS = ("timestamp", "level", "event", "part", "run", "learner")


class ScriptOutput:
    """Reads what is appended from now on. A progress bar becomes a line every few seconds."""

    def __init__(self, path: Path, shows_info: bool) -> None:
        self._path, self._shows_info = path, shows_info
        self._offset = path.stat().st_size if path.exists() else 0
        self._rest = self._shown_bar = b""
        self._bar_seconds = 0.0

    def new_lines(self, now_seconds: float, has_ended: bool = False) -> Iterator[str]:
        *lines, rest = (self._rest + self._read() + b"\n" * has_ended).split(b"\n")
        self._rest = rest[-LINE_BYTES_MAX:]
        lines = [each for each in lines if not _UNFINISHED_BAR.search(each[-500:])]
        is_due = now_seconds - self._bar_seconds >= SCRIPT_BAR_SECONDS
        if is_due and b"\r" in rest and self._rest != self._shown_bar:
            self._bar_seconds, self._shown_bar = now_seconds, self._rest
            lines.append(self._rest)
        for line in lines:
            text = _CURSOR_CODES.sub("", line.decode(errors="replace")).rstrip()
            if text := self._readable(text.rpartition("\r")[2]):
                yield sanitize(text.expandtabs())

    def _read(self) -> bytes:
        with suppress(FileNotFoundError), self._path.open("rb") as log:
            size = log.seek(0, 2)
            start = self._offset if self._offset <= size else 0  # it was rotated
            skipped = log.seek(max(start, size - READ_BYTES_MAX)) - start
            note = f"\n[{skipped:,} bytes are only in {self._path}]\n" if skipped else ""
            payload, self._offset = log.read(READ_BYTES_MAX), log.tell()
            return note.encode(errors="replace") + payload
        return b""

    def _readable(self, line: str) -> str:
        """The learner inside the script logs JSON, possibly at the end of a progress bar."""
        with suppress(ValueError, KeyError, RecursionError):
            entry = json.loads(line[line.index(_OWN_ENTRY) :])
            # A host shows the state of its run itself, and knows that it has started a syncer.
            is_about_run = "problem" in entry or entry["event"] == "waits for the syncer"
            if (
                entry["part"]
                and (entry["level"] == "info" or is_about_run)
                and not self._shows_info
            ):
                return ""
            if entry.get("problem") == "too_few_joined":  # the learner says so if it holds back
                return ""
            fields = "".join(f", {k}: {v}" for k, v in entry.items() if k not in _UNSHOWN_FIELDS)
            return f"decodiloco {entry['level']}: {entry['event']}{fields}"
        return line
