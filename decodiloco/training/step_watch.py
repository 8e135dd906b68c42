"""Warns of a training step that does not end. Ranks that wait for a hung GPU never reach `step`."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from decodiloco.config.times import RANK_WATCH_SECONDS


class StepWatch:
    """Calls `warn` once for a step that exceeds `seconds`, and twice the longest earlier step."""

    def __init__(self, warn: Callable[[str], object], seconds: float) -> None:
        self._warn = warn
        self._seconds = seconds
        self._began_seconds: float | None = None
        threading.Thread(target=self._watch, name="decodiloco-steps", daemon=True).start()

    @contextmanager
    def step(self) -> Iterator[None]:
        began_seconds = self._began_seconds = time.monotonic()
        try:
            yield
        finally:
            self._began_seconds = None
        self._seconds = max(self._seconds, 2 * (time.monotonic() - began_seconds))

    def _watch(self) -> None:
        while True:
            time.sleep(RANK_WATCH_SECONDS)
            began_seconds = self._began_seconds
            if began_seconds is not None and time.monotonic() - began_seconds > self._seconds:
                self._began_seconds = None
                self._warn(
                    f"a training step has not ended after {self._seconds:.0f} s; unless it still "
                    "compiles, check this device and the logs of the other ranks, and restart"
                )
