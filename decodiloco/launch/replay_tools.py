"""What a launcher needs from the package `replay`: its recorder of tape files, and its dashboard.

That package builds on this one, so the command line passes these in.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from streams.tape import Tape


class ReplayTools(Protocol):
    """Both methods append to the file at `path` if it exists, seal it, and tell `note` of news."""

    dashboard_module: str
    """Run by `python -m`, it has the command `watch`."""

    async def record(self, tape: Tape, path: Path, note: Callable[[str], None]) -> None:
        """Copies the tape as it is now."""

    async def follow(
        self, tape: Tape, path: Path, stop: asyncio.Event, note: Callable[[str], None]
    ) -> int:
        """Copies the tape as it grows, until `stop` is set. Returns the events in the file."""
