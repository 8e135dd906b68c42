"""The time axis that all drawings share: where each position of the tape lies on it. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field

from replay.times import PAGE_PAUSE_SECONDS

CELLS_MAX = 500
STEP_MIN, START_STEP_MAX = 0.001, 0.4  # seconds on the axis between two events

Knot = tuple[int, float, float]  # position, place on the axis in seconds, Unix time


@dataclass(slots=True)
class TimeAxis:
    """Time that always advances, even if a clock jumps back, and that skips long pauses.

    The axis is cut into equal cells. The first and last event of each are kept as knots, between
    which the page interpolates.
    """

    knots: list[Knot] = field(default_factory=list)
    cell_seconds: float = 0.01

    def add(self, position: int, time_seconds: float, pace_seconds: float | None) -> None:
        """The pace is None before the first round. Nothing is drawn there, so it is kept short."""
        place = 0.0
        if self.knots:
            _, place, before_seconds = self.knots[-1]
            pause_seconds = START_STEP_MAX
            if pace_seconds is not None:
                pause_seconds = max(PAGE_PAUSE_SECONDS, 10 * pace_seconds)
            place += max(STEP_MIN, min(time_seconds - before_seconds, pause_seconds))
        self._keep((position, place, time_seconds))
        while place > CELLS_MAX * self.cell_seconds:
            self.cell_seconds *= 2
            knots, self.knots = self.knots, []
            for knot in knots:
                self._keep(knot)

    def _keep(self, knot: Knot) -> None:
        knots = self.knots
        if len(knots) > 1 and knots[-2][1] // self.cell_seconds == knot[1] // self.cell_seconds:
            knots.pop()
        knots.append(knot)
