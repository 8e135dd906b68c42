"""The command of a user's script, as its run's folder records it."""

from __future__ import annotations

from pathlib import Path

COMMAND_FILE = "command.txt"  # it is shown and compared, never run


def command_suffix(folder: Path) -> str:
    """What `up` needs at its end to continue the folder's run: ` -- COMMAND`, or nothing."""
    path = folder / COMMAND_FILE
    return f" -- {path.read_text('utf-8', 'replace').strip()}" if path.is_file() else ""
