"""The step at which the script alone would be, for a learner whose own steps drift from it."""

from __future__ import annotations

from collections.abc import Sequence

ROUND_STEPS = 50
SLACK_SHARE = 0.25  # of the remaining steps, so that all counters meet at the end


class StepCounter:
    """Counts `done` one by one while that is within `slack` of the step that the run has reached.

    Beyond that it skips or repeats numbers, but no *mark*: a multiple of one of `periods`, at which
    the script evaluates or saves, or one of the `lead` numbers before it. The `usual`
    periods are guesses, and give way when it falls behind.
    """

    def __init__(self, slack: int) -> None:
        self.done, self.slack = 0, slack
        self.periods: Sequence[int] = ()
        self.usual: Sequence[int] = ()
        self.lead = 0
        self.unit = 1  # a loop that accumulates by its numbers needs whole groups of them

    def resume(self, own: int, reached: int) -> None:
        """From a learner's own count. It makes up for the last mark that it has missed."""
        missed = self._last_mark(reached)
        is_near = abs(reached - own) <= self.slack
        self.done = own if is_near else missed - 1 if 0 < own < missed else reached

    def advance(self, count: int, reached: int, total: int) -> None:
        """After `count` steps. It stays below `total`, which is for the final model."""
        done, slack = self.done + count, min(self.slack, int(SLACK_SHARE * (total - reached)))
        periods = *self.periods, *(self.usual if reached - done < slack + ROUND_STEPS else ())

        def is_mark(number: int) -> bool:
            return any(-(number // self.unit) % each <= self.lead for each in periods)

        if abs(reached - done) > _far(total) + slack:  # a long pause, or a changed end
            done = mark if (mark := self._last_mark(reached)) >= done else reached
        elif done < reached - slack:
            done = next(filter(is_mark, range(done, reached - slack)), reached - slack)
        elif done > reached + slack and not is_mark(self.done):
            done = self.done
        self.done = min(done, total - self.unit) // self.unit * self.unit

    def _last_mark(self, number: int) -> int:
        return max((number - number % each for each in self.periods), default=0)


def _far(total: int) -> int:
    return max(2 * ROUND_STEPS, total // 10)


def next_step(last: int, reached: int, total: int) -> int:
    """The number that `steps` yields after `last`, where the learners divide the steps."""
    if last < 0 or not -ROUND_STEPS < reached - last < _far(total):
        return min(reached, total - 1)  # a start, a long pause, or a changed end
    reached = max(reached, last + 1)
    roundest = max(range(last + 1, reached + 1), key=_roundness)
    if roundest % ROUND_STEPS == 0:
        return min(max(roundest - 1, last + 1), total - 1)
    return min(reached if roundest % 10 else roundest, total - 1)


def _roundness(step: int) -> tuple[int, bool, int]:
    digits = str(step).rstrip("0")
    return len(str(step)) - len(digits), digits.endswith("5"), step
