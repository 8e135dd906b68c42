"""The interface of a tracker. The module `to_NAME` implements it for the package NAME."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from decodiloco.config.origins import redacted_text
from decodiloco.config.resolving import flatten
from decodiloco.track.cursor import TrackCursor
from decodiloco.track.points import TrackedPoint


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
