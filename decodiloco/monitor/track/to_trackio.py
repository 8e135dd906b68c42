"""Trackio: rows in its local database, which ignores a row whose id it already has.

`trackio.log` queues rows under random ids, so a kill would lose some and a restart double others.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime

from trackio.sqlite_storage import SQLiteStorage

from decodiloco.monitor.track.points import TrackedPoint
from decodiloco.monitor.track.tracker import TrackCursor, TrackedRun


class TrackioTracker:
    """A `Tracker` whose receipt is the path of the database."""

    def __init__(self, run: TrackedRun, cursor: TrackCursor) -> None:
        self._run = run
        self.where = str(SQLiteStorage.get_project_db_path(run.project).resolve())
        is_known = cursor.receipt == self.where and run.name in SQLiteStorage.get_runs(run.project)
        self.resume_after = cursor.position if is_known else 0

    def send(self, points: Sequence[TrackedPoint]) -> str:
        run = self._run
        times = (datetime.fromtimestamp(point.time_seconds, UTC) for point in points)
        SQLiteStorage.bulk_log(
            run.project,
            run.name,
            [point.values for point in points],
            steps=[point.step for point in points],
            timestamps=[time.isoformat() for time in times],
            config=run.settings,
            log_ids=[f"{run.name}-{point.position}" for point in points],
        )
        return self.where

    def close(self, is_run_closed: bool) -> None:
        """Trackio keeps no state of a run."""
