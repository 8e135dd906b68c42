"""Chooses a learner's part of the script's global batch, among a few fixed sizes.

Gradient accumulation is divided first, since that costs no efficiency, and then the rows. Only what
cannot be divided so comes out of the steps.

Learners begin with equal parts, and noise in their step times changes nothing. A part changes when
learners come or go, or when this one has drifted from the run's step. It then takes a larger or a
smaller size until it has made up that drift, so no step has to be repeated or skipped. Near the
end, such a learner takes the size with which its last step comes when the run has all its tokens.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from decodiloco.session.machine.optimizer_factors import (
    OptimizerFactors,
    OptimizerKind,
    factors_without_warmup,
    optimizer_factors,
)
from streams.event_parts import BatchPart, PartLimit
from streams.value import Value, replace

# Of the batch. Each size may compile the model, and torch keeps eight graphs.
FRACTIONS = (1, 3 / 4, 1 / 2, 1 / 3, 1 / 4, 1 / 6, *(2**-power for power in range(3, 11)))
EQUAL_RATIO = 1.5  # a learner within this factor of the others' mean speed counts as their equal
MARGIN = 1.05  # a size within this factor of a learner's share does not change its lead
# A share that has changed by these factors is followed: while a learner lags, and in the report
# of divided steps. On a device that is not full, a new size alone stays below the first.
NEW_SIZE_RATIO = 1.8
NEW_REPORT_RATIO = 1.2
LAST_SIZE_RATIO = 1.5  # the most by which a size differs from the share, to end with the others
TOLERANCE = 0.1  # of the rounding of rows and batches


class ScriptBatch(NamedTuple):
    """What can be divided in a step of the script: `batches` of `rows` each, on every rank."""

    batches: int = 1
    rows: int = 0  # 0 if they must stay together
    rows_min: int = 1  # the fewest that a learner may take
    limit: PartLimit = "script"  # what forbids fewer rows
    optimizer: OptimizerKind = ""  # if its settings are to follow the part
    batches_min: int = 1  # the fewest that a learner may take
    has_warmup: bool = True  # whether the run has the default outer step
    has_momentum: bool = True  # only for the report
    is_in_order: bool = False  # its loader does not shuffle; only for the report

    @property
    def is_divisible(self) -> bool:
        """Whether a learner can take fewer batches or fewer rows than the script alone."""
        return self.batches > self.batches_min or self.may_split

    @property
    def may_split(self) -> bool:
        """Whether the rows of a batch may be divided.

        `rows` may still be 0: a loop that draws its own batches tells them only in its first step.
        """
        return self.limit in ("rows", "norm")


class Size(NamedTuple):
    """What a learner trains in one step, on each rank."""

    fraction: float  # of the script's step
    batches: float
    rows: int


class BatchDivision(Value, kw_only=True):
    """How much of the batch a learner trains, so that it keeps in step with the run."""

    script: ScriptBatch
    rows_max: int | None  # the most rows of a batch that fit on this learner's device
    sizes: tuple[Size, ...]  # to choose from, smallest first
    # A learner whose share does not fit into `rows_max` makes so many steps for each one.
    steps_factor: float
    size: Size  # what the next step takes
    part: BatchPart  # what a step takes while the learner has no drift; reported to the run
    share: float  # of the throughput of all learners; with `learners`, what the size was chosen for
    learners: int
    direction: int = 0  # 1 while it is ahead of the run, and -1 while it is behind
    is_adapted: bool = False  # its size has changed, so its steps depend on timing anyway
    batches_remainder: float = 0.5  # what rounding to whole batches has left over

    @property
    def divides_steps(self) -> bool:
        """Whether even the smallest size exceeds this learner's share, so that it skips steps."""
        return self.part.share * MARGIN < self.sizes[0].fraction * self.steps_factor

    @property
    def factors(self) -> OptimizerFactors:
        """What changes in the optimizer at the current size."""
        return _factors(self.script, self.size, self.steps_factor)

    @property
    def can_double(self) -> bool:
        """Whether twice the current rows would fit, as `SizeProbe` needs."""
        return 0 < 2 * self.size.rows <= _fitting_rows(self.script, self.rows_max)


def divide(
    script: ScriptBatch, share: float, learners: int, rows_max: int | None = None
) -> BatchDivision:
    """The division with which a learner begins."""
    # An exactly equal part replaces the fixed fraction that is nearest to it.
    nearest = min(FRACTIONS, key=lambda fraction: _ratio(fraction, 1 / learners))
    fractions = [1 / learners if fixed == nearest else fixed for fixed in FRACTIONS]
    sizes = tuple(sorted({_size_for(script, rows_max, fraction) for fraction in fractions}))
    evened = _evened_share(share, learners)
    steps_factor = max(1.0, evened / sizes[-1].fraction)
    size, part = _part_without_drift(script, sizes, evened, steps_factor)
    return BatchDivision(
        script=script,
        rows_max=rows_max,
        sizes=sizes,
        steps_factor=steps_factor,
        size=size,
        part=part,
        share=share,
        learners=learners,
    )


def with_more_steps(division: BatchDivision, share: float) -> BatchDivision:
    """The division of a learner that is ahead, with a higher `steps_factor` if it needs one.

    Under a limit on rows, no size may be large enough for a share that has grown since its join.
    """
    needed = share / division.sizes[-1].fraction
    if division.direction <= 0 or needed <= MARGIN * division.steps_factor:
        return division
    return _resized(replace(division, steps_factor=MARGIN * needed))


def take_batches(division: BatchDivision) -> tuple[int, BatchDivision]:
    """The number of batches for the next step. A size of 1.5 takes 2 and 1 in turn."""
    count, remainder = divmod(division.batches_remainder + division.size.batches, 1)
    return int(count), replace(division, batches_remainder=remainder)


def follow(division: BatchDivision, share: float, learners: int, lead: float) -> BatchDivision:
    """The division after a step: with a new size if the learners, the share or the lead want one.

    `lead` is how far its count is ahead of the run's, scaled so that -1 to 1 is tolerated.
    """
    direction = division.direction
    if abs(lead) > 1:
        direction = 1 if lead > 0 else -1
    elif lead * direction <= 0:  # it has made up its whole drift
        direction = 0
    is_outdated = learners != division.learners or direction != division.direction
    if division.divides_steps:
        evened = _evened_share(share, learners)
        is_outdated |= _ratio(evened, division.part.share) > NEW_REPORT_RATIO
    elif direction > 0:
        is_outdated |= share / division.steps_factor * MARGIN > division.size.fraction
    elif direction < 0:
        is_outdated |= _ratio(share, division.share) > NEW_SIZE_RATIO
    if not is_outdated:
        return division
    return _resized(replace(division, share=share, learners=learners, direction=direction))


def at_pace(division: BatchDivision, share: float, duration: float) -> BatchDivision:
    """The division whose steps take about `duration` times as long as those of the run."""
    factor = min(max(duration, 1 / LAST_SIZE_RATIO), LAST_SIZE_RATIO)
    wanted = factor * share / division.steps_factor
    size = min(division.sizes, key=lambda size: _ratio(size.fraction, wanted))
    return replace(division, size=size)


def _resized(division: BatchDivision) -> BatchDivision:
    """Gives it the `part` that is nearest to its share, and a `size` that undoes any drift."""
    sizes = division.sizes
    evened = _evened_share(division.share, division.learners)
    size, part = _part_without_drift(division.script, sizes, evened, division.steps_factor)
    steady = division.share / division.steps_factor
    if division.direction > 0:  # larger steps take longer, so the run catches up
        size = min((x for x in sizes if x.fraction > steady * MARGIN), default=sizes[-1])
    elif division.direction < 0:
        size = max((x for x in sizes if x.fraction * MARGIN < steady), default=sizes[0])
    is_adapted = division.is_adapted or size != division.size
    return replace(division, size=size, part=part, is_adapted=is_adapted)


def _part_without_drift(
    script: ScriptBatch, sizes: tuple[Size, ...], share: float, steps_factor: float
) -> tuple[Size, BatchPart]:
    """The size that is nearest to this share, and its description for the run."""
    wanted = share / steps_factor
    nearest = min(sizes, key=lambda size: _ratio(size.fraction, wanted))
    keeps_steps = wanted >= sizes[0].fraction
    factors = _factors(script, nearest, steps_factor)
    return nearest, BatchPart(
        share=min(1.0, (nearest.fraction if keeps_steps else wanted) * steps_factor),
        batches=nearest.batches,
        rows=nearest.rows,
        script_batches=script.batches,
        script_rows=script.rows,
        limit=script.limit,
        lr_factor=factors.lr,
        momentum_power=factors.momentum_power if script.has_momentum else 1.0,
        decay_factor=factors.weight_decay,
        is_in_order=script.is_in_order,
    )


def _size_for(script: ScriptBatch, rows_max: int | None, fraction: float) -> Size:
    """The batches and rows that come closest to this fraction of the script's step."""
    batches = fraction * script.batches
    wanted = batches * script.rows / script.batches_min
    rows = round(wanted)
    if script.batches > script.batches_min:  # a further batch now and then makes up the rest
        rows = min(rows, math.floor(wanted * (1 + TOLERANCE)))
    rows = min(_fitting_rows(script, rows_max), max(rows, script.rows_min))
    of_rows = rows / script.rows if rows else 1
    batches = min(script.batches, max(script.batches_min, batches / of_rows))
    is_near = abs(round(batches) - batches) <= TOLERANCE * batches
    batches = float(round(batches, 0 if is_near else 2))
    return Size(batches / script.batches * of_rows, batches, rows)


def _fitting_rows(script: ScriptBatch, rows_max: int | None) -> int:
    return min(script.rows, rows_max or script.rows)


def _factors(script: ScriptBatch, size: Size, steps_factor: float) -> OptimizerFactors:
    if not script.has_warmup:
        return factors_without_warmup(script.optimizer, size.fraction)
    return optimizer_factors(script.optimizer, size.fraction, steps_factor)


def _evened_share(share: float, learners: int) -> float:
    """Returns an equal share for a learner about as fast as the others, and otherwise its own."""
    is_equal = learners == 1 or _ratio(share, (1 - share) / (learners - 1)) <= EQUAL_RATIO
    return 1 / learners if is_equal else share


def _ratio(first: float, second: float) -> float:
    """Returns the factor between two positive numbers, which is at least 1."""
    return max(first / second, second / first)
