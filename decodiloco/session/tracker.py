"""Holds the current `Position` of a session, and feeds the machine its events."""

from __future__ import annotations

import threading

from decodiloco.session.machine.events import Event
from decodiloco.session.machine.fold import fold
from decodiloco.session.machine.position import Position


class PositionTracker:
    """Any thread may read `position`, and send an event: a prefetcher takes batches on its own."""

    def __init__(self, position: Position) -> None:
        self.position = position
        self._lock = threading.Lock()

    def send(self, event: Event) -> Position:
        """Folds an event, and returns the new position."""
        with self._lock:
            self.position = fold(self.position, event)
            return self.position
