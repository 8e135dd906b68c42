"""The interface of a tracker. `trackers` implements it for each package.

How far a tape was sent to it is kept in a file that one process at a time may use.
"""

from __future__ import annotations

import fcntl
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from pydantic import BaseModel, ValidationError

from decodiloco.config.origins import redacted_text
from decodiloco.config.resolving import flatten
from decodiloco.monitor.track.points import TrackedPoint
from streams.atomic_file import write_atomically
from streams.errors import AskedWrongly, Corrupt
from streams.event_parts import Count
from streams.sanitize import describe_first_error

CURSOR_NAME = "cursor.json"


@dataclass(frozen=True, slots=True)
class TrackedRun:
    """`name` includes the digest of the first event, since the names of runs are reused."""

    name: str
    project: str
    folder: Path
    opened_seconds: float
    settings: dict[str, object]


class Tracker(Protocol):
    """Constructed from a `TrackedRun` and its `TrackCursor`; all calls come from one thread.

    Points after `resume_after` are sent. A process that was killed may have sent some of them
    already, and they must not appear twice. `where` tells the user where the values go.
    """

    resume_after: int
    where: str

    def __init__(self, run: TrackedRun, cursor: TrackCursor) -> None: ...

    def send(self, points: Sequence[TrackedPoint]) -> str:
        """Returns a receipt, which the next process finds in its cursor."""
        ...

    def close(self, is_run_closed: bool) -> None: ...


def flat_settings(table: Mapping[str, object]) -> dict[str, object]:
    """Settings by dotted key, without the credentials and queries of URLs."""
    return {
        key: redacted_text(value) if isinstance(value, str) else value
        for key, value in flatten(table).items()
    }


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
    write_atomically(folder / CURSOR_NAME, cursor.model_dump_json() + "\n")
