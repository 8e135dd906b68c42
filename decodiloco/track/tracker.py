"""The interface of a tracker. The module `to_NAME` implements it for the package NAME."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from decodiloco.track.cursor import TrackCursor
from decodiloco.track.points import TrackedPoint
from streams.address import strip_credentials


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


def flat_settings(table: Mapping[str, object], prefix: str = "") -> Iterator[tuple[str, object]]:
    """Settings by dotted key, without the credentials of URLs."""
    for key, value in table.items():
        if isinstance(value, dict):
            yield from flat_settings(value, f"{prefix}{key}.")
        elif isinstance(value, str) and "://" in value:
            yield prefix + key, strip_credentials(value)
        else:
            yield prefix + key, value
