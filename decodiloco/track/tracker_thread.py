"""Loads a tracker, and runs its blocking calls in order on one thread."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from importlib.util import find_spec
from typing import TypeVar

from decodiloco.config.origins import redacted_text
from decodiloco.track.cursor import TrackCursor
from decodiloco.track.tracker import TrackedRun, Tracker
from streams.errors import AskedWrongly, Failure, Trouble
from streams.sanitize import sanitize

T = TypeVar("T")
CLASS_NAMES = {
    "tensorboard": "TensorBoardTracker",
    "wandb": "WandbTracker",
    "mlflow": "MlflowTracker",
    "trackio": "TrackioTracker",
}


class TrackerThread:
    """Raises AskedWrongly if the tracker's package is not installed."""

    def __init__(self, name: str) -> None:
        if find_spec(name) is None:
            raise AskedWrongly(f'--to {name} needs that package; pip install "decodiloco[{name}]"')
        self.name = name
        self._executor = ThreadPoolExecutor(1, name)

    async def open(self, run: TrackedRun, cursor: TrackCursor) -> Tracker:
        def construct() -> Tracker:
            module = import_module(f"decodiloco.track.to_{self.name}")
            kind: type[Tracker] = getattr(module, CLASS_NAMES[self.name])
            return kind(run, cursor)

        return await self.call(construct)

    async def call(self, work: Callable[[], T]) -> T:
        """Raises Trouble for any error: each package has its own exception classes."""
        try:
            return await asyncio.wrap_future(self._executor.submit(work))
        except Failure:
            raise
        except Exception as error:
            text = redacted_text(str(error))
            raise Trouble(
                f"{self.name} failed ({type(error).__name__}: {sanitize(text[:500])}); "
                "when that is fixed, the same command continues"
            ) from error

    def close(self) -> None:
        self._executor.shutdown()
