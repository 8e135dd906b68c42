"""Makes a script's learning rate follow the run: its progress, and changes of `training.lr`.

The script steps its schedulers as it would alone. They are stepped further here, for what the
other learners have trained.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from typing import Any, NamedTuple
from warnings import catch_warnings, filterwarnings

import torch

from decodiloco.session import warn

SCHEDULED = ("lr", "momentum", "betas", "weight_decay")  # of the entries of a parameter group
LEAD_SHARE = 0.02  # of its length; a schedule that is no further ahead is not turned back
MISSED_CALLS_MAX = 20  # a gradient scaler skips about 16 steps to find its scale


def followable(schedulers: Iterable[Any]) -> list[Any]:
    """Those that depend only on how often they have stepped, without Accelerate's wrapper."""
    found = []
    for each in (getattr(each, "scheduler", each) for each in schedulers):
        if step_count(each) is not None and is_replayable(each):
            found.append(each)
        elif not hasattr(each, "patience"):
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
        self._scheduler = scheduler
        self._built = self._last = self._save()  # a scheduler goes back only by loading a state
        self._seen = self._count()  # so that any further step is known to be the script's
        self._calls: list[int] = []  # the batches before each of the script's first two
        self._idle_batches = 0  # since its last call
        self._offset = 0  # steps that it lacks, because the script began to step it late
        self._has_begun = self._has_warned = False

    def follow(self, progress: float) -> None:
        """Call it before a batch. It ends a step short of the total, as the script would."""
        if not self.total or (self._calls and self._idle_batches >= self._calls[1]):
            return
        due = int(progress * self.total + 1e-6) - self._offset
        count = self._count() if 0 <= self._count() - due <= LEAD_SHARE * self.total else due
        self._move_to(min(count, math.ceil(self.total) - 1 - self._offset))

    def begin_epoch(self, skipped: int) -> None:
        """Until it is seen to step within an epoch, it counts as stepping after each."""
        if not (self.total or self._calls):
            if self._has_begun and self._count() == self._seen:
                self._warn_of_pauses()
            else:
                self._move_to(self._count() + skipped)
        self._seen, self._has_begun = self._count(), True

    def observe(self, script_batches: float, progress: float) -> None:
        """Call it after each batch. Two calls of the script tell how often it makes them."""
        steps, self._seen = self._count() - self._seen, self._count()
        self._idle_batches += 1
        if steps > 0 and not self.total:
            self._calls.append(self._idle_batches)
            if self._calls[1:]:
                self._set_total(script_batches * steps / self._idle_batches, progress)
        if steps > 0:
            self._idle_batches = 0
        elif self._calls[1:] and self._idle_batches > MISSED_CALLS_MAX * self._calls[1]:
            self._warn_of_pauses()

    def _set_total(self, total: float, progress: float) -> None:
        if self._has_warned or self._calls[0] > MISSED_CALLS_MAX * self._calls[1]:
            self._offset = int(progress * total) - self._count()
            self._warn_of_pauses()
        self.total = min(total, getattr(self._scheduler, "total_steps", total) + self._offset)

    def _warn_of_pauses(self) -> None:
        if not self._has_warned:
            self._has_warned = True
            warn(
                f"the script steps {type(self._scheduler).__name__} only some of the time, so a "
                "learner that restarts or joins late gets a wrong learning rate; combine the "
                "phases in a SequentialLR that is always stepped"
            )

    def _move_to(self, count: int) -> None:
        if count < self._count():
            self._load(self._last if self._last.steps <= count else self._built)
        self._advance(count - self._count())
        self._last, self._seen = self._save(), self._count()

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


def scale_rates(
    optimizer: Any,
    factor: Callable[[], float],
    hooks: ExitStack,
    momentum_power: Callable[[], float] = lambda: 1.0,
) -> None:
    """Changes rates and momentum only during each step, so that no scheduler builds on that."""
    saved: list[tuple[dict[str, Any], dict[str, Any]]] = []

    def before(*_: object) -> None:
        times, power = factor(), momentum_power()
        if saved or times == power == 1:  # `super().step()` calls the hooks again
            return
        for group in (each for each in optimizer.param_groups if each.get("lr") is not None):
            new = {"lr": group["lr"] * times}
            if power != 1 and "betas" in group:
                new["betas"] = group["betas"][0] ** power, group["betas"][1]
            elif power != 1 and group["momentum"] < 1:
                new["momentum"] = group["momentum"] ** power
                # SGD sums its gradients, and each shall move the weights as far in the end.
                new["lr"] *= (1 - new["momentum"]) / (1 - group["momentum"])
            saved.append((group, {key: group[key] for key in new}))
            group.update(new)

    def after(*_: object) -> None:
        while saved:
            group, values = saved.pop()
            group.update(values)

    pre, post = map(torch.compiler.disable, (before, after))
    hooks.enter_context(optimizer.register_step_pre_hook(pre))
    hooks.enter_context(optimizer.register_step_post_hook(post))
