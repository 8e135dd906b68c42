"""Where a learner is in its script: its epoch, batch and step, and the length of all three.

A learner counts the batches of a plain loop, or the optimizer steps of a trainer. It trains some
and skips those that other learners have trained for it. If it needs more or fewer than the script
has, its count is stretched to that number, and is scaled back for all that the script sees.
"""

from __future__ import annotations

import math
from bisect import bisect_right

from decodiloco.session.machine.events import Origin
from decodiloco.session.machine.length import ScriptLength
from decodiloco.session.machine.parts import BatchDivision
from streams.value import Value


class Position(Value, kw_only=True):
    """Only `fold` makes a new one."""

    length: ScriptLength
    origin: Origin
    division: BatchDivision
    # As last heard. Near the end they stay, since learners drop out when they have trained.
    learners: int
    stripe: tuple[float, float]

    # What the script sees.
    step: int = 0  # its optimizer steps; see `script_step`
    step_before: int = 0  # that before its last step, or before the kill that preceded it
    resumed_step: int = 0  # where its last incarnation was, so that `every` makes up for a gap
    epoch: int = 0  # from 0, whatever the script calls its first

    # This learner's count.
    total: int = 0  # 0 for a script without an end
    done: int = 0  # trained or skipped
    pending: int = 0  # taken, and not yet followed by a step
    has_gaps: bool = False  # whether `done` has ever jumped, or `total` has been stretched

    # What this incarnation has trained.
    trained: int = 0
    surplus: int = 0  # of those, batches that only completed the last step of an epoch
    steps: int = 0  # that came after a new batch
    extra_steps: int = 0  # that came without one, and count all the same
    repeats: int = 0  # reports of its last step after the first, as for a second optimizer
    repeats_min: int = 0  # of the earlier steps
    last_batches: int = 1  # in the last step
    accumulation: int = 1  # batches in a step, as declared
    own_batches: int = 1  # of those that a trainer accumulates for its current step

    # The current epoch. A trainer tells of its epochs, but not of their batches.
    epochs_done: int = 0
    epoch_batches: int = 0  # taken in it
    epoch_steps: int = 0
    left_out: int = 0  # batches of earlier epochs that the script did not want
    has_last_batch: bool = False  # if an estimate has brought it early, the count jumps to the end
    is_cut: bool = False  # the script has left it before its last batch
    is_read_ahead: bool = False  # its loader has ended since the last step on a new batch

    # How it skips.
    periods: tuple[int, ...] = ()  # their multiples are marks, which are never skipped
    group: int = 1  # it skips only whole groups of so many batches; 0 while that is unknown
    has_skipped: bool = False
    lag: int = 0  # batches that marks have kept it from skipping
    lag_fraction: float = 0.0  # see `pace.lag_fraction_of`

    def script_step(self) -> int:
        """How many optimizer steps the script alone would have made by now.

        Its own steps count as they come. Batches that it has skipped count as declared.
        """
        step = self.in_script(self.done - self.stepless) // self.accumulation
        if not (self.has_gaps and self.total):
            return step
        steps_max = self.end if self.length.trainer_steps else self.steps_max
        return max(0, min(step, steps_max))

    def in_script(self, count: int) -> int:
        """Scales a number of this learner's batches to the script's."""
        return count * self.end // self.total if self.total else count

    @property
    def end(self) -> int:
        """The length that the script knows. A trainer is told if the run has an end of its own."""
        if not self.length.trainer_steps:
            return self.length.steps
        return max(1, math.floor(self.total / self.division.steps_factor + 1e-6))

    @property
    def stepless(self) -> int:
        """Batches that have made no step, as after a `continue`. Short steps make it negative."""
        inherited = round(self.origin.stepless * self.division.steps_factor)
        counted = self.trained - self.surplus
        return inherited + counted - self.accumulation * (self.steps + self.extra_steps)

    @property
    def knows_surplus(self) -> bool:
        """A further batch before the first step may have been read ahead, for a step of its own."""
        return self.steps > 0

    @property
    def steps_max(self) -> int:
        """The steps of a plain loop that also steps on each epoch's leftover batches."""
        length = self.length
        epochs, rest = divmod(length.steps, length.pass_batches or length.steps)
        epoch_steps = math.ceil((length.pass_batches or length.steps) / self.accumulation)
        return epochs * epoch_steps + math.ceil(rest / self.accumulation)

    def accumulation_for(self, group: int) -> int:
        """A loop that steps at each of its numbers accumulates within one, whatever it declares."""
        return min(self.accumulation, group)

    @property
    def is_as_alone(self) -> bool:
        """Whether it has taken each of the script's steps so far, so its schedulers are right."""
        return not self.has_gaps

    def has_passed(self, steps: int) -> bool:
        """Whether the last step has brought the script to or past a multiple of `steps`."""
        return self.step_before // steps < self.step // steps

    @property
    def next_batch(self) -> int:
        """This learner's count of the batches before the next one."""
        return self.done + self.pending

    @property
    def has_numbers_left(self) -> bool:
        """For `session.steps()`. None follows the script's last, even if that made no step."""
        return self.next_batch < self.total and not self.has_last_batch

    @property
    def grain(self) -> int:
        """Its count begins, skips and ends at multiples of this, so that steps stay whole."""
        return self.accumulation

    @property
    def unit(self) -> int:
        """The batches that belong together, as far as that is known."""
        return self.group or self.grain

    @property
    def scaled_batch(self) -> int:
        """The script's batches that the count before the next one amounts to."""
        return self.next_batch * self.length.steps // self.total

    @property
    def script_batch(self) -> int:
        """The script's number for the next batch. Its last numbers come once, and last."""
        steps = self.length.steps
        if self.total == steps:
            return self.next_batch
        if self.next_batch + self.unit >= self.total:
            return max(0, steps - self.total + self.next_batch)
        return max(0, min(self.scaled_batch, steps - 2 * self.unit))

    @property
    def progress(self) -> float:
        """How much of the script is done, from 0 to 1; 0 if it has no end."""
        return min(1.0, self.done / self.total) if self.total else 0.0

    @property
    def is_over(self) -> bool:
        if self.length.trainer_steps and self.has_last_batch:  # it has cut its epochs short
            return True
        return 0 < self.total <= self.done

    @property
    def counts_extra_step(self) -> bool:
        """Whether a step without a new batch counts.

        A script with several optimizers may report each of them. So there it counts only if a
        batch that was read ahead still lacks its step, and the last step has had its reports.
        """
        lacks_step = self.epoch_steps * self.accumulation < self.epoch_batches
        is_new = self.is_read_ahead and lacks_step and self.repeats >= self.repeats_min
        return self.length.optimizers == 1 or is_new

    # What the run is told, for the `Origin` of a later learner.

    @property
    def reported_batch(self) -> int:
        return math.ceil(self.done / self.division.steps_factor)

    @property
    def counts(self) -> tuple[int, int, int]:
        """`stepless`, `left_out`, and `accumulation` unless it is the declared one."""
        factor = self.division.steps_factor
        is_declared = self.accumulation == self.length.accumulation_steps
        accumulation = 0 if is_declared else self.accumulation
        # Until its group is known, a loop may seem to make short steps.
        stepless = round(self.stepless / factor) if self.group else self.origin.stepless
        return stepless, round(self.left_out / factor), accumulation

    # Schedules. They go back with the progress if the run's end is moved.

    @property
    def schedule_steps(self) -> float:
        """The script's optimizer steps, for a scheduler that is declared to go by them."""
        return (self.done - self.stepless) // self.accumulation * self.length.steps / self.total

    def schedule_progress(self, period: int) -> float:
        """The progress of a scheduler that the script steps after each `period` batches."""
        if period != self.accumulation or not self.total:
            return self.progress
        return min(1.0, (self.done - self.stepless) / self.total)

    # Parts.

    @property
    def share(self) -> float:
        """This learner's fraction of the throughput of all learners."""
        return self.stripe[1] - self.stripe[0]

    @property
    def divides_steps(self) -> bool:
        """Whether this learner makes only some of the script's steps.

        That includes a trainer whose number of steps is only an estimate.
        """
        return self.division.divides_steps or self.length.batch.limit == "groups"

    @property
    def own_fraction(self) -> float:
        """The fraction of its count that this learner trains itself."""
        if not self.divides_steps:
            return 1.0
        return min(1.0, self.share / self.division.size.fraction / self.division.steps_factor)

    @property
    def own_steps(self) -> float:
        """This learner's optimizer steps for each one of the script."""
        return self.own_fraction * self.division.steps_factor

    @property
    def may_stretch(self) -> bool:
        """Whether it may take more steps than it has begun with, to make up for a limit on rows."""
        has_steps_left = self.done + self.unit < self.total and not self.has_last_batch
        return bool(self.division.rows_max) and has_steps_left

    @property
    def may_aim_at_end(self) -> bool:
        """Equal learners that have kept their parts do not, or noise would choose their batches."""
        depends_on_timing = self.division.is_adapted or self.has_gaps
        has_steps_left = self.done < self.total
        return depends_on_timing and has_steps_left and self.learners > 1 and not self.divides_steps

    @property
    def has_fewest_rows(self) -> bool:
        """Whether its batch is split, and cannot become any smaller."""
        size = self.division.size
        return bool(size.rows) and size == self.division.sizes[0]

    # Epochs.

    def epoch_start(self, epoch: int) -> int:
        """The count at which an epoch begins, if none before it was cut short."""
        length = self.length
        if epoch >= length.epochs and not length.trainer_steps:  # see `epochs_max`
            return self.total
        epoch_steps = (length.trainer_steps or length.batches) / length.epochs
        start = math.ceil(epoch * epoch_steps * self.total / (length.steps or 1) - 1e-6)
        return start if length.has_leftovers else start + -start % self.grain

    def in_passes(self, count: int) -> float:
        """The passes over the data that so many of this learner's batches amount to."""
        return count / self.division.steps_factor / (self.length.pass_batches or math.inf)

    def epoch_at(self, count: int) -> int:
        """The epoch that the batch after `count` others belongs to."""
        epochs = range(1, self.epochs_max)
        return bisect_right(epochs, count + self.cut_batches, key=self.epoch_start)

    @property
    def epochs_max(self) -> int:
        """The epochs that the count reaches. Cut epochs leave a trainer steps for further ones."""
        if not (self.length.trainer_steps and self.has_cuts):
            return math.ceil(self.length.epochs)
        count = self.total + self.left_out_before(self.epochs_done)
        return math.ceil(self.length.epochs * count / self.total - 1e-6)

    @property
    def has_cuts(self) -> bool:
        """Whether the script has left any epoch early."""
        return self.is_cut or self.cut_batches > 0

    @property
    def cut_batches(self) -> int:
        """Batches that no learner will count, since the script has left their epoch."""
        return self.left_out

    @property
    def cut_steps(self) -> int:
        """`cut_batches` in a trainer's own steps."""
        return self.cut_batches * self.length.steps // self.total

    def step_in_epoch(self, epoch: int, epoch_steps: int) -> int:
        """The number of a trainer's next step within its epoch; a stream has 0 `epoch_steps`."""
        if not epoch_steps:
            begun = self.epoch_start(epoch) - self.cut_batches if self.has_cuts else 0
            return self.step - self.in_script(begun)
        return min(self.script_batch + self.cut_steps - epoch * epoch_steps, epoch_steps - 1)

    def left_out_before(self, epoch: int) -> int:
        """What `left_out` becomes when this epoch begins.

        An epoch that was not cut may end by an estimate, and the next one makes up for its error.
        """
        if not self.is_cut:
            return self.left_out
        return max(self.left_out, self.epoch_start(epoch) - self.next_batch)

    def next_epoch(self, done: int) -> int:
        """The script's epoch for a learner that has ended `done` epochs itself."""
        if not self.total:
            return done
        return min(max(done, self.epoch_at(self.done)), self.epochs_max - 1)

    @property
    def has_epochs_left(self) -> bool:
        return self.epochs_done < self.length.epochs

    @property
    def is_last_epoch(self) -> bool:
        return self.epoch + 1 >= self.length.epochs

    @property
    def epoch_end(self) -> int:
        """The count at which the current epoch ends."""
        return self.epoch_start(self.epoch + 1) - self.left_out

    @property
    def epoch_length(self) -> int:
        """The batches of the current epoch in the script alone; 0 for a stream."""
        length = self.length
        return min(length.pass_batches, length.steps - self.epoch * length.pass_batches)

    def batches_left(self, is_read_in_background: bool) -> int:
        """Estimates how many more batches this learner takes in this epoch; below 1 at its end.

        With divided steps they fill whole steps, unless another thread reads them.
        """
        left = math.ceil((self.epoch_end - self.done) * self.own_fraction - 1e-6)
        if self.divides_steps and self.accumulation > 1:
            left += -(self.epoch_batches - self.pending + left) % self.accumulation
        elif self.divides_steps and not is_read_in_background:
            # It may accumulate without saying so.
            left += -left % self.last_batches
        return left - self.pending

    def is_within_step(self, is_read_in_background: bool) -> bool:
        """Whether the script has taken some, but not all, batches of an optimizer step."""
        if self.accumulation > 1:
            return bool(self.epoch_batches % self.accumulation)
        return bool(self.pending) and not is_read_in_background
