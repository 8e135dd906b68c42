"""MLflow: synchronous batches. Its SQL stores ignore a value that they have with the same time."""

from __future__ import annotations

from collections.abc import Sequence

from mlflow import MlflowClient
from mlflow.entities import Metric, Param

from decodiloco.monitor.track.points import TrackedPoint
from decodiloco.monitor.track.tracker import TrackCursor, TrackedRun
from streams.address import strip_credentials

TAG = "decodiloco_run"


class MlflowTracker:
    """A `Tracker` whose receipt is MLflow's id of the run."""

    def __init__(self, run: TrackedRun, cursor: TrackCursor) -> None:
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
