"""What a script tells the run with each delta: its speed, and figures to compare learners by."""

from __future__ import annotations

import math
import zlib
from collections.abc import Sequence
from typing import Any

from decodiloco.errors import warn
from decodiloco.learner.inner_rate import InnerRate
from decodiloco.session.machine.length import ScriptLength
from decodiloco.session.machine.position import Position
from decodiloco.session.step_times import PROPORTIONAL_SPEEDUP, SizeProbe, StepTimes, TimedStep
from streams.event_parts import (
    NO_COUNTS,
    RATE_SECTIONS,
    SCHEDULES_MAX,
    BatchPart,
    ScriptCounts,
    ScriptWork,
)

FIRST_STEPS = 3  # they come before any merge


class WorkReport:
    """Collects a `ScriptWork` from step to step."""

    def __init__(
        self, length: ScriptLength, optimizers: Sequence[Any], shares_device: bool
    ) -> None:
        self.probe: SizeProbe | None = None  # only in the learners that begin the run
        self._counts: ScriptCounts | None = None  # of a plain loop, unless all are as declared
        self._length = length
        self._shares_device = shares_device  # with another learner, which lowers its speed
        self.times = StepTimes()
        self._first_losses: list[float] = []  # of the first FIRST_STEPS steps
        self._rate = InnerRate(optimizers)
        self._section = 0  # the current one of RATE_SECTIONS equal parts of the run
        self._rates: list[float] = []  # the lowest and the highest learning rate in that section
        self._last_rate = 0.0  # 0 until the scheduler is placed

    @property
    def is_probing(self) -> bool:
        """Whether the current step counts for the `SizeProbe`."""
        return self.probe is not None and self.probe.is_running

    def note_rate(self, progress: float, is_placed: bool) -> None:
        """Widens the range of learning rates of the current section by this step's.

        A scheduler that is not placed at the run's step yet counts for section 0, which is not
        compared.
        """
        section = int(progress * RATE_SECTIONS) if is_placed else 0
        rate = self._rate.current
        self._last_rate = rate if is_placed else 0.0
        rates = [rate, *(self._rates if section == self._section else ())]
        self._section = section
        self._rates = [min(rates), max(rates)]

    def note_step(self, step: TimedStep, loss: float) -> None:
        """Notes a step's time and loss, and warns if SGD's loss seems to be a sum over rows."""
        self.times.note(step)
        self._first_losses = [*self._first_losses, loss][:FIRST_STEPS]
        if not (self.probe and self.probe.is_running):
            return
        self.probe.note(step, loss)
        is_sgd = self._length.batch.optimizer == "SGD"  # others ignore the gradient's scale
        if is_sgd and self.probe.is_loss_summed:
            warn(
                "the loss seems to be a sum over the batch, so SGD takes shorter steps on a part "
                "of it; use the mean times the script's batch size, or remove split_batches"
            )

    def note_counts(self, position: Position, reads_ahead: bool, totals: tuple[float, ...]) -> None:
        """Notes what a later learner needs to count as this one; `totals` are the schedulers'.

        Batches that a loop has read ahead will still get their steps.
        """
        stepless, left_out, accumulation = position.counts
        stepless = 0 if reads_ahead else stepless
        totals = totals if len(totals) <= SCHEDULES_MAX else ()
        values = stepless, left_out, accumulation, totals
        if values != (self._counts.values if self._counts else NO_COUNTS):
            self._counts = ScriptCounts(
                stepless=stepless, left_out=left_out, accumulation=accumulation, schedules=totals
            )

    def work(self, part: BatchPart, position: Position, end_tokens: int | None) -> ScriptWork:
        """Returns the figures to report with a step, for a run of `end_tokens`."""
        speedup = self.probe.speedup if self.probe else 0.0
        speed = self.times.speed
        # Otherwise the script alone would have a throughput that this learner has not seen.
        is_as_alone = part.rows == part.script_rows or speedup >= PROPORTIONAL_SPEEDUP
        can_estimate = speed and is_as_alone and not self._shares_device
        return ScriptWork(
            speed=speed,
            alone_seconds=(end_tokens or self._length.tokens) / speed if can_estimate else 0.0,
            part=part,
            data=self._length.data,
            draws=self._first_batches_checksum() if self._length.draws_batches else 0,
            section=self._section,
            rate_min=self._rates[0],
            rate_max=self._rates[1],
            step=position.reported_batch,
            epoch=position.epoch,
            counts=self._counts,
            # On a shared device, a step's time says more about the neighbours than about its rows.
            split_speedup=0.0 if self._shares_device else speedup,
            global_step=position.step,
            rate=self._last_rate,
        )

    def _first_batches_checksum(self) -> int:
        """A checksum of the first batches' losses; 0 if it has none."""
        is_telling = len({*filter(math.isfinite, self._first_losses)}) == FIRST_STEPS
        return zlib.crc32(repr(self._first_losses).encode()) * is_telling
