"""Counts the step at which the script alone would be. It only moves forward, and knows no run.

A learner that is slower than the run *skips* steps: its clock jumps over them, since other learners
have trained their tokens.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

# After a pause of more steps than both of these, only the last missed mark is made up for.
FAR_STEPS = 100
FAR_FRACTION = 0.1  # of all steps


class StepClock:
    """Counts the script's steps: those that this learner trains, and those that it skips.

    It skips neither the last step nor a *mark*: a multiple of one of `periods`, at which the script
    evaluates or saves, or one of the `lead` numbers before it.
    """

    def __init__(self, total: int) -> None:
        self.total = total  # the script's steps; 0 for a script without an end
        self.done = 0  # steps trained or skipped so far
        self.before = 0  # `done` after this learner's previous step
        self.has_skipped = False  # whether `advance` has ever skipped a step
        self.lag = 0  # steps that marks have kept it from skipping
        self.periods: Sequence[int] = ()  # their multiples are marks
        self.lead = 0  # so many numbers before each multiple are marks too
        self.unit = 1  # a loop that accumulates by its numbers needs whole groups of them
        self.keeps_parity = False  # for a loop that alternates by `step % 2`
        self._trained = 0  # `done` after its last step, perhaps of an earlier incarnation

    @property
    def is_over(self) -> bool:
        return 0 < self.total <= self.done

    def resume(self, own: int, reached: int) -> None:
        """Begins at the step that the run has `reached`, but not before this learner's `own`.

        A restarted learner that has missed a mark begins just before the last such mark instead.
        """
        missed = self._last_mark(reached)
        start = missed - 1 if 0 < own < missed else max(own, reached)
        self.done = self.before = max(0, min(start, self.total - 1))
        self._trained = min(own or self.done, self.done)

    def advance(self, count: int, target: int) -> None:
        """Counts `count` trained steps, and then skips towards `target`."""
        self.done += count
        grain = self.unit * (2 if self.keeps_parity else 1)
        skipped = max(0, self._next_stop(target) - self.done) // grain * grain
        self.has_skipped |= skipped > 0
        self.done += skipped
        self.lag = max(0, target - self.done)
        self.before = self._trained
        self._trained = self.done

    def skip_to_last(self) -> None:
        """Skips all steps but the last, which the script still makes."""
        last = (self.total // self.unit - 1) * self.unit
        self.done = self._trained = max(self.done, last)

    def _next_stop(self, target: int) -> int:
        """Returns the step to skip to: `target`, or an earlier mark, or the last step."""
        target = min(target, self.total - self.unit)
        is_far = target - self.done > max(FAR_STEPS, math.floor(FAR_FRACTION * self.total))
        if is_far:
            mark = self._last_mark(target)
            return mark if mark >= self.done else target
        return next(filter(self._is_mark, range(self.done, target)), target)

    def _is_mark(self, number: int) -> bool:
        """Whether the step with this number must not be skipped."""
        return any(-(number // self.unit) % period <= self.lead for period in self.periods)

    def _last_mark(self, number: int) -> int:
        """Returns the highest multiple of a period up to `number`, or 0 without periods."""
        return max((number - number % period for period in self.periods), default=0)
