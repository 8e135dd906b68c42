"""Makes a script's scheduler follow the progress of the run.

The script steps its schedulers as it would alone. They are stepped further here, for what the
other learners have trained.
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

from decodiloco.session import warn

SCHEDULED = ("lr", "momentum", "betas", "weight_decay")  # of the entries of a parameter group
LEAD_SHARE = 0.02  # of its length; a schedule that is no further ahead is not turned back
TIMED_CALLS = 32  # reading ahead, and the end of an epoch, shorten some of their intervals
MISSED_CALLS_MAX = 20  # a gradient scaler skips about 16 steps to find its scale


def followable(schedulers: Iterable[Any]) -> list[Any]:
    """Those that depend only on how often they have stepped, without Accelerate's wrapper."""
    found = []
    for each in (getattr(each, "scheduler", each) for each in schedulers):
        if step_count(each) is not None and is_replayable(each):
            found.append(each)
        elif not (hasattr(each, "patience") or hasattr(each, "t_in_epochs")):  # timm's take a time
            warn(
                f"{type(each).__name__} cannot be stepped for the other learners; give it the "
                "epoch or session.progress, not a count of this learner's steps"
            )
    return found


class _Saved(NamedTuple):
    steps: int
    rates: Any
    state: Any


class FollowedSchedule:
    """`total` is how often the script alone would step it. If that is 0, `observe` finds it out."""

    def __init__(self, scheduler: Any, total: float = 0) -> None:
        self.total = total
        self.origin = 0  # its steps when the run began
        self.step_batches = 1  # of each optimizer step, if the script has declared them
        self._scheduler = scheduler
        self._built = self._last = self._save()  # a scheduler goes back only by loading a state
        self._seen = self._count()  # so that any further step is known to be the script's
        self._calls: list[int] = []  # the batches before each of the script's first ones
        self._period = 0  # their median, once there are two
        self._rates = getattr(scheduler, "_last_lr", None)  # a new list after each call
        self._is_given_time = False  # the script calls `step(epoch)`, and so places it by itself
        self._idle_batches = 0  # since its last call
        self._early_calls = 0  # without a new batch; the next epoch reads as many ahead again
        self._offset = 0  # steps that it lacks, because the script began to step it late
        self._begun: tuple[int, int] | None = None  # the current epoch, and its steps at the start
        self._due = 0  # its steps for that epoch; it has more if it was loaded further on
        self._passed_epochs = 0  # steps within that epoch that are not the script's
        self._has_paused = self._was_moved = False

    @property
    def steps_max(self) -> float:
        """Within this run. OneCycleLR fails beyond them."""
        return max(1, getattr(self._scheduler, "total_steps", math.inf) - self.origin)

    def follow(self, progress: float) -> None:
        """Call it before a batch. It ends a step short of the total, as the script would."""
        if not self._idle_batches and not self._calls:
            self._look()  # a call before an epoch's first batch is one by epochs
        if not self.total or 0 < self._period <= self._idle_batches:
            return
        first = self.origin - self._offset
        due = first + int(progress * self.total + 1e-6)
        count = self._count() if 0 <= self._count() - due <= LEAD_SHARE * self.total else due
        self._move_to(min(count, first + math.ceil(self.total) - 1))

    def recompute(self) -> None:
        """Steps it anew from its last saved state, in case it has built on a wrong rate."""
        count = self._count()
        if count > self._last.steps and not self._is_given_time:
            self._load(self._last)
            self._advance(count - self._count())

    def stay_within_total(self) -> None:
        """Before a step without a new batch. OneCycleLR fails beyond its end."""
        if self._count() >= getattr(self._scheduler, "total_steps", math.inf):
            self._move_to(self._count() - 1)

    def begin_epoch(self, epoch: int) -> None:
        if self._is_by_epochs:
            if self._begun is None:  # whatever checkpoint the script has loaded into it
                self._due = self.origin + epoch
            elif steps := self._count() - self._begun[1] - self._passed_epochs:
                self._due += steps + epoch - self._begun[0] - 1
            else:
                self._note_pause()
            if self._due != self._count():
                self._move_to(self._due)
            self._idle_batches, self._last = 0, self._save()
        self._begun, self._passed_epochs = (epoch, self._count()), 0
        self._look()

    def acts_alone(self, schedules: Sequence[FollowedSchedule]) -> bool:
        """Whether it can go ahead and back without undoing another phase of the rate."""
        own = self._scheduler
        sharing = sum(each._scheduler.optimizer is own.optimizer for each in schedules)
        return sharing == 1 and not (self._has_paused or isinstance(own, SWALR))

    def pass_epochs(self, count: int) -> None:
        """The run is so many epochs beyond the one that the loop has to finish."""
        if self._is_by_epochs and count > self._passed_epochs:
            self._move_to(self._count() + count - self._passed_epochs)
            self._passed_epochs = count

    def observe(self, script_batches: float, progress: float, batches: int = 1) -> None:
        """Call it after `batches` more. Two calls of the script tell how often it makes them."""
        steps, was_called = self._look()
        self._idle_batches += batches
        self._is_given_time |= was_called and not (steps or self.total)
        is_timed = 0 < len(self._calls) < TIMED_CALLS or not self.total
        if steps > 0 and is_timed and not self._is_given_time:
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
        elif 0 < MISSED_CALLS_MAX * self._period < self._idle_batches:
            self._note_pause()

    @property
    def _is_by_epochs(self) -> bool:
        """Until it is seen to step within an epoch, it counts as stepping once in each."""
        return not (self.total or self._calls or self._is_given_time)

    def _look(self) -> tuple[int, bool]:
        """Its steps since the last look, and whether it was called."""
        seen, rates = self._seen, self._rates
        self._seen, self._rates = self._count(), getattr(self._scheduler, "_last_lr", None)
        return self._seen - seen, rates is not self._rates

    def _set_total(self, total: float, progress: float) -> None:
        began_late = self._has_paused or self._calls[0] > MISSED_CALLS_MAX * self._period
        if began_late and not self.total:
            self._offset = self.origin + int(progress * total) - self._count()
            self._was_moved = True
            self._note_pause()
        self.total = min(total, self.steps_max + self._offset)

    def _note_pause(self) -> None:
        self._has_paused = True
        if self._was_moved:
            warn(
                f"the script steps {type(self._scheduler).__name__} only some of the time, so a "
                "learner that restarts or joins late gets a wrong learning rate; combine the "
                "phases in a SequentialLR that is always stepped"
            )

    def _move_to(self, count: int) -> None:
        self._was_moved |= count != self._count()
        if count < self._count():
            self._load(self._last if self._last.steps <= count else self._built)
        self._advance(count - self._count())
        self._last = self._save()
        self._look()

    def _count(self) -> int:
        return step_count(self._scheduler) or 0

    def _advance(self, steps: int) -> None:
        for _ in range(steps):
            if self._count():
                self._scheduler.step()
                continue
            with catch_warnings():  # only here, since it makes all other warnings repeat
                filterwarnings("ignore", message=r".*`optimizer\.step\(\)`")
                self._scheduler.step()

    def _save(self) -> _Saved:
        rates = rates_of(self._scheduler.optimizer.param_groups)
        return _Saved(self._count(), _copied(rates), _copied(self._scheduler.state_dict()))

    def _load(self, saved: _Saved) -> None:
        self._scheduler.load_state_dict(_copied(saved.state))
        load_rates(self._scheduler.optimizer.param_groups, saved.rates)


@dataclass
class PlateauState:
    """For `state`: a scheduler that follows a metric, and the rates that it has set."""

    scheduler: Any

    def state_dict(self) -> list[Any]:
        return [self.scheduler.state_dict(), rates_of(self.scheduler.optimizer.param_groups)]

    def load_state_dict(self, state: list[Any]) -> None:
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
    needs_value = any(each.default is each.empty and each.kind <= 1 for each in arguments)
    return not (needs_value or hasattr(scheduler, "patience"))


def rates_of(groups: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    return [{key: each[key] for key in SCHEDULED if key in each} for each in groups]


def load_rates(groups: Sequence[dict[str, Any]], rates: Sequence[Mapping[str, Any]]) -> None:
    """Raises ValueError if the number of groups differs."""
    for group, values in list(zip(groups, rates, strict=True)):
        for key, value in values.items():
            is_shared = isinstance(group[key], torch.Tensor)  # a compiled step refers to it
            group[key] = group[key].copy_(torch.as_tensor(value)) if is_shared else value


def _copied(value: Any) -> Any:
    """Not a deep copy: a scheduler may refer to a trainer or a model."""
    if type(value) is dict:
        return {key: _copied(each) for key, each in value.items()}
    if type(value) is list:
        return [_copied(each) for each in value]
    return value.clone() if isinstance(value, torch.Tensor) else value
