"""Chooses a learner's part of the script's global batch, from its share and its step times.

Gradient accumulation is divided first, since that costs no efficiency. Rows are divided next, as
long as half of them take about half the time. What is left comes out of the steps. Nothing here
reads a clock, so all ranks of a learner choose alike.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from statistics import fmean, median
from typing import Literal, NamedTuple

from streams.event_parts import SPEED_MAX, BatchPart, PartLimit

EFFICIENCY_MIN = 0.75  # of a step, against one with twice the rows
TIMED_STEPS, RETIMED_STEPS = 3, 12  # noise only adds time, so a size that fails gets more steps
# Adam shortens its steps as gradients get noisier, and the outer step counts on that. SGD does not.
SGD_RATE_POWER = 2 / 3  # of the fraction of the batch; see docs/explanation/global-batch.md
# The outer step amplifies the mean of many learners, so their momentum overshoots. From a fifth of
# the batch to an eighth, its power rises from 1 to this.
MOMENTUM_POWER_MAX = 4.0
SPEED_STEPS = 48
PAUSE_STEPS = 10  # a step that takes as long as so many compiles, evaluates or saves
# A part changes when it has cost about so many steps of drift, beyond this much in each step.
DRIFT_MAX, TOLERANCE = 4.0, 0.1


class ScriptBatch(NamedTuple):
    """What can be divided in a step of the script: `batches` of `rows` each, on every rank."""

    batches: int = 1
    rows: int = 0  # 0 if they must stay together
    rows_min: int = 1
    limit: PartLimit = "script"  # what forbids fewer rows
    optimizer: Literal["SGD", "Adam", ""] = ""  # if its settings are to follow the part
    batches_min: int = 1

    @property
    def is_divisible(self) -> bool:
        return self.batches > self.batches_min or self.may_split

    @property
    def may_split(self) -> bool:
        """A loop that draws its own batches tells its rows only in its first step."""
        return self.limit in ("rows", "norm")


class BatchDivision:
    """`batches` and `rows` are what the next step takes. `earlier` is the last incarnation's."""

    part: BatchPart | None  # None while step times are still compared

    def __init__(
        self,
        script: ScriptBatch,
        share: float,
        is_timed: bool = True,
        rows_max: int | None = None,
        earlier: BatchPart | None = None,
    ) -> None:
        self.script, self._share = script, earlier.share if earlier else share
        self._rows_max = min(script.rows, rows_max or script.rows)
        self._efficient_rows = self._rows_max if is_timed else 0  # from here on, all are
        self._timed_rows_min = 0  # fewer were not efficient
        if is_timed and earlier and earlier.script_rows == script.rows:
            self._efficient_rows = min(earlier.rows, self._rows_max)
            self._timed_rows_min = earlier.rows if earlier.limit == "device" else 0
        # By rows: the seconds that the script's whole step would take at that efficiency.
        self._times: dict[int, deque[float]] = defaultdict(lambda: deque(maxlen=SPEED_STEPS))
        self._steps: deque[tuple[int, float]] = deque(maxlen=SPEED_STEPS)  # tokens and seconds
        self._last_rows, self._drift, self._owed_batches = -1, 0.0, 0.5
        self._choose()

    @property
    def speed(self) -> float:
        """Tokens per second; 0 at first."""
        if len(self._steps) < TIMED_STEPS:
            return 0.0
        longest = PAUSE_STEPS * median(seconds for _, seconds in self._steps)
        tokens, seconds = zip(*(each for each in self._steps if each[1] <= longest), strict=True)
        return float(min(SPEED_MAX, sum(tokens) / max(sum(seconds), 1e-9)))

    @property
    def whole_seconds(self) -> float:
        """An estimate of the script's step on this machine alone; 0 at first.

        It is a lower quartile, since merges delay some steps.
        """
        return min((sorted(x)[len(x) // 4] for x in self._times.values() if x), default=0.0)

    def take_batches(self) -> int:
        """For the next step. A part of 1.5 batches takes 2 and 1 in turn, which have one shape."""
        count, self._owed_batches = divmod(self._owed_batches + self.batches, 1)
        return int(count)

    def note_step(self, rows: int, batches: int, tokens: int, seconds: float) -> None:
        """`rows` are those that it has got, since a loader reads ahead."""
        if rows == self._last_rows:  # a new shape may compile
            self._times[rows].append(seconds / self._fraction(rows, batches))
            self._steps.append((tokens, seconds))
        self._last_rows = rows

    def follow(self, share: float) -> None:
        """Call it after each step, with this learner's share of the speed of all."""
        self._drift = max(0.0, self._drift + abs(math.log(share / self._share)) - TOLERANCE)
        if self._drift > DRIFT_MAX:
            self._share, self._drift, self.part = share, 0.0, None
        if self.part is None:
            self._choose()

    def _choose(self) -> None:
        script, batches = self.script, self._share * self.script.batches
        wanted = batches * script.rows / script.batches_min
        # Rather too many than too few, which would take more steps than the script has.
        rows = max(round(wanted), math.ceil(wanted * (1 - TOLERANCE)))
        if script.batches > script.batches_min:  # a further batch now and then makes up the rest
            rows = min(round(wanted), math.floor(wanted * (1 + TOLERANCE)))
        self.rows = rows = min(self._rows_max, max(rows, script.rows_min, self._timed_rows_min))
        batches = min(
            script.batches, max(script.batches_min, batches * (script.rows / rows if rows else 1))
        )
        is_near = abs(round(batches) - batches) <= TOLERANCE * batches
        self.batches = float(round(batches, 0 if is_near else 2))
        fraction = self._fraction(rows, self.batches) if script.optimizer else 1.0
        self.lr_factor = float(
            f"{fraction**SGD_RATE_POWER:.2g}" if script.optimizer == "SGD" else 1
        )
        self.momentum_power = min(MOMENTUM_POWER_MAX, max(1.0, 1 / fraction - MOMENTUM_POWER_MAX))
        self.part = None
        if rows < self._efficient_rows:
            self._compare(rows, min(2 * rows, self._rows_max))
            return
        self.part = BatchPart(
            share=self._share,
            batches=self.batches,
            rows=rows,
            script_batches=script.batches,
            script_rows=script.rows,
            limit="device" if self._timed_rows_min else script.limit,
            lr_factor=self.lr_factor,
            momentum_power=self.momentum_power,
        )

    def _fraction(self, rows: int, batches: float) -> float:
        return batches / self.script.batches * (rows / self.script.rows if rows else 1)

    def _compare(self, rows: int, more: int) -> None:
        few, many = self._times[rows], self._times[more]
        if len(few) < TIMED_STEPS or len(many) < TIMED_STEPS:
            self.rows = rows if len(few) < TIMED_STEPS else more
        elif min(many) / max(min(few), 1e-9) >= EFFICIENCY_MIN ** math.log2(more / rows):
            self._efficient_rows = rows
            self._choose()
        elif len(few) >= RETIMED_STEPS:
            self._timed_rows_min = more
            self._choose()


def is_summed(steps: list[tuple[int, float]]) -> bool:
    """From the rows and loss of consecutive steps: whether the loss doubled as the rows did."""
    rows, losses = zip(*steps, strict=True)
    half = len(steps) // 2
    if half < TIMED_STEPS or rows != (rows[0],) * half + (2 * rows[0],) * half:
        return False
    few, many = losses[:half], losses[half:]
    return 0 < max(few) < min(many) and 1.6 < fmean(many) / fmean(few) < 2.4
