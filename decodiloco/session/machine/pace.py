"""Keeps a learner's count near the run's: what the tokens of all learners amount to.

A learner that is further from the run than `drift_max` changes its part of the batch, and one that
is behind by more than `lag_max` skips batches. One that divides the steps tolerates no lag, and so
skips all the time. Near the end the drift is made up, so that no learner idles.
"""

from __future__ import annotations

import math
from functools import partial

from decodiloco.session.machine.events import RunView
from decodiloco.session.machine.length import SAME_LENGTH_FRACTION
from decodiloco.session.machine.position import Position

# A learner may begin H steps ahead, and hears of the others late. So it may drift from the run by H
# steps, or this many, before its part changes, and by LAG_CYCLES times that before it skips.
DRIFT_STEPS_MIN = 8
LAG_CYCLES = 2
FIRST_CYCLES = 3  # one that it may train alone, and two until the others' pace is known
DRIFT_SECONDS = 2.0  # for a learner with short steps to make up a delay; then: its part changes
DRIFT_FRACTION_MAX = 0.1  # of all steps, for that time
LAG_FRACTION_MIN = 0.25  # of the steps left, so that a learner that skips ends with the others
LAST_DRIFTS = 4  # so many times its drift before the end, a learner begins to make that up
# Its size stays while it would end within so many steps of the run, or this fraction of those left.
END_ERROR_STEPS = 2
END_ERROR_FRACTION = 0.2
# After a pause of more steps than both of these, only the last missed mark is made up for.
FAR_STEPS = 100
FAR_FRACTION = 0.1  # of all steps


def total_of(position: Position, run: RunView) -> int:
    """The length of this learner's count: the script's, stretched to the run's end and its rows."""
    length = position.length
    if not length.steps:
        return 0
    stretch = (run.end_tokens or length.tokens) / (length.tokens or 1) if length.tokens else 1
    if run.merges_left is not None:
        left = run.merges_left * run.inner_steps / run.fragments
        by_merges = run.tokens / (length.tokens or 1)
        by_merges += left * position.last_batches / position.own_fraction / length.steps
        stretch = min(stretch, by_merges) if run.end_tokens else by_merges
    if abs(stretch - 1) <= SAME_LENGTH_FRACTION:
        stretch = 1
    total = max(1, math.ceil(length.steps * stretch * position.division.steps_factor - 1e-6))
    return total if total == length.steps else total + -total % position.grain


def run_count(position: Position, run: RunView) -> int:
    """The count that the tokens of all learners amount to."""
    return int(run.progress * position.total + 1e-6)


def run_left(position: Position, run: RunView) -> int:
    return position.total - run_count(position, run)


def drift_max(position: Position, run: RunView) -> int:
    """How far this learner may be from the run's count before its part changes."""
    steps = max(DRIFT_STEPS_MIN, run.inner_steps) * position.last_batches
    in_time = DRIFT_SECONDS * run.steps_per_second * position.last_batches
    return max(steps, int(min(in_time, DRIFT_FRACTION_MAX * position.total)))


def lead_of(position: Position, run: RunView) -> int:
    """How far this learner is ahead of the run."""
    lead = position.done - run_count(position, run) if position.total else 0
    # At first the others' tokens are not reported yet, so every learner seems to be ahead.
    is_known = run.reports > FIRST_CYCLES * run.inner_steps
    return lead if is_known else min(0, lead)


def is_aiming_at_end(position: Position, run: RunView) -> bool:
    """Whether this learner chooses its size so as to end with the run."""
    left = min(run_left(position, run), position.total - position.done)
    return position.may_aim_at_end and left <= LAST_DRIFTS * drift_max(position, run)


def misses_end(position: Position, run: RunView) -> bool:
    """Whether its last step would come clearly before or after the run's, at its current size."""
    division = position.division
    step_duration = division.size.fraction * division.steps_factor / position.share
    left = max(0, run_left(position, run))
    error = abs((position.total - position.done) * step_duration - left)
    return error > max(END_ERROR_STEPS * position.last_batches, END_ERROR_FRACTION * left)


def lag_max(position: Position, run: RunView) -> int:
    """How far this learner may be behind the run before it skips."""
    if position.divides_steps:
        return 0
    lag = LAG_CYCLES * drift_max(position, run)
    if position.has_skipped:
        lag = min(lag, int(position.lag_fraction * run_left(position, run)))
    # No smaller size can make up a lag that is longer than the rest of the run.
    if position.has_fewest_rows and is_aiming_at_end(position, run):
        tolerated = END_ERROR_STEPS * position.last_batches
        lag = min(lag, max(0, run_left(position, run)) + tolerated)
    return lag


def lag_fraction_of(position: Position, run: RunView) -> float:
    """`lag_max` over the run's remaining count. It stays from the first skip on.

    A limit that then fell at once would skip many steps in a row.
    """
    if position.has_skipped:
        return position.lag_fraction
    return max(LAG_FRACTION_MIN, lag_max(position, run) / max(1, run_left(position, run)))


def first_count(position: Position, own: int, run: RunView) -> int:
    """Where a learner begins: at the run's count, but not before the `own` that it has reported.

    A restarted learner that has missed a mark begins just before the last such mark instead.
    """
    reached = run_count(position, run)
    missed = _last_mark(position, reached)
    first = missed - 1 if 0 < own < missed else max(own, reached)
    first = min(first + -first % position.grain, position.total - 1)
    return max(0, first - first % position.grain)


def skipped_towards(position: Position, target: int) -> int:
    """How many batches to skip on the way to `target`. Never a mark, or the last step."""
    if not position.group:
        return 0
    # A loop over numbers may alternate by `step % 2`.
    grain = position.group * (2 if position.length.draws_batches else 1)
    return max(0, _next_stop(position, target) - position.done) // grain * grain


def _next_stop(position: Position, target: int) -> int:
    """The count to skip to: `target`, or an earlier mark, or the last step."""
    target = min(target, position.total - position.group)
    is_far = target - position.done > max(FAR_STEPS, math.floor(FAR_FRACTION * position.total))
    if is_far:
        mark = _last_mark(position, target)
        return mark if mark >= position.done else target
    return next(filter(partial(_is_mark, position), range(position.done, target)), target)


def _is_mark(position: Position, count: int) -> bool:
    """Whether the script evaluates or saves at this count."""
    if position.length.draws_batches:  # by `step % n` or by `(step + 1) % n`
        return any(-(count // position.group) % period <= 1 for period in position.periods)
    step = position.in_script(count)
    before = position.in_script(count - 1)
    return any(before // period < step // period for period in position.periods)


def _last_mark(position: Position, count: int) -> int:
    """The first count with the script's last multiple of a period up to `count`, or 0."""
    step = position.in_script(count)
    mark = max((step - step % period for period in position.periods), default=0)
    return -(-mark * position.total // position.end) if mark else 0
