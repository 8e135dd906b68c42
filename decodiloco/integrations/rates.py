"""Makes a script's learning rate follow the run: its progress, and changes of `training.lr`.

The script steps its schedulers as it would alone. They are stepped further here, for what the
other learners have trained.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from typing import Any
from warnings import catch_warnings, filterwarnings

import torch

from decodiloco.integrations.progress import SCHEDULED, is_replayable, load_rates, step_count

LEAD_SHARE = 0.02  # of its length; a schedule that is no further ahead is not turned back


def followable(schedulers: Iterable[Any]) -> list[Any]:
    """Those that depend only on how often they have stepped, without Accelerate's wrapper."""
    found = (getattr(each, "scheduler", each) for each in schedulers)
    return [each for each in found if step_count(each) is not None and is_replayable(each)]


class FollowedSchedule:
    """`total` is how often the script alone would step it. If that is 0, `observe` finds it out."""

    def __init__(self, scheduler: Any, total: float = 0) -> None:
        self.total = total
        self._scheduler = scheduler
        self._built = self._last = self._save()
        self._seen = self._count()
        self._batches_since: int | None = None  # the script's last call within this epoch

    def follow(self, progress: float) -> None:
        """Call it before a batch. It ends a step short of the total, as the script would."""
        if not self.total:
            return
        due = int(progress * self.total + 1e-6)
        count = self._count() if 0 <= self._count() - due <= LEAD_SHARE * self.total else due
        count = min(count, math.ceil(self.total) - 1)
        if count < self._count():
            self._load(*(self._last if self._last[0] <= count else self._built)[1:])
        self._advance(count - self._count())
        self._last = self._save()

    def begin_epoch(self, skipped: int) -> None:
        """Until it is seen to step within an epoch, it counts as stepping after each."""
        if not self.total:
            self._advance(skipped)
            self._seen, self._batches_since = self._count(), None

    def observe(self, script_batches: float) -> None:
        """Call it before each batch. Two calls of the script tell how often it makes them."""
        if self._batches_since is not None:
            self._batches_since += 1
        if not self.total and (steps := self._count() - self._seen) > 0:
            if self._batches_since:
                total = script_batches * steps / self._batches_since
                self.total = min(total, getattr(self._scheduler, "total_steps", total))
            self._seen, self._batches_since = self._count(), 0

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

    def _save(self) -> tuple[int, Any, Any]:
        groups = self._scheduler.optimizer.param_groups
        rates = [{key: each[key] for key in SCHEDULED if key in each} for each in groups]
        return self._count(), _copied(rates), _copied(self._scheduler.state_dict())

    def _load(self, rates: Any, state: Any) -> None:
        self._scheduler.load_state_dict(_copied(state))
        load_rates(self._scheduler.optimizer.param_groups, rates)


def _copied(value: Any) -> Any:
    """Not a deep copy: a scheduler may refer to a trainer or a model."""
    if type(value) is dict:
        return {key: _copied(each) for key, each in value.items()}
    if type(value) is list:
        return [_copied(each) for each in value]
    return value.clone() if isinstance(value, torch.Tensor) else value


def scale_rates(optimizer: Any, factor: Callable[[], float], hooks: ExitStack) -> None:
    """Multiplies the rates only during each step, so that no scheduler builds on the product."""
    rates: list[tuple[dict[str, Any], Any]] = []

    def before(*_: object) -> None:
        if not rates and (times := factor()) != 1:  # `super().step()` calls the hooks again
            rates.extend((x, x["lr"]) for x in optimizer.param_groups if x.get("lr") is not None)
            for group, rate in rates:
                group["lr"] = rate * times

    def after(*_: object) -> None:
        while rates:
            group, rate = rates.pop()
            group["lr"] = rate

    pre, post = map(torch.compiler.disable, (before, after))
    hooks.enter_context(optimizer.register_step_pre_hook(pre))
    hooks.enter_context(optimizer.register_step_post_hook(post))
