"""Which part of a script's work this learner takes.

A `Session` has one of two policies: `OwnLength` leaves epochs, schedule and end to the loop, and
`SharedLength` divides them between the learners.
"""

from __future__ import annotations

import math
import random
import signal
from bdb import BdbQuit
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from typing import Any

import numpy as np
import torch
from blake3 import blake3

from decodiloco.config.changes import changed_settings
from decodiloco.learner.device_link import compute_device, is_capturing, is_gpu, synchronize
from decodiloco.learner.inner_rate import InnerRate
from decodiloco.learner.machine.state import LeaveReason
from decodiloco.learner.membership import Member
from decodiloco.learner.step_hook import with_hooks
from decodiloco.process.launch import Launch
from decodiloco.process.signals import handle_sigterm
from decodiloco.session import warn
from decodiloco.session.data_order import (
    DataShard,
    DataSource,
    LoaderPasses,
    ResumableBatches,
    ShardedBatches,
)
from decodiloco.session.length import SAME_LENGTH_SHARE, ScriptLength
from decodiloco.session.parts import TIMED_STEPS, BatchDivision, ScriptBatch, is_summed
from decodiloco.session.schedules import MISSED_CALLS_MAX, scale_rates
from decodiloco.session.step_numbers import StepCounter
from decodiloco.session.stripes import Stripe, StripedBatches, StripeSource
from streams.errors import RunForked, UsageError
from streams.event_parts import RATE_SECTIONS, BatchPart, ScriptWork

# Two steps show how a loop steps its scheduler. Late in a run they must not have the first rate.
OBSERVED_STEPS, OBSERVED_RATE_SHARE = 2, 0.01
SAME_STEPS_SHARE = 0.15  # rounded rows leave about this much
SLACK_CYCLES = 2  # times H: a learner may begin H steps ahead, and hears of the others late


class OwnLength:
    """The policy of a loop that keeps its own length, schedule and data: it changes nothing.

    Its methods are all that a `Session` asks of a policy. `SharedLength` describes them.
    """

    scales_rates = False  # whether the optimizers follow a change of `training.lr`
    handles_sigterm = False  # or else the script has a handler, or is left without one
    is_hooked = False  # whether the last step has called an optimizer's hooks

    def __init__(self, member: Member, length: ScriptLength | None = None) -> None:
        self.member, self.length = member, length or ScriptLength()

    @property
    def progress(self) -> float:
        return self.member.view.progress or 0.0

    def next_epoch(self, done: int) -> int:
        return done

    def is_epoch_over(self, epoch: int) -> bool:
        return False

    def deal(
        self, data: DataSource, cursor: Any, use_state: bool, repeats: int
    ) -> ResumableBatches:
        return ResumableBatches(data, self.member.view.slot, cursor, use_state)

    def rate_factor(self) -> float:
        return 1.0

    def work(self, tokens: int, loss: float, draws: int) -> tuple[int, ScriptWork | None]:
        return tokens, None

    def stepping(self, leave: LeaveReason | None) -> AbstractContextManager[LeaveReason | None]:
        return nullcontext(leave)

    def leaving(self, reason: LeaveReason) -> AbstractContextManager[Any]:
        return nullcontext()

    def note_hold(self) -> None:
        pass

    def note_error(self, error: BaseException | None) -> None:
        pass


class SharedLength(OwnLength):
    """The policy of a script whose length the learners share. It tells the launcher each stage."""

    def __init__(
        self,
        member: Member,
        length: ScriptLength,
        optimizers: Sequence[Any],
        rows_max: int | None,
        rank_share: float,
    ) -> None:
        """`rank_share` is this rank's fraction of the learner's tokens."""
        super().__init__(member, length)
        self.optimizers = optimizers
        self.steps = 0  # of this incarnation
        self.slowed_steps = 0  # its first ones have only OBSERVED_RATE_SHARE of the learning rate
        self.hooks = ExitStack()  # of the optimizers, until the learner leaves
        self._launch = Launch.read()
        self._has_sigterm = False  # the next step leaves
        self._was_extended = False  # a later end has put the run back into an earlier epoch
        self._has_marked_end = False  # the launcher counts ranks, and a session may leave twice
        self.rows_max, self._rank_share = rows_max, rank_share
        self.taken_batches = length.batch.batches  # for the current step
        self.taken_rows: list[int] = []  # of each of them, if rows are divided
        self._owed_tokens = 0.5  # what rounding has left over
        self._losses: deque[tuple[int, float]] = deque(maxlen=2 * TIMED_STEPS + 2)  # with rows
        self._rate, self._rates = InnerRate(optimizers), (-1, 0.0, 0.0)  # a section, and its range
        self._is_seeded = False
        self.counter: StepCounter | None = None  # where the batch can be divided
        self.divide(length.batch)
        if length.steps and length.batch.is_divisible:
            self.counter = StepCounter(SLACK_CYCLES * member.opened.inner_steps)
            self.counter.resume(0, self.run_step)
        held = (x for each in optimizers for group in each.param_groups for x in group["params"])
        self._device = compute_device(next(held))
        self._hooked_step = 0  # the last one whose rates the hooks could scale
        self._launch.mark("joined", _identity_of(self._device))
        if member.view.is_finished:
            self._launch.mark("finished")
            return
        with suppress(UsageError):  # without hooks, a changed rate gets a warning instead
            for optimizer in [with_hooks(each) for each in optimizers]:
                scale_rates(optimizer, self._scaling, self.hooks)
            has_rates = "lr" in optimizers[0].param_groups[0]
            self.scales_rates = member.opened.training.script_lr is not None and has_rates
        self.handles_sigterm = handle_sigterm(self._on_sigterm)

    @property
    def progress(self) -> float:
        """By the counter while that is near the run, so that schedules and epochs are exact."""
        counter, progress = self.counter, self._run_progress
        if counter and progress < 1 and abs(self.run_step - counter.done) <= counter.slack:
            return counter.done / self.run_steps
        return progress

    @property
    def run_steps(self) -> int:
        """The script's steps, or those of another end. A loop by steps keeps its numbers."""
        length = self.length
        is_kept = not (length.trainer_steps or length.pass_batches)
        is_kept |= abs(self._stretch - 1) <= SAME_LENGTH_SHARE
        return length.steps if is_kept else math.ceil(length.steps * self._stretch)

    @property
    def run_step(self) -> int:
        return int(self._run_progress * self.run_steps + 1e-6)

    @property
    def steps_done(self) -> int:
        """A trainer's `global_step`."""
        assert self.counter is not None
        return self.run_steps if self.member.view.is_finished else self.counter.done

    @property
    def _run_progress(self) -> float:
        """From 0 to 1. Without an end: of the script's length."""
        view = self.member.view
        if view.progress is None and self.length.tokens:
            return min(1.0, view.run_tokens / self.length.tokens)
        return view.progress or 0.0

    @property
    def own_steps(self) -> float:
        """This learner's steps for each one of the script."""
        part, (low, high) = self.division.part, self._stripe
        if not self.counter:
            return high - low
        return part.steps if part and abs(part.steps - 1) > SAME_STEPS_SHARE else 1.0

    def batches_left(self, epoch: int) -> int:
        """An estimate of this learner's, after its last step."""
        epochs = epoch + 1 - self.progress * self.length.epochs
        stretch = self.run_steps / self.length.steps
        return math.ceil(epochs * self.length.pass_batches * stretch * self.own_steps - 1e-6)

    def epochs_beyond(self, epoch: int) -> int:
        """How many later ones the run had begun H steps ago. Any learner may lag that much."""
        progress = self.progress - self.member.opened.inner_steps / self.run_steps
        return int(progress * self.length.epochs) - epoch

    def next_epoch(self, done: int) -> int:
        """The script's epoch, from 0, for a learner that has ended `done` epochs itself."""
        was_extended, self._was_extended = self._was_extended, False
        return self._epoch_from(0 if was_extended else done) if self.length.batches else done

    def is_epoch_over(self, epoch: int) -> bool:
        """Also when a later end has put the run back into an earlier one."""
        return self._was_extended or self._epoch_from(epoch) > epoch

    def deal(
        self, data: DataSource, cursor: Any, use_state: bool, repeats: int
    ) -> ResumableBatches:
        """This learner's batches, without end. A function gives each slot its own loader."""
        view, is_shared = self.member.view, isinstance(data, Iterable)
        tokens = round(self.length.pass_batches * self.length.batch_tokens) or math.inf
        seed = self.member.opened.script.seed
        learners = max(self.member.opened.learners_min, self.member.opened.quorum)

        def run_passes() -> float:
            view = self.member.view
            return (view.run_tokens + view.skipped_tokens) / tokens

        def stripe() -> Stripe:
            if not is_shared:
                return Stripe(0.0, 1.0, self.division.rows, 0.0)
            return Stripe(*self._stripe, self.division.rows, run_passes())

        if self.length.batch.rows or (view.stripe and is_shared and LoaderPasses(data).can_choose):
            steps = SLACK_CYCLES * self.member.opened.inner_steps
            source = StripeSource(self.length, stripe, self.taken_rows.append, steps, repeats)
            return StripedBatches(data, 0 if is_shared else view.slot, cursor, source).seeded(seed)
        if not is_shared:
            return ResumableBatches(data, view.slot, cursor, use_state).seeded(seed)
        shard = DataShard(
            view.slot, learners, lambda: int(run_passes()), repeats, lambda: self.member.view.stripe
        )
        return ShardedBatches(data, shard, cursor, use_state).seeded(seed)

    def divide(self, batch: ScriptBatch) -> None:
        """Chooses the part anew, from that of the last incarnation if there is one."""
        (low, high), part = self._stripe, self.member.view.part
        is_timed = self.member.opened.divide == "auto"
        earlier = part and BatchPart.model_validate(part)
        self.division = BatchDivision(batch, high - low, is_timed, self.rows_max, earlier)

    def take_batches(self, count: int) -> int:
        """How many of the `count` batches that a trainer accumulates next are this learner's."""
        self.taken_batches = min(count, self.division.take_batches())
        return self.taken_batches

    def work(self, tokens: int, loss: float, draws: int) -> tuple[int, ScriptWork | None]:
        """What to report for a step. Fewer rows have less padding, so they count as alone."""
        length, division = self.length, self.division
        if self.taken_rows:
            mean_rows = length.pass_rows / length.pass_batches if length.pass_rows else 0
            batches = sum(self.taken_rows) / (mean_rows or division.script.rows)
            self._owed_tokens += batches * length.batch_tokens * self._rank_share
            tokens, self._owed_tokens = int(self._owed_tokens), self._owed_tokens % 1
            if division.part is None:
                self._finish_timed_step(loss)
        if not length.steps:
            return tokens, None
        seconds = division.whole_seconds * length.steps * self._stretch
        section, rate = int(self.progress * RATE_SECTIONS), self._rate.current
        rates = [rate, *self._rates[1:]] if section == self._rates[0] else [rate]
        is_placed = self.steps > OBSERVED_STEPS  # its scheduler
        self._rates = section if is_placed else -1, min(rates), max(rates)
        return tokens, ScriptWork(
            speed=division.speed,
            alone_seconds=seconds,
            part=division.part,
            data=length.data,
            draws=draws,
            section=section if is_placed else 0,
            rate_min=min(rates),
            rate_max=max(rates),
        )

    def count_step(self) -> None:
        """Also for one that a gradient scaler has skipped."""
        if self.counter:
            count = 1 if self.length.trainer_steps else self.taken_batches
            self.counter.advance(count, self.run_step, self.run_steps)
        self.taken_rows.clear()

    def rate_factor(self) -> float:
        """What the script's learning rates are multiplied by during a step."""
        opened, changed = self.member.opened, self.member.view.changed
        factor = OBSERVED_RATE_SHARE if self.steps < self.slowed_steps else 1.0
        factor *= self.division.lr_factor
        if (script_lr := opened.training.script_lr) is None:
            return factor
        run = changed_settings(opened, changed) if changed else opened
        return run.training.lr / script_lr * factor

    def seed_apart(self) -> None:
        """Once, when training begins. This late, a random split of the data is the same for all."""
        view, was_seeded, self._is_seeded = self.member.view, self._is_seeded, True
        if not was_seeded and (view.slot or view.run_tokens):
            reseed(view.incarnation, view.clock[0], self._device)

    @contextmanager
    def stepping(self, leave: LeaveReason | None) -> Iterator[LeaveReason | None]:
        """Put it around the report of a step. Its value is the reason to leave, if any."""
        self.seed_apart()
        self.steps += 1
        self.is_hooked = self._hooked_step == self.steps
        self._warn_of_fixed_rate()
        if self.steps == 1:
            self._launch.mark("stepped")
        if self.steps == self.member.opened.inner_steps:
            self._launch.mark("steady")
        epoch, progress = self._epoch_from(0), self._run_progress
        try:
            yield "preempted" if self._has_sigterm else leave
        except RunForked:
            if not self._launch.stage_file:
                raise
            self._launch.mark("steady")  # so the launcher restarts it, however early this came
            raise SystemExit("the host has moved to a fork; the next start joins it") from None
        rows, (low, high) = max(self.taken_rows, default=0), self._stripe
        self.division.note_step(rows, self.taken_batches, *self.member.view.last_step)
        self.division.follow(high - low)
        self.count_step()
        self._was_extended |= self._run_progress < progress and self._epoch_from(0) < epoch
        if self.member.view.is_finished:
            self._launch.mark("finished")

    def leaving(self, reason: LeaveReason) -> AbstractContextManager[Any]:
        """Put it around the leave. It removes the hooks, also if that fails."""
        if reason == "asked" and not self.member.view.has_ended:
            warn(
                f"the script stops at {self.progress:.0%} of the run, so its model does not have "
                "the run's final weights; `decodiloco export` writes those"
            )
        elif reason == "preempted":
            self._launch.mark("preempted")
        if not self._has_marked_end:
            self._has_marked_end = True
            self._launch.mark("left")
        return self.hooks

    def note_hold(self) -> None:
        """In a short run it waits before its H-th step, perhaps for a learner that has failed."""
        self._launch.mark("steady")

    def note_error(self, error: BaseException | None) -> None:
        """A restart helps neither after a usage error nor when the user has quit the debugger."""
        if isinstance(error, UsageError | BdbQuit):
            self._launch.mark("debugged" if isinstance(error, BdbQuit) else "refused")

    @property
    def _stretch(self) -> float:
        return (self.member.view.end_tokens or self.length.tokens) / (self.length.tokens or 1)

    @property
    def _stripe(self) -> tuple[float, float]:
        return self.member.view.stripe or (0.0, 1 / self.member.opened.learners_min)

    def _scaling(self) -> tuple[float, float]:
        """For `scale_rates`. A CUDA graph would replay this step's scaling for good."""
        if is_capturing(self._device):
            return 1.0, 1.0
        self._hooked_step = self.steps + 1
        return self.rate_factor(), self.division.momentum_power

    def _warn_of_fixed_rate(self) -> None:
        is_replayed = self.steps - self._hooked_step > MISSED_CALLS_MAX
        if self.scales_rates and is_replayed and (factor := self.rate_factor()) != 1:
            self.scales_rates = False
            warn(
                f"the run would multiply this script's learning rate by {factor:.3g}, but its "
                "steps call no optimizer hook, as in a CUDA graph, so it cannot; call "
                "optimizer.step() outside the graph"
            )

    def _finish_timed_step(self, loss: float) -> None:
        synchronize(self._device)  # the CPU runs ahead of it
        self._losses.append((self.taken_rows[0], loss))
        is_sgd = self.length.batch.optimizer == "SGD"  # others ignore the gradient's scale
        if is_sgd and len(self._losses) == self._losses.maxlen and is_summed([*self._losses]):
            warn(
                "the loss seems to be a sum over the batch, so SGD takes shorter steps on a part "
                "of it; use the mean times the script's batch size, or remove split_batches"
            )

    def _epoch_from(self, first: int) -> int:
        reached = int(self.progress * self.length.epochs + 1e-9)
        return min(max(first, reached), math.ceil(self.length.epochs) - 1)

    def _on_sigterm(self, *_: object) -> None:
        if self.member.view.has_ended:
            raise SystemExit(128 + signal.SIGTERM)
        self._has_sigterm = True


def _identity_of(device: torch.device) -> str:
    """The same word in all processes on one GPU; empty if that cannot be told."""
    ask = getattr(getattr(torch, device.type, None), "get_device_properties", None)
    if not ask or not hasattr(gpu := ask(device), "uuid") or "MIG" in gpu.name:
        return ""  # the instances of a divided GPU may have its UUID
    return f"{gpu.uuid}/{getattr(gpu, 'pci_bus_id', '')}"  # some of AMD's have no UUID of their own


def reseed(incarnation: int, merges: int, device: torch.device) -> None:
    """A script that fixes its seed would draw the same batches on each learner and at each start.

    Each new seed depends on the old state, so ranks that drew alike or differently still do.
    """
    offset = incarnation + 65_537 * merges  # a fork's positions begin anew
    backend = torch.get_device_module(device) if is_gpu(device) else None
    digest = blake3(backend.get_rng_state(device).numpy()).digest(4) if backend else b""
    torch.manual_seed(int(torch.randint(2**31, (), device="cpu")) + offset)  # of all devices, too
    if backend:
        backend.manual_seed_all(int.from_bytes(digest) + offset)
    np.random.seed(np.random.randint(2**31) + offset % 2**31)
    random.seed(random.getrandbits(31) + offset)
