"""Measures a learner's throughput, and how the time of its steps grows with their rows."""

from __future__ import annotations

from collections import defaultdict, deque
from statistics import fmean, median
from typing import NamedTuple

from streams.event_parts import SPEED_MAX

TIMED_STEPS = 3  # fewer say nothing
SPEED_STEPS = 128
PAUSE_STEPS = 10  # a step that takes as long as so many may compile, evaluate or save
PAUSES_MAX = 2  # more of them among SPEED_STEPS are part of the speed, as a loader's stalls are
PROPORTIONAL_SPEEDUP = 1.8  # from here on, a step takes time in proportion to its rows


class TimedStep(NamedTuple):
    """One step of a learner, over all its ranks."""

    rows: int  # of each batch; 0 if they are not divided
    tokens: int
    seconds: float


class StepTimes:
    """The speed of the last steps. It reads no clock, so all ranks have the same figures."""

    def __init__(self) -> None:
        self.speed = 0.0  # tokens per second; 0 at first
        self.steps_per_second = 0.0  # the most so far, so that a limit based on it never falls
        self._steps: deque[TimedStep] = deque(maxlen=SPEED_STEPS)
        self._seen_rows: set[int] = set()  # the batch sizes so far

    def forget(self) -> None:
        """Drops the measured steps, so that the speed is measured anew."""
        self.speed = 0.0
        self._steps.clear()

    def note(self, step: TimedStep) -> None:
        """Adds a step and updates the speed, leaving out a few long pauses."""
        if step.rows not in self._seen_rows:  # a new shape may compile
            self._seen_rows.add(step.rows)
            return
        self._steps.append(step)
        if len(self._steps) < TIMED_STEPS:
            return
        longest = PAUSE_STEPS * median(timed.seconds for timed in self._steps)
        counted = [timed for timed in self._steps if timed.seconds <= longest]
        if len(self._steps) - len(counted) > PAUSES_MAX:
            counted = [*self._steps]
        _, tokens, seconds = map(sum, zip(*counted, strict=True))
        self.speed = float(min(SPEED_MAX, tokens / max(seconds, 1e-9)))
        self.steps_per_second = max(self.steps_per_second, len(counted) / max(seconds, 1e-9))


class SizeProbe:
    """Compares a run's first steps with a few of twice the rows, for the summary.

    It chooses nothing, and is made at the same steps in every run.
    """

    DOUBLED = range(TIMED_STEPS + 1, 2 * TIMED_STEPS + 2)  # the first step of a size is not timed
    STEPS_MAX = 64  # a loader reads ahead, so the larger batches come late

    def __init__(self, rows: int) -> None:
        self.rows = rows  # of a usual batch
        self.speedup = 0.0  # the time of a larger step over that of a usual one; 0 until known
        self._seconds: dict[int, list[float]] = defaultdict(list)  # by rows
        self._losses: dict[int, list[float]] = defaultdict(list)  # by rows
        self._steps = 0

    @property
    def is_running(self) -> bool:
        """Whether it still needs steps."""
        return not self.speedup and self._steps < self.STEPS_MAX

    @property
    def wants_double(self) -> bool:
        """Whether the next batch should have twice the rows."""
        return self._steps in self.DOUBLED

    @property
    def is_loss_summed(self) -> bool:
        """Whether the loss doubled as the rows did."""
        if not self.speedup:
            return False
        few = self._losses[self.rows]
        many = self._losses[2 * self.rows]
        return 0 < max(few) < min(many) and 1.6 < fmean(many) / fmean(few) < 2.4

    def note(self, step: TimedStep, loss: float) -> None:
        """Adds a step, and sets `speedup` once enough steps of both sizes are timed."""
        self._steps += 1
        self._losses[step.rows].append(loss)
        self._seconds[step.rows].append(step.seconds * step.rows / max(1, step.tokens))
        few = self._seconds[self.rows][1:]
        many = self._seconds[2 * self.rows][1:]
        if min(len(few), len(many)) >= TIMED_STEPS:
            self.speedup = min(many) / max(min(few), 1e-12)  # noise only adds time
