"""The interface of a tracker, and those of TensorBoard, Weights & Biases, MLflow and Trackio.

How far a tape was sent to it is kept in a file that one process at a time may use.

Each tracker imports its package only when it is used, since a user installs just one of them.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Protocol

from pydantic import BaseModel, ValidationError

from decodiloco.config.origins import redacted_text
from decodiloco.config.resolving import flatten
from decodiloco.monitor.track.points import TrackedPoint
from streams.address import strip_credentials
from streams.atomic_file import write_atomically
from streams.errors import Corrupt, UsageError
from streams.event_parts import Count
from streams.file_lock import try_lock
from streams.sanitize import describe_first_error

TRACKER_FINISH_SECONDS = 300.0  # for W&B to upload its last rows; then: `track` exits with 3
CURSOR_NAME = "cursor.json"

X_AXIS = "syncer_step"  # of W&B's charts
TAG = "decodiloco_run"  # by which a run is found again in MLflow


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
    """Creates and locks the folder, and yields its cursor. Raises UsageError if it is in use."""
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("a") as lock:
        if not try_lock(lock):
            raise UsageError(f"{folder}: another `decodiloco track` uses it; stop it")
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


class TensorBoardTracker:
    """TensorBoard: one event file, which a restart cuts back to the size in the cursor.

    A `Tracker` whose receipt is the size of the event file. `SummaryWriter` starts a new file in
    each process, and its `purge_step` would also hide the merges that follow a late evaluation.
    """

    def __init__(self, run: TrackedRun, cursor: TrackCursor) -> None:
        from tensorboard.compat.proto.event_pb2 import Event
        from tensorboard.summary.writer.record_writer import RecordWriter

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
        from tensorboard.compat.proto.event_pb2 import Event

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


class WandbTracker:
    """Weights & Biases. Its own step must increase, so it is the tape position; charts use X_AXIS.

    A `Tracker` without receipts. `log` does not confirm a row, so the cursor is not trusted.
    Online, the resumed run says which position it has. An offline run cannot be resumed: it is
    written again, and replaces the old one.
    """

    def __init__(self, run: TrackedRun, cursor: TrackCursor) -> None:
        import wandb

        mode = wandb.setup().settings.mode
        if mode not in ("online", "offline"):
            raise UsageError(f"W&B is in mode {mode}; set WANDB_MODE to online or offline")
        if mode == "offline":
            for older in run.folder.glob(f"wandb/offline-run-*-{run.name}"):
                shutil.rmtree(older)
        settings = wandb.Settings(
            console="off",
            quiet=True,
            x_disable_stats=True,  # this machine does not train
            x_disable_meta=True,  # the command line may contain the server's password
            finish_timeout=float(TRACKER_FINISH_SECONDS),
            finish_timeout_raises=True,
        )
        self._run = wandb.init(
            project=run.project,
            id=run.name,
            name=run.name,
            dir=run.folder,
            config=run.settings,
            resume="allow" if mode == "online" else None,
            settings=settings,
        )
        self._run.define_metric("*", step_metric=X_AXIS)
        self.where = str(self._run.url if mode == "online" else Path(self._run.dir).parent)
        self.resume_after = max(0, int(self._run.step) - 1)

    def send(self, points: Sequence[TrackedPoint]) -> str:
        for point in points:
            row = {**point.values, X_AXIS: point.step, "_timestamp": point.time_seconds}
            self._run.log(row, step=point.position, commit=True)
        return ""

    def close(self, is_run_closed: bool) -> None:
        self._run.finish()


class MlflowTracker:
    """MLflow: synchronous batches. Its SQL stores ignore a value that they have with the same time.

    A `Tracker` whose receipt is MLflow's id of the run.
    """

    def __init__(self, run: TrackedRun, cursor: TrackCursor) -> None:
        from mlflow import MlflowClient
        from mlflow.entities import Param

        self._client = MlflowClient()
        self._id = self._find_or_create(run)
        self.where = f"run {self._id} of {strip_credentials(self._client.tracking_uri)}"
        self.resume_after = cursor.position if cursor.receipt == self._id else 0
        self._client.update_run(self._id, status="RUNNING")
        if not self.resume_after:
            params = [Param(key, str(value)) for key, value in run.settings.items()]
            self._client.log_batch(self._id, params=params, synchronous=True)

    def _find_or_create(self, run: TrackedRun) -> str:
        client = self._client
        known = client.get_experiment_by_name(run.project)
        experiment = known.experiment_id if known else client.create_experiment(run.project)
        found = client.search_runs([experiment], f"tags.{TAG} = '{run.name}'", max_results=1)
        if not found:
            start = round(1000 * run.opened_seconds)
            found = [client.create_run(experiment, start, {TAG: run.name}, run.name)]
        return str(found[0].info.run_id)

    def send(self, points: Sequence[TrackedPoint]) -> str:
        from mlflow.entities import Metric

        metrics = [
            Metric(name, value, round(1000 * point.time_seconds), point.step)
            for point in points
            for name, value in point.values.items()
        ]
        self._client.log_batch(self._id, metrics, synchronous=True)
        return self._id

    def close(self, is_run_closed: bool) -> None:
        if is_run_closed:
            self._client.set_terminated(self._id)


class TrackioTracker:
    """Trackio: rows in its local database, which ignores a row whose id it already has.

    A `Tracker` whose receipt is the path of the database. `trackio.log` queues rows under random
    ids, so a kill would lose some and a restart double others.
    """

    def __init__(self, run: TrackedRun, cursor: TrackCursor) -> None:
        from trackio.sqlite_storage import SQLiteStorage

        self._run = run
        self.where = str(SQLiteStorage.get_project_db_path(run.project).resolve())
        is_known = cursor.receipt == self.where and run.name in SQLiteStorage.get_runs(run.project)
        self.resume_after = cursor.position if is_known else 0

    def send(self, points: Sequence[TrackedPoint]) -> str:
        from trackio.sqlite_storage import SQLiteStorage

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


TRACKERS: Mapping[str, type[Tracker]] = {
    "tensorboard": TensorBoardTracker,
    "wandb": WandbTracker,
    "mlflow": MlflowTracker,
    "trackio": TrackioTracker,
}
"""By the name of the package."""
