"""TensorBoard: one event file, which a restart cuts back to the size in the cursor.

`SummaryWriter` starts a new file in each process, and its `purge_step` would also hide the merges
that follow a late evaluation.
"""

from __future__ import annotations

import os
from collections.abc import Sequence

from tensorboard.compat.proto.event_pb2 import Event
from tensorboard.summary.writer.record_writer import RecordWriter

from decodiloco.monitor.track.points import TrackedPoint
from decodiloco.monitor.track.tracker import TrackCursor, TrackedRun


class TensorBoardTracker:
    """A `Tracker` whose receipt is the size of the event file."""

    def __init__(self, run: TrackedRun, cursor: TrackCursor) -> None:
        self.where = str(run.folder)
        path = run.folder / f"events.out.tfevents.{run.opened_seconds:.0f}.decodiloco"
        self._file = path.open("ab")
        self._records = RecordWriter(self._file)
        size_bytes = int(cursor.receipt or 0)
        is_intact = 0 < size_bytes <= self._file.tell()
        self.resume_after = cursor.position if is_intact else 0
        self._file.seek(self._file.truncate(size_bytes if is_intact else 0))
        if not is_intact:
            header = Event(wall_time=run.opened_seconds, file_version="brain.Event:2")
            self._records.write(header.SerializeToString())

    def send(self, points: Sequence[TrackedPoint]) -> str:
        for point in points:
            event = Event(wall_time=point.time_seconds, step=point.step)
            for name, value in point.values.items():
                event.summary.value.add(tag=name, simple_value=value)
            self._records.write(event.SerializeToString())
        self._file.flush()
        os.fsync(self._file.fileno())
        return str(self._file.tell())

    def close(self, is_run_closed: bool) -> None:
        self._file.close()
