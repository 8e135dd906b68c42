"""Compares the steps of a script alone with those of its learners: rates, rows and evaluations."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from itertools import combinations
from typing import NamedTuple

from decodiloco.launch.check.outcomes import Outcome
from decodiloco.session.check.trace import Step, Trace

NEAR_STEPS = 3  # a learner that divides the steps knows its place only so well
WRONG_STEPS_MIN = 3  # a restarted scheduler needs two steps to find its place
STOP_STEPS_MAX = 10  # between the last step alone and in the run
REPEATED_FRACTION_MIN = 0.4  # of rows, above what the script repeats alone
ROWS_RATIO_MAX = 1.6  # a kill repeats some steps
MEAN_TOLERANCE = 0.02  # the last batch may be short
PART_OF_MEAN_MAX = 0.7
LOSS_STEPS = 3  # the first ones, before learning has changed the loss
LOSS_RATIO_MIN = 1.35  # between all first losses alone and all in the run


class _WrongRate(NamedTuple):
    """A learner's learning rate at a step, and the one that the script has there alone."""

    step: Step
    rate: float
    expected: float


def training_differences(alone: Trace, run: Outcome) -> Iterator[str]:
    """Warnings about learning rates, rows, evaluations and length, each with its remedy."""
    yield from _wrong_rates(alone, run)
    yield from _repeated_rows(alone, run)
    yield from _wrong_evaluations(alone, run)
    yield from _wrong_end(alone, run)
    yield from _wrong_mean_loss(alone, run)


def loss_differences(alone: Trace, run: Outcome) -> Iterator[str]:
    """Notes a loss that changes with the number of rows in a batch, as a sum does.

    It compares the first losses of the script `alone` with those of the `run`, if the learners
    there split each batch. This may be harmless, since only SGD follows the scale of the loss.
    """
    expected = _first_losses([alone])
    losses = _first_losses([trace for trace in run.traces if not trace.is_restart])
    if not (expected and losses):
        return
    if not _is_split(alone, run) or min(*expected, *losses) <= 0:
        return
    # Above 1 if the two ranges of losses do not overlap, whichever of them is the higher.
    gap_ratio = max(min(expected) / max(losses), min(losses) / max(expected))
    if gap_ratio > LOSS_RATIO_MIN:
        yield (
            f"the first training loss is {expected[0]:.3g} alone and {losses[0]:.3g} on a part of "
            "the batch; take the mean over the rows that the step gets, not a sum or a division "
            "by the whole batch size"
        )


def _first_losses(traces: Sequence[Trace]) -> list[float]:
    steps = (step for trace in traces for step in trace.steps[:LOSS_STEPS])
    return [step.loss for step in steps if step.loss is not None]


def _is_split(alone: Trace, run: Outcome) -> bool:
    """Whether some learner's first step has fewer rows than that of the script alone."""
    firsts = [trace.steps[0] for trace in (alone, *run.others) if trace.steps]
    return any(len(step.rows) < len(firsts[0].rows) for step in firsts)


def _wrong_rates(alone: Trace, run: Outcome) -> Iterator[str]:
    """Reports the largest difference of the first learner whose learning rates are wrong."""
    for trace in (*run.others, *run.main):
        wrong = [found for step in trace.steps if (found := _wrong_rate(step, alone))]
        if len(wrong) < WRONG_STEPS_MIN:
            continue
        step, rate, expected = max(wrong, key=lambda found: abs(found.rate - found.expected))
        when = " after its restart" if trace.is_restart else ""
        yield (
            f"the learning rate at step {step.shown:,} is {expected:.6g} alone and {rate:.6g} in "
            f"learner {trace.learner}{when}; pass `scheduler=` to join, or compute the rate from "
            "`session.global_step` and not from a count of your own"
        )
        return


def _wrong_rate(step: Step, alone: Trace) -> _WrongRate | None:
    """Compares a learner's learning rates at one step with those of the script `alone`.

    Returns the first rate of a parameter group that is outside the range which the script alone has
    at nearby steps, or None if all fit.
    """
    near = [other for other in alone.steps if abs(other.number - step.number) <= NEAR_STEPS]
    of_epoch = [other for other in alone.steps if other.epoch == step.epoch]
    if all(other.rates == of_epoch[0].rates for other in of_epoch):  # a schedule by epoch
        near += of_epoch
    near.sort(key=lambda other: abs(other.number - step.number))
    for group, rate in enumerate(step.rates):
        expected = [other.rates[group] for other in near if group < len(other.rates)]
        if not expected:
            continue
        is_close = any(math.isclose(rate, other, rel_tol=1e-6) for other in expected)
        is_between = min(expected) <= rate <= max(expected)
        if not (is_close or is_between):
            return _WrongRate(step, rate, expected[0])
    return None


def _repeated_rows(alone: Trace, run: Outcome) -> Iterator[str]:
    """Finds rows that are trained on twice: by two learners, or again after a restart."""
    expected = sum(len(step.rows) for step in alone.steps)
    rows = sum(len(step.rows) for trace in run.traces for step in trace.steps)
    if not expected:
        return
    first_starts = [trace for trace in run.traces if not trace.is_restart]
    # A small dataset repeats rows by chance. Measure that between the even and the odd ones of
    # the first eight steps alone.
    by_chance = _repeated_fraction(alone.steps[0:8:2], alone.steps[1:8:2])
    advice = "seed the generator that draws them with `SEED + session.incarnation`, after the join"
    for learner, other in combinations(first_starts, 2):
        repeated = _repeated_fraction(learner.steps[:2], other.steps[:2])
        if repeated > by_chance + REPEATED_FRACTION_MIN:
            if alone.has_loader:
                advice = "train on the loader that `session.epochs()` hands out, and on no other"
            yield f"learners {learner.learner} and {other.learner} train on the same rows; {advice}"
            return
    if run.was_restarted and not alone.has_loader:
        first, restarted = run.main[:2]
        repeated = _repeated_fraction(first.steps[:4], restarted.steps[:4])
        if repeated > by_chance + REPEATED_FRACTION_MIN:
            yield f"a restarted learner trains on its first rows again; {advice}"
    if rows > ROWS_RATIO_MAX * expected:
        yield (
            f"the learners train on {rows / expected:.1f} times the rows of the script alone; draw "
            "`session.batch_size(BATCH_SIZE)` rows for each step, or remove `split_batches`"
        )


def _repeated_fraction(steps: Sequence[Step], other_steps: Sequence[Step]) -> float:
    """Of the rows in the smaller group of steps, the fraction that is in the other too."""
    rows = [row for step in steps for row in step.rows]
    other_rows = [row for step in other_steps for row in step.rows]
    fewer, more = sorted((rows, other_rows), key=len)
    known = {*more}
    return sum(row in known for row in fewer) / (len(fewer) or 1)


def _wrong_evaluations(alone: Trace, run: Outcome) -> Iterator[str]:
    """Finds evaluations that bypass the session, or that a learner does at most half as often."""
    if alone.own_evaluation:
        yield (
            f"{alone.own_evaluation} evaluates outside the session, so in a run it measures one "
            "learner's weights and not the merged model; write `session.evaluate(validate)`"
        )
    expected = len(alone.evaluations)
    of_main = sum(len(trace.evaluations) for trace in run.main)
    most_of_one_start = max((len(trace.evaluations) for trace in run.traces), default=0)
    count = max(of_main, most_of_one_start)
    if expected > 1 and 2 * count <= expected:
        yield (
            f"the script evaluates {expected} times alone, and {count} times in a learner; write "
            "`session.every(n)` in place of a test of your own count"
        )


def _wrong_mean_loss(alone: Trace, run: Outcome) -> Iterator[str]:
    """Warns of a script that divides an epoch's summed loss by the whole dataset's length.

    A learner sees only its part of the data, so such a mean is too small there. It is recognized as
    a variable (of `epoch_numbers`) that equals the first epoch's mean loss in the script `alone`,
    and is clearly less in a learner.
    """
    if not (alone.has_loader and run.others):
        return
    other = run.others[0]  # the main learner takes a few larger batches, to time them
    for name in alone.epoch_numbers:
        ratio = _ratio_to_mean_loss(name, alone)
        # A mean has the ratio 1. But the check's epoch covers only `pass_fraction` of the data,
        # so a sum that is divided by the whole dataset's length has that fraction as its ratio.
        mean_ratios = 1.0, alone.pass_fraction
        is_mean = any(math.isclose(ratio, mean, rel_tol=MEAN_TOLERANCE) for mean in mean_ratios)
        ratio_in_learner = _ratio_to_mean_loss(name, other)
        if is_mean and 0 < ratio_in_learner < PART_OF_MEAN_MAX * ratio:
            yield (
                f"`{name}` is {alone.epoch_numbers[name]:.3g} after the first epoch alone, and "
                f"{other.epoch_numbers[name]:.3g} in a learner, which sees only its part of "
                "the data; divide by the rows or batches that the loop has counted"
            )


def _ratio_to_mean_loss(name: str, trace: Trace) -> float:
    """A variable divided by the first epoch's mean loss; 0 if either is unknown."""
    first_epoch = (step for step in trace.steps if step.epoch == trace.steps[0].epoch)
    losses = [step.loss for step in first_epoch if step.loss]
    return trace.epoch_numbers.get(name, 0) * len(losses) / (sum(losses) or math.inf)


def _wrong_end(alone: Trace, run: Outcome) -> Iterator[str]:
    """Finds a training that ends at another step in the run than alone."""
    lasts = [trace.steps[-1] for trace in run.traces if trace.steps]
    if not (lasts and alone.steps):
        return
    expected = alone.steps[-1]
    last = max(lasts, key=lambda step: step.number)
    if abs(last.number - expected.number) > STOP_STEPS_MAX:
        yield (
            f"the training ends at step {expected.shown:,} alone, and at step {last.shown:,} in "
            "the run; test `session.global_step` for a limit, and keep a patience in `state`"
        )
