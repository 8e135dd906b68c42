"""Keeps the logs of a run folder small.

The processes write to their logs without their launcher, so that they survive it. A log is
therefore copied and emptied, and never renamed.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path

from decodiloco.launch.logs import LOG_POLL_SECONDS

LOG_BYTES_MAX = 8 * 2**20
OLDER_LOGS = 2


async def keep_rotating(folder: Path, note: Callable[[str], None]) -> None:
    """Rotates the folder's logs until cancelled. Only the first failure is noted."""
    has_warned = False
    while True:
        try:
            await asyncio.to_thread(rotate_logs, folder)
        except OSError as error:
            if not has_warned:
                note(f"cannot rotate the logs in {folder}: {error}")
            has_warned = True
        await asyncio.sleep(LOG_POLL_SECONDS)


def rotate_logs(folder: Path, bytes_max: int = LOG_BYTES_MAX) -> None:
    """Move the content of each NAME.log above `bytes_max` to NAME.log.1. Raises OSError.

    As with logrotate's `copytruncate`, a line that is written between copy and truncation is lost.
    """
    for path in (*folder.glob("logs/*.log"), *folder.glob("nats/*.log")):
        if path.stat().st_size > bytes_max:
            _rotate(path)


def _rotate(path: Path) -> None:
    """Copies a log to NAME.log.1 and empties it. Each older copy moves up by one number."""
    older = [Path(f"{path}.{number}") for number in range(1, OLDER_LOGS + 1)]
    draft = Path(f"{path}.new")  # on a full disk, the older logs stay
    try:
        with path.open("r+b") as log, draft.open("wb") as copy:
            shutil.copyfileobj(log, copy)
            copy.flush()
            log.truncate(0)
        for source, target in reversed(list(pairwise([draft, *older]))):
            if source.exists():
                source.replace(target)
    finally:
        draft.unlink(missing_ok=True)
