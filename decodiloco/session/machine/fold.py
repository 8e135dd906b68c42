"""`fold(position, event)`: the only code that moves a script's position."""

from __future__ import annotations

from typing import assert_never

from decodiloco.session.machine import events, pace
from decodiloco.session.machine.events import Origin, RunView
from decodiloco.session.machine.length import SAME_LENGTH_FRACTION, ScriptLength
from decodiloco.session.machine.parts import at_pace, divide, follow, take_batches, with_more_steps
from decodiloco.session.machine.position import Position
from streams.value import replace

ALONE = RunView()
NO_ORIGIN = Origin()


def begin(
    length: ScriptLength,
    run: RunView = ALONE,
    origin: Origin = NO_ORIGIN,
    rows_max: int | None = None,
    kind: type[Position] = Position,
) -> Position:
    """The position of a learner that has joined; with the defaults, that of the script alone.

    `rows_max` is the most rows of a batch that fit on its machine.
    """
    declared = length.accumulation_steps
    position = kind(
        length=length,
        origin=origin,
        division=divide(length.batch, run.stripe[1] - run.stripe[0], run.learners, rows_max),
        learners=run.learners,
        stripe=run.stripe,
        accumulation=min(origin.accumulation or declared, declared),
        epochs_done=length.resumed_epochs,
    )
    return _take_up(replace(position, group=0 if length.draws_batches else position.grain), run)


def fold(position: Position, event: events.Event) -> Position:
    """The position after one event."""
    match event:
        case events.BatchTaken():
            taken = position.epoch_batches + 1
            return replace(position, pending=position.pending + 1, epoch_batches=taken)
        case events.Stepped():
            return _on_stepped(position)
        case events.RunHeard():
            return _on_run_heard(position, event.run)
        case events.Marked():
            return replace(position, periods=event.periods)
        case events.Grouped():
            accumulation = position.accumulation_for(event.size)
            return replace(position, group=event.size, accumulation=accumulation)
        case events.AccumulationBegun():
            return _on_accumulation_begun(position, event.batches)
        case events.EpochBegun():
            return _on_epoch_begun(position)
        case events.EpochRestarted():
            pending = position.pending - position.epoch_batches
            return replace(position, pending=pending, epoch_batches=0, is_read_ahead=False)
        case events.LastBatchTaken():
            return replace(position, has_last_batch=True)
        case events.LoaderEnded():
            return replace(position, is_read_ahead=True)
        case events.EpochEnded():
            return replace(position, epochs_done=position.epoch + 1, is_cut=event.is_cut)
        case events.Divided():
            return _on_divided(position, event)
        case events.Resumed():
            return _take_up(replace(position, periods=event.periods), event.run)
        case _:
            assert_never(event)


def _take_up(position: Position, run: RunView) -> Position:
    """Puts a learner that has made no step yet where it takes up the script."""
    factor = position.division.steps_factor
    own = round(position.origin.batch * factor)
    left_out = round(position.origin.left_out * factor)
    position = replace(position, total=pace.total_of(position, run), left_out=left_out)
    first = pace.first_count(position, own, run)
    resumed = _jumped(replace(position, done=0, step=0), min(own or first, first))
    position = _jumped(resumed, position.total if run.is_finished else first)
    return replace(position, step_before=position.step, resumed_step=resumed.step)


def _on_divided(position: Position, event: events.Divided) -> Position:
    division = divide(event.batch, position.share, position.learners, position.division.rows_max)
    # A number has been handed out, so no earlier mark may follow it.
    position = replace(position, division=division, periods=())
    return position if position.steps else _take_up(position, event.run)


def _on_accumulation_begun(position: Position, batches: int) -> Position:
    if not position.division.script.is_divisible:
        return replace(position, own_batches=batches)
    own, division = take_batches(position.division)
    return replace(position, division=division, own_batches=min(batches, own))


def _on_epoch_begun(position: Position) -> Position:
    epoch = max(position.epochs_done, position.origin.epoch, position.epoch)
    if not position.is_as_alone:
        epoch = position.next_epoch(epoch)
    return replace(
        position,
        epoch=epoch,
        left_out=position.left_out_before(epoch),
        epoch_batches=0,
        epoch_steps=0,
        is_read_ahead=False,
        is_cut=False,
    )


def _on_stepped(position: Position) -> Position:
    """Counts a step of the script. Only a plain loop tells of its batches."""
    step_before = position.step if position.steps else position.resumed_step
    repeats_min = position.repeats
    if position.steps > 1:
        repeats_min = min(repeats_min, position.repeats_min)
    if position.pending or not position.length.is_plain_loop:
        position = _count_batches(position, position.pending or 1)
    elif position.counts_extra_step:
        position = replace(position, extra_steps=position.extra_steps + 1)
    else:
        return replace(position, repeats=position.repeats + 1)
    return replace(
        position,
        repeats=0,
        repeats_min=repeats_min,
        step=max(position.step, position.script_step()),
        step_before=step_before,
        epoch_steps=position.epoch_steps + 1,
    )


def _count_batches(position: Position, batches: int) -> Position:
    # Batches that only complete a step at an epoch's end do not shorten the next epoch.
    counted = batches
    is_unaligned = position.length.has_epochs and not position.is_as_alone
    if batches > 1 and is_unaligned and not position.divides_steps:
        left = position.epoch_end - position.done
        counted = left if 0 < left < batches else batches
    return replace(
        position,
        done=position.done + counted,
        pending=0,
        trained=position.trained + batches,
        surplus=position.surplus + (batches - counted if position.knows_surplus else 0),
        steps=position.steps + 1,
        last_batches=counted,
        is_read_ahead=False,
    )


def _on_run_heard(position: Position, run: RunView) -> Position:
    """Follows the run's end, skips if the learner lags, and adapts its part of the batch."""
    if position.total:
        position = _skip(_follow_end(position, run), run)
    # Near the end, learners drop out of the shares because they have trained their part.
    is_ending = position.total and pace.run_left(position, run) <= pace.drift_max(position, run)
    if not is_ending:
        position = replace(position, learners=run.learners, stripe=run.stripe)
    if pace.is_aiming_at_end(position, run):
        position = _aim_at_end(position, run)
    elif not is_ending:
        lead = pace.lead_of(position, run) / pace.drift_max(position, run)
        division = follow(position.division, position.share, run.learners, lead)
        position = replace(position, division=division)
    return _stretch(position, run) if position.may_stretch and not is_ending else position


def _aim_at_end(position: Position, run: RunView) -> Position:
    """Takes the size at which this learner's remaining steps last as long as those of the run."""
    if not pace.misses_end(position, run):
        return position
    duration = pace.run_left(position, run) / (position.total - position.done)
    return replace(position, division=at_pace(position.division, position.share, duration))


def _stretch(position: Position, run: RunView) -> Position:
    """Stretches the count of a learner that its limit on rows would keep ahead of the run."""
    division = with_more_steps(position.division, position.share)
    if division is position.division:
        return position
    stretched = replace(position, division=division, has_gaps=True)
    total = pace.total_of(stretched, run)
    done = position.done * total // position.total
    left_out = position.left_out * total // position.total
    return replace(stretched, total=total, done=done - done % position.grain, left_out=left_out)


def _follow_end(position: Position, run: RunView) -> Position:
    """Stretches the count to the run's end, which may have moved; at most to the last step."""
    total = max(position.done - position.last_batches + 1, pace.total_of(position, run))
    if total == position.total:
        return position
    stretched = replace(position, total=total, has_gaps=True)
    # A later end takes a plain loop's step back with its progress, so that its schedule fits.
    is_later = total > (1 + SAME_LENGTH_FRACTION) * position.total
    return replace(stretched, step=stretched.script_step()) if is_later else stretched


def _skip(position: Position, run: RunView) -> Position:
    position = replace(position, lag_fraction=pace.lag_fraction_of(position, run))
    # The first step of a loop that accumulates may be short, and so shows no size to skip by.
    target = pace.run_count(position, run) - pace.lag_max(position, run) if run.reports > 1 else 0
    skipped = pace.skipped_towards(position, target)
    done = position.done + skipped
    has_skipped = position.has_skipped or skipped > 0
    position = replace(position, has_skipped=has_skipped, lag=max(0, target - done))
    if run.is_closing:  # the script still makes its last step
        done = max(done, (position.total // position.unit - 1) * position.unit)
    if position.has_last_batch:
        done = max(done, position.epoch_end)
    if run.is_finished:
        done = max(done, position.total)
    return _jumped(position, done)


def _jumped(position: Position, done: int) -> Position:
    """Moves the count to `done` without training, and the script's step with it."""
    has_gaps = position.has_gaps or done != position.done or position.total != position.length.steps
    position = replace(position, done=done, has_gaps=has_gaps)
    return replace(position, step=max(position.step, position.script_step()))
