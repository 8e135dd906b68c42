"""Weights & Biases. Its own step must increase, so it is the tape position; charts use X_AXIS.

`log` does not confirm a row, so the cursor is not trusted. Online, the resumed run says which
position it has. An offline run cannot be resumed: it is written again, and replaces the old one.
"""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from pathlib import Path

import wandb

from decodiloco.config.times import TRACKER_FINISH_SECONDS
from decodiloco.monitor.track.points import TrackedPoint
from decodiloco.monitor.track.tracker import TrackCursor, TrackedRun
from streams.errors import AskedWrongly

X_AXIS = "syncer_step"


class WandbTracker:
    """A `Tracker` without receipts."""

    def __init__(self, run: TrackedRun, cursor: TrackCursor) -> None:
        mode = wandb.setup().settings.mode
        if mode not in ("online", "offline"):
            raise AskedWrongly(f"W&B is in mode {mode}; set WANDB_MODE to online or offline")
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
