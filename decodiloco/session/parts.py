"""Chooses a learner's part of the script's global batch, among a few fixed sizes.

Gradient accumulation is divided first, since that costs no efficiency, and then the rows. Only what
cannot be divided so comes out of the steps.

Learners begin with equal parts, and noise in their step times changes nothing. A part changes when
learners come or go, or when this one has drifted from the run's step. It then takes a larger or a
smaller size until it is level again, so no step has to be repeated or skipped.
"""

from __future__ import annotations

import math
from typing import Literal, NamedTuple

from streams.event_parts import BatchPart, PartLimit

# Of the batch. Each size may compile the model, and torch keeps eight graphs.
FRACTIONS = (1, 3 / 4, 1 / 2, 1 / 3, 1 / 4, 1 / 6, *(2**-power for power in range(3, 11)))
EQUAL_RATIO = 1.5  # a learner within this factor of the others' mean speed counts as their equal
MARGIN = 1.05  # a size within this factor of a learner's share does not change its lead
# A share that has changed by these factors is followed: while a learner lags, and in the report
# of divided steps. On a device that is not full, a new size alone stays below the first.
NEW_SIZE_RATIO, NEW_REPORT_RATIO = 1.8, 1.2
# Adam shortens its steps as gradients get noisier, and the outer step counts on that. SGD does not.
SGD_RATE_POWER = 2 / 3  # of the fraction of the batch; see docs/explanation/global-batch.md
# The outer step amplifies the mean of many learners, so their momentum overshoots. From a fifth of
# the batch to an eighth, its power rises from 1 to this.
MOMENTUM_POWER_MAX = 4.0
TOLERANCE = 0.1  # of the rounding of rows and batches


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


class Size(NamedTuple):
    """What a learner trains in one step, on each rank."""

    fraction: float  # of the script's step
    batches: float
    rows: int


class BatchDivision:
    """`size` is what the next step takes, and `part` what it takes while it is level with the run.

    A `share` is this learner's fraction of the throughput of all `learners`.
    """

    size: Size
    part: BatchPart

    def __init__(
        self, script: ScriptBatch, share: float, learners: int, rows_max: int | None = None
    ) -> None:
        self.script = script
        self.direction = 0  # 1 while it is ahead of the run, and -1 while it is behind
        self._rows_max = min(script.rows, rows_max or script.rows)
        nearest = min(FRACTIONS, key=lambda fraction: _ratio(fraction, 1 / learners))
        fractions = [1 / learners if each == nearest else each for each in FRACTIONS]
        self._sizes = sorted({*map(self._size_for, fractions)})
        # A learner whose share does not fit into `rows_max` makes so many steps for each one.
        self.steps_factor = max(1.0, _evened(share, learners) / self._sizes[-1].fraction)
        self._owed_batches = 0.5
        self._choose(share, learners)

    @property
    def divides_steps(self) -> bool:
        return self.part.share * MARGIN < self._sizes[0].fraction * self.steps_factor

    @property
    def lr_factor(self) -> float:
        return self._lr_factor(self.size)

    @property
    def momentum_power(self) -> float:
        return self._momentum_power(self.size)

    @property
    def can_double(self) -> bool:
        return 0 < 2 * self.size.rows <= self._rows_max

    def take_batches(self) -> int:
        """For the next step. A part of 1.5 batches takes 2 and 1 in turn, which have one shape."""
        count, self._owed_batches = divmod(self._owed_batches + self.size.batches, 1)
        return int(count)

    def follow(self, share: float, learners: int, lead: float) -> None:
        """Call it after each step. A `lead` over the run from -1 to 1 is tolerated."""
        before = self.direction
        if abs(lead) > 1:
            self.direction = 1 if lead > 0 else -1
        elif lead * self.direction <= 0:
            self.direction = 0
        is_outdated = learners != self._learners or self.direction != before
        if self.divides_steps:
            is_outdated |= _ratio(_evened(share, learners), self.part.share) > NEW_REPORT_RATIO
        elif self.direction > 0:
            is_outdated |= share / self.steps_factor * MARGIN > self.size.fraction
        elif self.direction < 0:
            is_outdated |= _ratio(share, self._share) > NEW_SIZE_RATIO
        if is_outdated:
            self._choose(share, learners)

    def _choose(self, share: float, learners: int) -> None:
        self._share = share
        self._learners = learners
        sizes = self._sizes
        wanted = _evened(share, learners) / self.steps_factor
        level = min(sizes, key=lambda size: _ratio(size.fraction, wanted))
        keeps_steps = wanted >= sizes[0].fraction
        self.part = BatchPart(
            share=min(1.0, (level.fraction if keeps_steps else wanted) * self.steps_factor),
            batches=level.batches,
            rows=level.rows,
            script_batches=self.script.batches,
            script_rows=self.script.rows,
            limit=self.script.limit,
            lr_factor=self._lr_factor(level),
            momentum_power=self._momentum_power(level),
        )
        steady = share / self.steps_factor
        self.size = level
        if self.direction > 0:
            self.size = min((x for x in sizes if x.fraction > steady * MARGIN), default=sizes[-1])
        elif self.direction < 0:
            self.size = max((x for x in sizes if x.fraction * MARGIN < steady), default=sizes[0])

    def _size_for(self, fraction: float) -> Size:
        script = self.script
        batches = fraction * script.batches
        wanted = batches * script.rows / script.batches_min
        rows = round(wanted)
        if script.batches > script.batches_min:  # a further batch now and then makes up the rest
            rows = min(rows, math.floor(wanted * (1 + TOLERANCE)))
        rows = min(self._rows_max, max(rows, script.rows_min))
        of_rows = rows / script.rows if rows else 1
        batches = min(script.batches, max(script.batches_min, batches / of_rows))
        is_near = abs(round(batches) - batches) <= TOLERANCE * batches
        batches = float(round(batches, 0 if is_near else 2))
        return Size(batches / script.batches * of_rows, batches, rows)

    def _lr_factor(self, size: Size) -> float:
        if self.script.optimizer != "SGD":
            return 1.0
        return float(f"{size.fraction**SGD_RATE_POWER:.2g}")

    def _momentum_power(self, size: Size) -> float:
        if not self.script.optimizer:
            return 1.0
        return min(MOMENTUM_POWER_MAX, max(1.0, 1 / size.fraction - MOMENTUM_POWER_MAX))


def _evened(share: float, learners: int) -> float:
    is_equal = learners == 1 or _ratio(share, (1 - share) / (learners - 1)) <= EQUAL_RATIO
    return 1 / learners if is_equal else share


def _ratio(one: float, other: float) -> float:
    return max(one / other, other / one)
