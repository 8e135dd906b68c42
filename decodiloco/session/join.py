"""`decodiloco.join`: checks a script's arguments, and builds its session.

session = decodiloco.join(model=model, optimizer=optimizer, data=loader, epochs=3)
for epoch, loader in session.epochs():
    for batch in loader:
        loss = train_one_step(model, optimizer, batch)
        session.step(loss=loss)
    session.evaluate(validation_loss)
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from functools import partial
from numbers import Real
from pathlib import Path
from typing import Any, get_args

import torch
import torch.distributed as dist
from torch import nn
from torch.optim.lr_scheduler import ReduceLROnPlateau

from decodiloco.config import Config
from decodiloco.connect.backends import Backends
from decodiloco.errors import warn
from decodiloco.learner.joining import as_config
from decodiloco.learner.tensors.user_model import (
    Masters,
    OnAdopt,
    UserModel,
    as_optimizers,
)
from decodiloco.process.host import REAL_HOST
from decodiloco.process.launch import Launch
from decodiloco.session.alone import AloneMember, is_alone
from decodiloco.session.data.data_order import DataSource, loader_of
from decodiloco.session.data.length import measure_data, pass_length, tokens_in
from decodiloco.session.data.loader_workers import shield_workers
from decodiloco.session.loops.alone_loop import AloneLoop
from decodiloco.session.loops.epoch_loop import EpochLoop
from decodiloco.session.loops.loop_schedules import Interval, LoopSchedules
from decodiloco.session.loops.step_loop import StepLoop
from decodiloco.session.machine.length import ScriptLength
from decodiloco.session.machine.parts import ScriptBatch
from decodiloco.session.optimizer.schedules import (
    FollowedSchedule,
    PlateauState,
    followable,
    step_count,
)
from decodiloco.session.policy import OwnLength, SharedLength
from decodiloco.session.run_entry import join_member, join_script, meet_ranks
from decodiloco.session.session import Session
from decodiloco.session.weights.validation_results import Criterion
from streams.errors import UsageError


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
    split_batches: bool = False,
    state: dict[str, Any] | None = None,
    greater_is_better: bool = False,
    scheduler_interval: Interval | None = None,
    accumulation_steps: int = 1,
    averages: Collection[str] | None = None,
    monitor: str | None = None,
) -> Session:
    """Joins a run as a learner, and overwrites the model with the run's newest weights.

    Under `decodiloco up` or `decodiloco join`, the first learner creates the run. Without that
    launcher and without `config`, the script runs alone, and must state its length.

    - `model`: the module to train. Put several into an `nn.ModuleList`.
    - `optimizer`: one or a list; leave it out if you update the weights by hand. Its state comes
      from this learner's last checkpoint, or else from the newest one of any learner, if any.
    - `scheduler`: one or a list. It follows the run; `scheduler_interval` is "step" or "epoch".
    - `accumulation_steps`: the batches of one optimizer step, for that and `session.global_step`.
    - `data`: the training loader, or a function from `session.slot` to this learner's own loader.
    - `epochs`, `steps`: the length of the script when it runs alone, in passes over `data` or in
      batches. Loop over `session.epochs()`, or without `data` over `session.steps()`.
    - `tokens_per_step`: with `steps` and no `data`, the size of one rank's batch.
    - `count_tokens`: returns the size of a batch; by default its token ids, or else its samples.
    - `split_batches`: lets the learners split the rows of each batch and keep the number of steps.
    - `state`: a dict of what else must survive a restart, such as an EMA or the best loss so far.
    - `averages`: the keys of `state` that follow the weights, such as an EMA; by default by shape.
    - `monitor`: the name of the result that decides the best model, if the script has several.
    - `greater_is_better`: set it if that result is a score, such as an accuracy.
    - `config`: a run's TOML file, an invitation, or the result of `load_config`.
    - `learner`: its id, else the launcher's or `here.id`. A later join with it ends this session.
    - `group`: the ranks that form this learner; by default all. Each of them must call `join`.
    - `masters`: a dict from parameters to the optimizer's own copies of them (master weights).
    - `on_adopt`: called with a dict of parameters by name, after merged weights were written into
      them. Of a tensor that is split by rows, only `parameters.rows[name]` were written.
    - `places`: open connections to tape and store, as the simulator passes. They are left open.

    If the run has ended, the model gets its final weights and `session.finished` is true.
    Raises UsageError if the run does not exist, ConfigDiffers or LayoutDiffers if config or model
    differ from its, ModelUnfit for an unsupported model, and Orphaned after `orphan_seconds_max`.
    """
    _check_length(config, data, scheduler or split_batches, epochs, steps, tokens_per_step)
    stepping = _Stepping(scheduler, scheduler_interval, accumulation_steps)
    trained = _user_model(model, optimizer, masters or {}, on_adopt, state, averages)
    criterion = Criterion(monitor, greater_is_better)
    (data, epochs, steps), make = _if_checked(config, trained, (data, epochs, steps), stepping)
    if config is not None and not (epochs or steps):
        return _own_session(as_config(config), learner, trained, places, group, criterion)
    length = stepping.of(_stated_length(steps, tokens_per_step, split_batches), trained, data)
    if is_alone(config) and (epochs, steps) != (None, None):
        return _run_alone(make, trained, length, data, epochs)
    length = _measured_length(length, data, count_tokens, epochs, split_batches)
    enter = partial(join_script, config, learner, trained, length, places, group)
    count = count_tokens if tokens_per_step is None else lambda _: tokens_per_step
    return _shared_session(make, trained, enter, data, count, stepping, criterion)


@dataclass(frozen=True)
class _Stepping:
    """The arguments of `join` that say how the script steps. Raises UsageError for bad ones."""

    scheduler: Any
    interval: Interval | None
    accumulation_steps: int

    def of(self, length: ScriptLength, trained: UserModel, data: DataSource | None) -> ScriptLength:
        """Returns `length` with the kind of the script's loop, and with how that steps."""
        return length._replace(
            accumulation_steps=self.accumulation_steps,
            optimizers=len(trained.optimizers),
            draws_batches=data is None and bool(length.batches),
        )

    def __post_init__(self) -> None:
        if self.interval not in (None, *get_args(Interval)):
            raise UsageError(
                f'decodiloco.join: scheduler_interval is "step" or "epoch", not {self.interval!r}'
            )
        batches = self.accumulation_steps
        if not isinstance(batches, int) or batches < 1:
            raise UsageError(
                f"decodiloco.join: accumulation_steps is a whole number above 0, not {batches!r}"
            )


def _if_checked(
    config: object, trained: UserModel, stated: tuple[Any, Any, Any], stepping: _Stepping
) -> tuple[tuple[Any, Any, Any], Callable[..., Session]]:
    """Returns `data`, `epochs` and `steps`, and the maker of the session. A check changes both."""
    if not Launch.read().check:
        return stated, Session
    from decodiloco.session.check.checked_session import begin_check  # no other start needs it

    return begin_check(config, trained, stated, stepping.accumulation_steps)


def _user_model(
    model: Any,
    optimizer: Any,
    masters: Masters,
    on_adopt: OnAdopt | None,
    state: Any,
    averages: Any,
) -> UserModel:
    """Checks and bundles the arguments of `join` that say what the script trains."""
    if not hasattr(model, "parameters"):
        raise UsageError("decodiloco.join needs model=...; put several in an nn.ModuleList")
    state = {} if state is None else state
    if not isinstance(state, dict):
        raise UsageError('decodiloco.join: `state` must be a dict, such as {"ema": ema}')
    if optimizer is None:  # the script updates its weights by hand
        optimizer = torch.optim.Optimizer(model.parameters(), {})
    averages = [averages] if isinstance(averages, str) else averages
    return UserModel(model, as_optimizers(optimizer), masters, on_adopt, state, averages)


def _own_session(
    config: Config,
    learner: str | None,
    trained: UserModel,
    places: Backends | None,
    group: dist.ProcessGroup | None,
    criterion: Criterion,
) -> Session:
    """Joins an existing run for a loop that keeps its own length, schedule and data."""
    if Launch.read().member:
        raise UsageError("this script would join a live run; retrain with the run's own script")
    shield_workers()
    learner, ranks = meet_ranks(config, learner, trained, places, group)
    member = join_member(config, learner, trained, places, ranks)
    host = REAL_HOST if places is None else places.host
    return Session(trained, OwnLength(member), None, host, criterion)


def _shared_session(
    make: Callable[..., Session],
    trained: UserModel,
    enter: Callable[..., SharedLength],
    data: DataSource | None,
    count_tokens: Callable[[Any], int],
    stepping: _Stepping,
    criterion: Criterion,
) -> Session:
    """Joins by calling `enter`, for a script whose length the learners divide; builds its loop."""
    scheduler = stepping.scheduler
    given = [*filter(None, scheduler if isinstance(scheduler, list | tuple) else [scheduler])]
    trained.state.plateaus = [
        PlateauState(plateau) for plateau in given if isinstance(plateau, ReduceLROnPlateau)
    ]
    followed = followable(given)
    passed = None if scheduler is None else [*map(FollowedSchedule, followed)]
    counts = [*map(step_count, followed)]
    is_score = criterion.greater_is_better
    policy = enter(defaults={"script.schedules": counts, "evaluates_reward": is_score})
    if not policy.length.batches:  # a launched loop that counts its own tokens, until the run's end
        return Session(trained, policy, criterion=criterion)
    launch = policy.stages.launch
    if policy.member.view.is_restart and not (launch.member or launch.check):
        _warn_of_restart(trained)
        _warn_of_repeated_verdict(policy, trained.state.plateaus)
    schedules = LoopSchedules(policy, passed, stepping.interval)
    if data is None:
        numbers = StepLoop(policy, count_tokens, schedules)
        return make(trained, policy, numbers, criterion=criterion)
    loop = EpochLoop(policy, count_tokens, schedules)
    session = make(trained, policy, loop, criterion=criterion)
    loop.open(data, session.cursor)  # only now, so that the session leaves if this is refused
    return session


def _warn_of_restart(trained: UserModel) -> None:
    """Tells a restarted script which of its variables have come back."""
    keys = ", ".join(map(str, trained.registered)) or "it is empty"
    if trained.registered and not trained.state.is_restored:
        keys = "it had no checkpoint yet"
    warn(
        f"after this restart, of the script's own variables only `state` comes back ({keys}). "
        "Any other starts over, such as a counter or a batch's index; if the script has one, put "
        "it into `state` or use session.global_step"
    )


def _warn_of_repeated_verdict(policy: SharedLength, plateaus: list[PlateauState]) -> None:
    """Warns if a plateau scheduler has come back an epoch ahead of the run."""
    epoch = policy.next_epoch(policy.position.origin.epoch)
    is_ahead = any(plateau.scheduler.last_epoch == epoch + 1 for plateau in plateaus)
    if policy.length.has_epochs and is_ahead and epoch + 1 < policy.length.epochs:
        warn(
            "the ReduceLROnPlateau has already judged the epoch in which this learner resumes, so "
            "that epoch counts twice and the rate may fall early. If the script loads it from its "
            "own checkpoint, leave that to the run"
        )


def _run_alone(
    make: Callable[..., Session],
    trained: UserModel,
    length: ScriptLength,
    data: DataSource | None,
    epochs: float | None,
) -> Session:
    """Returns a session without a run, which hands the script all of its epochs or steps.

    Its data need have no length and no batch, and may be an iterator.
    """
    loader = None if data is None else loader_of(data, 0)
    if loader is not None:
        batches = pass_length(loader) or 0
        one_pass = ScriptLength(batches, 1, batches).in_loop_of(length)
        if length.batches:
            length = _length_over(one_pass, None, length.batches)
        else:
            length = one_pass._replace(batches=(epochs or 0) * batches, epochs=epochs or 0)
    member = AloneMember(trained.optimizers, length)
    return make(trained, OwnLength(member, length), AloneLoop(member, length, loader))


def _check_length(
    config: object,
    data: DataSource | None,
    is_needed: object,
    epochs: Any,
    steps: Any,
    tokens_per_step: Any,
) -> None:
    """Raises UsageError unless the numbers state a length, or are absent and none `is_needed`.

    A script that runs alone may have a length of 0, as when it only evaluates.
    """
    numbers = {"epochs": epochs, "steps": steps, "tokens_per_step": tokens_per_step}
    given = {name: value for name, value in numbers.items() if value is not None}
    for name, value in given.items():
        is_number = isinstance(value, Real) and 0 <= float(value) < math.inf
        if not (is_number and (value or is_alone(config))):
            raise UsageError(
                f"decodiloco.join: {name} must be a number above 0, got {value!r}. For a loop "
                "without an end, give more than you will need, and stop it with Ctrl-C"
            )
    forms = ([], ["steps", "tokens_per_step"]) if data is None else (["epochs"], ["steps"])
    if [*given] not in forms:
        raise UsageError(
            "decodiloco.join: state the length as `data` and `epochs`, as `data` and `steps` (its "
            "batches), or as `steps` and `tokens_per_step`"
        )
    if is_needed and not given:
        raise UsageError("decodiloco.join: split_batches or a scheduler needs `epochs` or `steps`")


def _stated_length(steps: int | None, tokens: int | None, split_batches: bool) -> ScriptLength:
    """Returns the length as far as the arguments of `join` tell it, without reading `data`."""
    batch = ScriptBatch(limit="rows" if split_batches else "script")
    return ScriptLength(steps or 0, batch_tokens=tokens or 0, batch=batch)


def _measured_length(
    stated: ScriptLength,
    data: DataSource | None,
    count_tokens: Callable[[Any], int],
    epochs: float | None,
    split_batches: bool,
) -> ScriptLength:
    """Returns the length of a script in a run. Reading `data` may start the first workers."""
    shield_workers()
    if data is None:
        return stated
    one_pass = measure_data(data, count_tokens, split_batches)
    return _length_over(one_pass.in_loop_of(stated), epochs, stated.batches)


def _length_over(one_pass: ScriptLength, epochs: Any, steps: float | None) -> ScriptLength:
    """Extends the length of one pass over the data to the script's `steps` or `epochs`."""
    if steps:
        return one_pass._replace(batches=steps, epochs=steps / (one_pass.batches or steps))
    if not one_pass.batches:
        raise UsageError("decodiloco.join: `data` has no length; give `steps`, not `epochs`")
    return one_pass._replace(batches=epochs * one_pass.batches, epochs=epochs)
