"""Makes a script's scheduler follow the progress of the run.

The script steps its schedulers as it would alone. They are stepped further here, for what the
other learners have trained.

A scheduler that goes by epochs is moved at the start of each, and one that goes by steps before
each batch. Unless the script declares which, `FollowedSchedule.observe` finds it out from its
calls.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from statistics import median_high
from typing import Any, NamedTuple
from warnings import catch_warnings, filterwarnings

import torch
from torch.optim.swa_utils import SWALR

from decodiloco.errors import warn

SCHEDULED = ("lr", "momentum", "betas", "weight_decay")  # of the entries of a parameter group
LEAD_FRACTION = 0.02  # of its length; a schedule that is no further ahead is not turned back
TIMED_CALLS = 32  # calls that give the period; reading ahead and an epoch's end shorten some
CALLS_PER_BATCH_MAX = 1024  # Accelerate steps a scheduler once for each rank
MISSED_CALLS_MAX = 20  # a gradient scaler skips about 16 steps to find its scale


def followable(schedulers: Iterable[Any]) -> list[Any]:
    """Returns the schedulers that depend only on their count, without Accelerate's wrapper.

    It warns of the others, unless they follow a metric or are given the time.
    """
    followed = []
    for given in schedulers:
        scheduler = getattr(given, "scheduler", given)
        if step_count(scheduler) is not None and is_replayable(scheduler):
            followed.append(scheduler)
            continue
        needs_no_count = hasattr(scheduler, "patience") or hasattr(scheduler, "t_in_epochs")  # timm
        if not needs_no_count:
            warn(
                f"{type(scheduler).__name__} cannot be stepped for the other learners; give it the "
                "epoch or session.progress, not a count of this learner's steps"
            )
    return followed


class _Saved(NamedTuple):
    """A scheduler at one count: the settings of its parameter groups, and its `state_dict`."""

    steps: int
    rates: Any
    state: Any


class FollowedSchedule:
    """Moves one scheduler, forward or back, to the count that the script alone would give it.

    `total` is how often the script alone would step it. If that is 0, `observe` finds it out.
    """

    def __init__(self, scheduler: Any, total: float = 0) -> None:
        self.total = total
        self.origin = 0  # its count when the run began
        # Whether a total beyond `steps_max` is squeezed into that. Else the scheduler stops there,
        # which suits a script that leaves its epochs early.
        self.is_squeezed = True
        self.step_batches = 1  # the batches of an optimizer step, if the script has declared them
        self._scheduler = scheduler
        # A scheduler goes back only by loading a state: that at the join, or after the last move.
        self._built = self._last = self._save()
        # Its `step_count` when last read; any further step is the script's.
        self._seen = self._count()
        self._calls: list[int] = []  # the batches before each of the script's first calls
        self._period = 0  # their median, once there are two
        self._rates = getattr(scheduler, "_last_lr", None)  # a new list after each call
        self._is_given_time = False  # the script calls `step(epoch)`, and so places it by itself
        self._idle_batches = 0  # batches since its last call
        self._early_calls = 0  # calls without a new batch; the next epoch reads as many ahead again
        self._offset = 0  # steps that it lacks, because the script began to step it late
        self._begun: tuple[int, int] | None = None  # the current epoch, and the count at its start
        self._due = 0  # the count for that epoch; it has more if it was loaded further on
        self._passed_epochs = 0  # steps within that epoch that are not the script's
        self._has_paused = False  # whether the script has left it unstepped for a while
        self._was_moved = False  # whether its count has been corrected here

    @property
    def steps_max(self) -> float:
        """The most steps that it can make within this run. OneCycleLR fails beyond them."""
        return max(1, getattr(self._scheduler, "total_steps", math.inf) - self.origin)

    @property
    def period(self) -> int:
        """The batches between two of the script's calls; 0 while that is unknown."""
        return self._period

    @property
    def is_regular(self) -> bool:
        """Whether `total` tells where it belongs: by steps, or by epochs if that is 0."""
        is_unknown = self._calls and not self.total
        return not (is_unknown or self._has_paused or self._is_given_time)

    @property
    def given_time(self) -> float | None:
        """The epochs that the script has last passed to its `step`, since any warm restart."""
        if not self._is_given_time:
            return None
        return float(getattr(self._scheduler, "T_cur", self._count()))

    def take_total(self, total: float, script_batches: float) -> None:
        """Takes the total that another learner has observed, and so needs to watch no calls."""
        if 0 < total <= CALLS_PER_BATCH_MAX * script_batches:
            self.fit_total(total)
            self._period = max(1, round(script_batches / total))

    def fit_total(self, total: float) -> None:
        self.total = min(total, self.steps_max + self._offset) if self.is_squeezed else total

    def follow(self, progress: float | None) -> None:
        """Moves a scheduler that goes by steps to this fraction of its total, before a batch.

        It ends a step short of the total, as the script would. With None, it stays where it is.
        """
        if not self._idle_batches and not self._calls:
            self._note_count()  # a call before an epoch's first batch is one by epochs
        is_call_overdue = 0 < self._period <= self._idle_batches
        if progress is None or not self.total or is_call_overdue:
            return
        first = self.origin - self._offset
        due = first + int(progress * self.total + 1e-6)
        is_slightly_ahead = 0 <= self._count() - due <= LEAD_FRACTION * self.total
        count = self._count() if is_slightly_ahead else due
        end = min(first + math.ceil(self.total), self.origin + self.steps_max)
        self._move_to(min(count, int(end) - 1))

    def recompute(self) -> None:
        """Steps it anew from its last saved state, in case it has built on a wrong rate."""
        count = self._count()
        if count > self._last.steps and not self._is_given_time:
            self._load(self._last)
            self._advance(count - self._count())

    def stay_within_total(self) -> None:
        """Turns it back by one step if it is at its end, beyond which OneCycleLR fails.

        Call it before a step without a new batch.
        """
        if self._count() >= getattr(self._scheduler, "total_steps", math.inf):
            self._move_to(self._count() - 1)

    def begin_epoch(self, epoch: int, is_placed: bool = False) -> None:
        """Moves a scheduler that goes by epochs to this one, past any that the learner skipped.

        It `is_placed` if the learner has missed nothing, so that the script has stepped it right.
        """
        if self._is_by_epochs:
            if self._begun is None:  # whatever checkpoint the script has loaded into it
                self._due = self.origin + epoch
            elif steps := self._count() - self._begun[1] - self._passed_epochs:
                # The script's own steps in the last epoch, and one for each skipped epoch.
                self._due += steps + epoch - self._begun[0] - 1
            else:
                self._note_pause()
            if is_placed:
                self._due = self._count()
            elif self._due != self._count():
                self._move_to(self._due)
            self._idle_batches = 0
            self._last = self._save()
        self._begun = epoch, self._count()
        self._passed_epochs = 0
        self._note_count()

    def acts_alone(self, schedules: Sequence[FollowedSchedule]) -> bool:
        """Whether it can go ahead and back without undoing another phase of the rate."""
        own = self._scheduler
        sharing = sum(schedule._scheduler.optimizer is own.optimizer for schedule in schedules)
        return sharing == 1 and not (self._has_paused or isinstance(own, SWALR))

    def pass_epochs(self, count: int) -> None:
        """Moves a scheduler that goes by epochs `count` epochs beyond the loop's current one."""
        if self._is_by_epochs and count > self._passed_epochs:
            self._move_to(self._count() + count - self._passed_epochs)
            self._passed_epochs = count

    def end_epoch(self) -> None:
        """Undoes `pass_epochs`, so that the script's own checkpoint has the script's count."""
        if self._passed_epochs:
            self._move_to(self._count() - self._passed_epochs)
            self._passed_epochs = 0

    def observe(
        self, script_batches: float, progress: float, batches: int = 1, is_training: bool = True
    ) -> None:
        """Notes whether the script has stepped it in the last `batches`, to find period and total.

        Two calls tell how often the script makes them. `script_batches` is the script's whole
        length. Unless the script `is_training` on the batches, they show no pause.
        """
        steps, was_called = self._note_count()
        self._idle_batches += batches
        self._is_given_time |= was_called and not (steps or self.total)
        needs_period = 0 < len(self._calls) < TIMED_CALLS or not self.total
        if steps > 0 and needs_period and not self._is_given_time:
            interval = self._idle_batches - self._early_calls
            if self.step_batches < interval < 2 * self.step_batches:  # the rest was read ahead
                interval = self.step_batches
            self._calls.append(max(1, interval))
            self._early_calls = max(0, 1 - interval)
            if self._calls[1:]:
                self._period = median_high(self._calls[1:])
                self._set_total(script_batches * steps / self._period, progress)
        if steps > 0:
            self._idle_batches = 0
        elif is_training and 0 < MISSED_CALLS_MAX * self._period < self._idle_batches:
            self._note_pause()

    def forget(self, batches: int) -> None:
        """Takes back observed batches that the script has not trained on."""
        self._idle_batches = max(0, self._idle_batches - batches)

    @property
    def _is_by_epochs(self) -> bool:
        """Whether it steps once in each epoch, as is assumed until it steps within one."""
        return not (self.total or self._calls or self._is_given_time)

    def _note_count(self) -> tuple[int, bool]:
        """Returns its steps since its count was last read, and whether it was called since."""
        seen = self._seen
        rates = self._rates
        self._seen = self._count()
        self._rates = getattr(self._scheduler, "_last_lr", None)
        return self._seen - seen, rates is not self._rates

    def _set_total(self, total: float, progress: float) -> None:
        """Sets an observed total. A scheduler that the script began to step late keeps its lag."""
        began_late = self._has_paused or self._calls[0] > MISSED_CALLS_MAX * self._period
        if began_late and not self.total:
            self._offset = self.origin + int(progress * total) - self._count()
            self._was_moved = True
            self._note_pause()
        self.fit_total(total)

    def _note_pause(self) -> None:
        """Notes that the script does not always step it, and warns if it has been moved here."""
        self._has_paused = True
        if self._was_moved:
            warn(
                f"the script steps {type(self._scheduler).__name__} only some of the time, so a "
                "learner that restarts or joins late gets a wrong learning rate; combine the "
                "phases in a SequentialLR that is always stepped"
            )

    def _move_to(self, count: int) -> None:
        """Brings it to `count`. To go back, it loads an earlier state and steps on from there."""
        self._was_moved |= count != self._count()
        if count < self._count():
            self._load(self._last if self._last.steps <= count else self._built)
        self._advance(count - self._count())
        self._last = self._save()
        self._note_count()

    def _count(self) -> int:
        return step_count(self._scheduler) or 0

    def _advance(self, steps: int) -> None:
        """Steps it `steps` times, without torch's warning that no optimizer step came first."""
        for _ in range(steps):
            if self._count():
                self._scheduler.step()
                continue
            with catch_warnings():  # only here, since it makes all other warnings repeat
                filterwarnings("ignore", message=r".*`optimizer\.step\(\)`")
                self._scheduler.step()

    def _save(self) -> _Saved:
        """Returns a copy of its state and of the settings that it has made."""
        rates = rates_of(self._scheduler.optimizer.param_groups)
        return _Saved(self._count(), _copied(rates), _copied(self._scheduler.state_dict()))

    def _load(self, saved: _Saved) -> None:
        """Restores what `_save` has returned."""
        self._scheduler.load_state_dict(_copied(saved.state))
        load_rates(self._scheduler.optimizer.param_groups, saved.rates)


@dataclass
class PlateauState:
    """For `state`: a scheduler that follows a metric, and the rates that it has set."""

    scheduler: Any

    def state_dict(self) -> list[Any]:
        return [self.scheduler.state_dict(), rates_of(self.scheduler.optimizer.param_groups)]

    def load_state_dict(self, state: list[Any]) -> None:
        """Restores the scheduler and its rates, unless it is at that step or a later one."""
        if state[0]["last_epoch"] > self.scheduler.last_epoch:  # the script may load a newer one
            self.scheduler.load_state_dict(state[0])
            load_rates(self.scheduler.optimizer.param_groups, state[1])


def step_count(scheduler: Any) -> int | None:
    """How often it has stepped, if it knows. A ChainedScheduler leaves that to its members."""
    members = getattr(scheduler, "_schedulers", None)
    if hasattr(scheduler, "last_epoch"):
        return int(scheduler.last_epoch)
    return step_count(members[0]) if members else None


def is_replayable(scheduler: Any) -> bool:
    """Whether its rates depend only on how often it has stepped."""
    arguments = inspect.signature(scheduler.step).parameters.values()
    needs_value = any(
        argument.default is argument.empty and argument.kind <= 1 for argument in arguments
    )
    return not (needs_value or hasattr(scheduler, "patience"))


def rates_of(groups: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Returns the entries of each parameter group that a scheduler may set."""
    return [{key: group[key] for key in SCHEDULED if key in group} for group in groups]


def load_rates(groups: Sequence[dict[str, Any]], rates: Sequence[Mapping[str, Any]]) -> None:
    """Writes what `rates_of` has returned. Raises ValueError if the number of groups differs."""
    for group, values in list(zip(groups, rates, strict=True)):
        for key, value in values.items():
            is_shared = isinstance(group[key], torch.Tensor)  # a compiled step refers to it
            group[key] = group[key].copy_(torch.as_tensor(value)) if is_shared else value


def _copied(value: Any) -> Any:
    """Copies dicts, lists and tensors. Not a deep copy: a scheduler may refer to a model."""
    if type(value) is dict:
        return {key: _copied(item) for key, item in value.items()}
    if type(value) is list:
        return [_copied(item) for item in value]
    return value.clone() if isinstance(value, torch.Tensor) else value
