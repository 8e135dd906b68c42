"""`decodiloco.join`, and what it gives a plain training loop that states its length.

session = decodiloco.join(model=model, optimizer=optimizer, data=loader, epochs=3)
for epoch, loader in session.epochs():
    for batch in loader:
        loss = train_one_step(model, optimizer, batch)
        session.step(loss=loss)
    session.evaluate(held_out_loss)
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from numbers import Real
from pathlib import Path
from typing import Any

import torch
from torch import nn

from decodiloco.config import Config
from decodiloco.connect.backends import Backends
from decodiloco.integrations.data import DataSource, warn
from decodiloco.integrations.length import ScriptLength, measure_data
from decodiloco.integrations.progress import tokens_in
from decodiloco.integrations.rates import FollowedSchedule, followable
from decodiloco.integrations.script import ScriptSession
from decodiloco.integrations.script_run import join_script
from decodiloco.learner import session as sessions
from decodiloco.learner.machine.state import LeaveReason
from decodiloco.learner.membership import Member
from decodiloco.learner.session import Session
from decodiloco.learner.step_hook import Loss
from decodiloco.learner.tensors.user_model import Masters, OnAdopt, UserModel, as_optimizers
from streams.codec import pack
from streams.errors import AskedWrongly

ROUND_STEPS = 50
UNREPORTED_BATCHES_MAX = 1024  # more than any gradient accumulation
# Two steps show how a loop steps its scheduler. Late in a run they must not have the first rate.
OBSERVED_STEPS, OBSERVED_RATE_SHARE, LATE_PROGRESS = 2, 0.01, 0.1


def join(
    config: Path | str | Config | None = None,
    learner: str | None = None,
    model: nn.Module | None = None,
    optimizer: torch.optim.Optimizer | Iterable[torch.optim.Optimizer] | None = None,
    places: Backends | None = None,
    *,
    group: torch.distributed.ProcessGroup | None = None,
    masters: Masters | None = None,
    on_adopt: OnAdopt | None = None,
    data: DataSource | None = None,
    epochs: float | None = None,
    steps: int | None = None,
    tokens_per_step: int | None = None,
    scheduler: Any = None,
    count_tokens: Callable[[Any], int] = tokens_in,
) -> Session:
    """Joins a run as `learner` and overwrites the model with the run's newest parameters.

    Without `config`, run and id are those that `decodiloco up` or `join` gives to its command.

    A script states its length as `epochs` over the loader `data`, or as `steps` with
    `tokens_per_step` on each rank. The first learner then opens the run with that end, and
    `session.epochs` or `session.steps` shares it out. `scheduler`, one or a list, follows the run's
    progress. `count_tokens` gives the size of a batch: by default its token ids, or its samples.

    `config` may be the file of an invitation. With `learner=None` the id is the invitation's, or
    `here.id`.

    The optimizer's state comes from this learner's last checkpoint, on its disk (`here.disk`) or in
    the store, else from the newest one of any learner in the store, else it starts fresh. A later
    join with the same id ends this session. If the run is closed, the model gets its final
    parameters and `finished` is true.

    Under `torch.distributed`, call it on every rank with the same id: all ranks, or those of
    `group`, are one learner. `masters` maps parameters to the optimizer's own copies of them.
    `on_adopt` is called with a fragment's parameters, by name, whenever the run has written them;
    of a tensor that is split by rows, only `parameters.rows[name]` were written.

    Raises AskedWrongly if the run is not open, ConfigDiffers or LayoutDiffers if config or model do
    not match the run, frozen values included, ModelUnfit for an unsupported model, and Orphaned if
    no syncer admits the learner within `orphan_seconds_max`.

    `places` are open backends to use instead of the config's addresses; they are left open.
    """
    if model is None or optimizer is None:
        raise AskedWrongly("decodiloco.join needs model=... and optimizer=...")
    length = _stated_length(data, epochs, steps, tokens_per_step, count_tokens)
    if scheduler is not None and not length.batches:
        raise AskedWrongly("decodiloco.join: a scheduler needs `epochs` or `steps`")
    if config is not None and not length.batches:
        return sessions.join(
            config,
            learner,
            model,
            optimizer,
            places,
            group=group,
            masters=masters,
            on_adopt=on_adopt,
        )
    trained = UserModel(model, as_optimizers(optimizer), masters or {}, on_adopt)
    schedulers = scheduler if isinstance(scheduler, list | tuple) else filter(None, [scheduler])
    schedules = [FollowedSchedule(each) for each in followable(schedulers)]
    member, whole = join_script(config, learner, trained, length, places, group)
    count = count_tokens if tokens_per_step is None else lambda _: tokens_per_step
    return LoopSession(
        member, whole, trained, data, count, None if scheduler is None else schedules
    )


def _stated_length(
    data: DataSource | None, epochs: Any, steps: Any, tokens: Any, count: Callable[[Any], int]
) -> ScriptLength:
    numbers = {"epochs": epochs, "steps": steps, "tokens_per_step": tokens}
    given = {name: value for name, value in numbers.items() if value is not None}
    for name, value in given.items():
        if not (isinstance(value, Real) and 0 < float(value) < math.inf):
            raise AskedWrongly(f"decodiloco.join: {name} must be a number above 0, got {value!r}")
    if data is None and [*given] in ([], ["steps", "tokens_per_step"]):
        return ScriptLength(steps or 0, batch_tokens=tokens or 0)
    if data is None or [*given] not in (["epochs"], ["steps"]):
        raise AskedWrongly(
            "decodiloco.join: state the length as `data` and `epochs`, as `data` and `steps` (its "
            "batches), or as `steps` and `tokens_per_step`"
        )
    one = measure_data(data, count)
    if steps:
        return one._replace(batches=steps, epochs=steps / (one.batches or steps))
    if not one.batches:
        raise AskedWrongly("decodiloco.join: `data` has no length; give `steps`, not `epochs`")
    return one._replace(batches=epochs * one.batches, epochs=epochs)


class LoopSession(ScriptSession):
    """The `Session` of a loop that has stated its length. It needs no `with`."""

    def __init__(
        self,
        member: Member,
        length: ScriptLength,
        trained: UserModel,
        data: DataSource | None,
        count_tokens: Callable[[Any], int],
        schedules: Sequence[FollowedSchedule] | None,
    ) -> None:
        super().__init__(member, length, trained)
        self._count_tokens, self._schedules = count_tokens, schedules or ()
        self._unfollowed = trained.optimizers if schedules is None else ()
        self._batches = None if data is None else self.deal(data, self.cursor)
        self._tokens = self._unreported = 0  # since the last step
        self._is_late = bool(schedules) and self.progress > LATE_PROGRESS

    def epochs(self, start: int = 0) -> Iterator[tuple[int, Any]]:
        if self._batches is None:
            yield from super().epochs()
            return
        done = 0
        while not self._member.view.has_ended:
            epoch, steps = self.next_epoch(done), self._steps
            for schedule in self._schedules:
                schedule.begin_epoch(epoch - done)
            batches = _EpochBatches(self._batches.loader, self._epoch_batches(epoch))
            yield start + epoch, batches
            if self._steps and not batches.is_used_up and epoch + 1 >= self.length.epochs:
                return  # the script has left its last epoch by `break`
            if self._steps == steps and not self._member.view.has_ended:
                raise AskedWrongly(
                    "session.epochs: an epoch had no step; train on the batches that it yields, "
                    "and call session.step(loss=loss) after each optimizer step"
                )
            done = epoch + 1

    def steps(self) -> Iterator[int]:
        if self._batches is not None or not self.length.batches:
            yield from super().steps()
        total, last = int(self.length.batches), -1
        while not self._member.view.has_ended:
            last = next_step(last, int(self.progress * total + 1e-6), total)
            self._before_batch(None)
            yield last
            self._after_batch()

    def _counted_tokens(self) -> int:
        return self._tokens if self.length.batches else super()._counted_tokens()

    def _step(self, tokens: int, loss: Loss, cursor: bytes, leave: LeaveReason | None) -> None:
        if self.length.batches and not self._unreported:
            raise AskedWrongly(
                "session.step: no batch was taken since the last step; write the loop as `for "
                "epoch, loader in session.epochs()` or `for step in session.steps()`"
            )
        if self._batches is not None:
            if cursor or tokens != self._tokens:
                raise AskedWrongly(
                    f"session.step: the session has counted {self._tokens} tokens in `data` and "
                    "keeps its cursor; leave both out, or pass count_tokens to decodiloco.join"
                )
            cursor = pack(self._batches.cursor)
        if not self._steps and any("initial_lr" in x.param_groups[0] for x in self._unfollowed):
            warn("the scheduler counts only this learner's steps; pass it to join as `scheduler`")
        self._tokens = self._unreported = 0
        super()._step(tokens, loss, cursor, leave)

    def _epoch_batches(self, epoch: int) -> Iterator[Any]:
        """At least one step's, and never a part of a step's."""
        assert self._batches is not None
        for batch in self._batches:
            self._before_batch(batch)
            yield batch
            self._after_batch()
            is_over = not self._unreported and self.is_epoch_over(epoch)
            if is_over or self._member.view.has_ended:
                return

    def _before_batch(self, batch: Any) -> None:
        self._unreported += 1
        if self._unreported > UNREPORTED_BATCHES_MAX:
            raise AskedWrongly(
                f"{UNREPORTED_BATCHES_MAX} batches were taken without a step; call "
                "session.step(loss=loss) after each optimizer step"
            )
        self._tokens += self._count_tokens(batch)
        for schedule in self._schedules:
            schedule.follow(self.progress)

    def _after_batch(self) -> None:
        for schedule in self._schedules:
            schedule.observe(self.length.batches, self.progress)

    def _rate_factor(self) -> float:
        is_observing = self._is_late and self._steps < OBSERVED_STEPS
        return super()._rate_factor() * (OBSERVED_RATE_SHARE if is_observing else 1.0)


class _EpochBatches:
    """Stands in for the loader. A second pass, as for a training accuracy, is the loader's own."""

    def __init__(self, loader: Any, batches: Iterator[Any]) -> None:
        self._loader, self._batches = loader, batches
        self.is_used_up = False

    def __iter__(self) -> Iterator[Any]:
        if self.is_used_up:
            yield from self._loader
        for batch in self._batches:  # noqa: UP028 (`yield from` would close it at a `break`)
            yield batch
        self.is_used_up = True

    def __len__(self) -> int:
        return len(self._loader)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)


def next_step(last: int, reached: int, total: int) -> int:
    """The number that `steps` yields after `last`, when the run has reached this step."""
    if last < 0 or not -ROUND_STEPS < reached - last < max(2 * ROUND_STEPS, total // 10):
        return min(reached, total - 1)  # a start, a long pause, or a changed end
    reached = max(reached, last + 1)
    roundest = max(range(last + 1, reached + 1), key=_roundness)
    if roundest % ROUND_STEPS == 0:
        return min(max(roundest - 1, last + 1), total - 1)
    return min(reached if roundest % 10 else roundest, total - 1)


def _roundness(step: int) -> tuple[int, bool, int]:
    digits = str(step).rstrip("0")
    return len(str(step)) - len(digits), digits.endswith("5"), step
