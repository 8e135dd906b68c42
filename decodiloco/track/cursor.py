"""How far a tape was sent to a tracker, kept in a file that one process at a time may use."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from pydantic import BaseModel, ValidationError

from streams.errors import AskedWrongly, Corrupt
from streams.event_parts import Count
from streams.sanitize import describe_first_error

CURSOR_NAME = "cursor.json"


class TrackCursor(BaseModel, frozen=True):
    """The last record whose point was sent, and what `Tracker.send` returned for it."""

    position: Count = 0
    digest: str = ""
    receipt: str = ""


@contextmanager
def locked_cursor(folder: Path) -> Iterator[TrackCursor]:
    """Creates and locks the folder, and yields its cursor. Raises AskedWrongly if it is in use."""
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("a") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise AskedWrongly(f"{folder}: another `decodiloco track` uses it; stop it") from None
        yield _read_cursor(folder / CURSOR_NAME)


def _read_cursor(path: Path) -> TrackCursor:
    try:
        return TrackCursor.model_validate_json(path.read_bytes())
    except FileNotFoundError:
        return TrackCursor()
    except ValidationError as error:
        raise Corrupt(
            f"{path} is damaged ({describe_first_error(error)}); delete it to send the run again"
        ) from None


def save_cursor(folder: Path, cursor: TrackCursor) -> None:
    """Replaces the cursor atomically."""
    draft = folder / f"{CURSOR_NAME}.new"
    with draft.open("w", encoding="utf-8") as file:
        file.write(cursor.model_dump_json() + "\n")
        file.flush()
        os.fsync(file.fileno())
    draft.replace(folder / CURSOR_NAME)
