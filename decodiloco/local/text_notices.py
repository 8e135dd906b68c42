"""Shows why the processes of a local cluster get no text, which only their logs say."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from decodiloco.config.times import TOKENS_POLL_SECONDS
from streams.sanitize import sanitize

_MARK = b'"the training text can'


async def keep_noting(logs: Sequence[Path], note: Callable[[str], None]) -> None:
    """Until cancelled. A line that repeats the last one is left out."""
    offsets, last = {log: log.stat().st_size if log.exists() else 0 for log in logs}, ""
    while True:
        await asyncio.sleep(TOKENS_POLL_SECONDS)
        for log in logs:
            offsets[log], lines = await asyncio.to_thread(_lines_after, log, offsets[log])
            for line in (each for each in lines if _MARK in each):
                with suppress(ValueError, TypeError, KeyError):  # libraries print other lines
                    if (entry := json.loads(line))["event"] != last:
                        last, reason = entry["event"], entry.get("reason")
                        note(sanitize(f"WARNING: {last} ({reason})" if reason else last))


def _lines_after(log: Path, offset: int) -> tuple[int, list[bytes]]:
    try:
        with log.open("rb") as file:
            start = file.seek(offset if offset <= log.stat().st_size else 0)  # it may be rotated
            whole = file.read().rpartition(b"\n")[0]
    except OSError:
        return offset, []
    return start + len(whole), whole.splitlines()
