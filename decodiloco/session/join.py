"""`decodiloco.join`: chooses the session's policy, and creates the run for a script if needed.

session = decodiloco.join(model=model, optimizer=optimizer, data=loader, epochs=3)
for epoch, loader in session.epochs():
    for batch in loader:
        loss = train_one_step(model, optimizer, batch)
        session.step(loss=loss)
    session.evaluate(validation_loss)
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from numbers import Real
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, get_args

import torch
import torch.distributed as dist
from torch import nn
from torch.optim.lr_scheduler import ReduceLROnPlateau

from decodiloco.config import Config
from decodiloco.config.resolving import with_defaults
from decodiloco.connect.backends import Backends
from decodiloco.connect.guest import await_host
from decodiloco.errors import ConfigDiffers
from decodiloco.fragments.untrained import add_shards, untrained_shards
from decodiloco.learner.joining import as_config
from decodiloco.learner.journal import JournaledMembership
from decodiloco.learner.members import join_as_rank
from decodiloco.learner.membership import Member, Membership
from decodiloco.learner.ranks.wire import RankGroup, Wire, find_group
from decodiloco.learner.runtime import LearnerRuntime
from decodiloco.learner.tensors.model import LearnerTensors
from decodiloco.learner.tensors.user_model import (
    Masters,
    OnAdopt,
    UserModel,
    as_optimizers,
)
from decodiloco.open_run import ensure_run, open_run
from decodiloco.process.host import REAL_HOST
from decodiloco.process.launch import Launch
from decodiloco.session import warn
from decodiloco.session.alone import AloneLoop, AloneMember, is_alone
from decodiloco.session.data_order import DataSource, loader_of
from decodiloco.session.epoch_loop import EpochLoop
from decodiloco.session.error_lines import shorten_own_errors
from decodiloco.session.fitting import (
    allowed_batch,
    compare_reference,
    compare_with_run,
    fitted_run,
    with_resumed_epochs,
)
from decodiloco.session.identity import ScriptIdentity, check_first_training, check_model
from decodiloco.session.length import (
    ScriptLength,
    measure_data,
    size_data,
    tokens_in,
)
from decodiloco.session.loop_schedules import Interval, LoopSchedules
from decodiloco.session.outside import mark_kept
from decodiloco.session.parts import ScriptBatch
from decodiloco.session.policy import OwnLength, SharedLength
from decodiloco.session.schedules import FollowedSchedule, PlateauState, followable, step_count
from decodiloco.session.session import Session
from decodiloco.session.step_loop import StepLoop
from decodiloco.store.run.opening import Opening
from streams.errors import UsageError
from streams.subjects import check_name

_launched: list[tuple[Member, Any]] = []  # this process's last join, and a parameter of its model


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
    - `greater_is_better`: set it if your evaluation returns a score, such as an accuracy.
    - `config`: a run's TOML file, an invitation, or the result of `load_config`.
    - `learner`: this learner's id; by default the launcher's, the invitation's or `here.id`. A
      later join with the same id ends this session.
    - `group`: the ranks that form this learner; by default all. Each of them must call `join`.
    - `masters`: a dict from parameters to the optimizer's own copies of them (master weights).
    - `on_adopt`: called with a dict of parameters by name, after merged weights were written into
      them. Of a tensor that is split by rows, only `parameters.rows[name]` were written.
    - `places`: open connections to tape and store, as the simulator passes. They are left open.

    If the run has ended, the model gets its final weights and `session.finished` is true.
    Raises UsageError if the run does not exist, ConfigDiffers or LayoutDiffers if config or model
    differ from its, ModelUnfit for an unsupported model, and Orphaned after `orphan_seconds_max`.
    """
    numbers = {"epochs": epochs, "steps": steps, "tokens_per_step": tokens_per_step}
    _check_length(data, scheduler or split_batches, **numbers)
    stepping = _Stepping(scheduler, scheduler_interval, accumulation_steps)
    trained = _user_model(model, optimizer, masters or {}, on_adopt, state, averages)
    if config is not None and not (epochs or steps):
        return _own_session(as_config(config), learner, trained, places, group, greater_is_better)
    batch = ScriptBatch(limit="rows" if split_batches else "script")
    length = ScriptLength(steps or 0, batch_tokens=tokens_per_step or 0, batch=batch)
    if is_alone(config) and (epochs or steps):
        return _run_alone(trained, length, data, epochs)
    if data is not None:
        length = _length_over(measure_data(data, count_tokens, split_batches), epochs, steps)
    enter = partial(join_script, config, learner, trained, stepping.of(length), places, group)
    count = count_tokens if tokens_per_step is None else lambda _: tokens_per_step
    return _shared_session(trained, enter, data, count, stepping, greater_is_better)


@dataclass(frozen=True)
class _Stepping:
    """How the script says that it steps. Raises UsageError."""

    scheduler: Any
    interval: Interval | None
    accumulation_steps: int

    def of(self, length: ScriptLength) -> ScriptLength:
        return length._replace(accumulation_steps=self.accumulation_steps)

    def __post_init__(self) -> None:
        if self.interval not in (None, *get_args(Interval)):
            raise UsageError(
                f'decodiloco.join: scheduler_interval is "step" or "epoch", not {self.interval!r}'
            )
        if not isinstance(batches := self.accumulation_steps, int) or batches < 1:
            raise UsageError(
                f"decodiloco.join: accumulation_steps is a whole number above 0, not {batches!r}"
            )


def _user_model(
    model: Any,
    optimizer: Any,
    masters: Masters,
    on_adopt: OnAdopt | None,
    state: Any,
    averages: Any,
) -> UserModel:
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
    is_score: bool,
) -> Session:
    if Launch.read().member:
        raise UsageError("this script would join a live run; retrain with the run's own script")
    learner, ranks = _meet_ranks(config, learner, trained, places, group)
    member = _join_member(config, learner, trained, places, ranks)
    host = REAL_HOST if places is None else places.host
    return Session(trained, OwnLength(member), None, host, is_score)


def _shared_session(
    trained: UserModel,
    enter: Callable[..., SharedLength],
    data: DataSource | None,
    count_tokens: Callable[[Any], int],
    stepping: _Stepping,
    is_score: bool,
) -> Session:
    scheduler = stepping.scheduler
    given = [*filter(None, scheduler if isinstance(scheduler, list | tuple) else [scheduler])]
    trained.state.plateaus = [
        PlateauState(each) for each in given if isinstance(each, ReduceLROnPlateau)
    ]
    followed = followable(given)
    passed = None if scheduler is None else [*map(FollowedSchedule, followed)]
    counts = [*map(step_count, followed)]
    policy = enter(defaults={"script.schedules": counts, "evaluates_reward": is_score})
    if not policy.length.batches:  # a launched loop that counts its own tokens, until the run's end
        return Session(trained, policy, greater_is_better=is_score)
    if policy.member.view.is_restart and not policy.stages.launch.member:
        _warn_of_restart(trained)
    schedules = LoopSchedules(policy, passed, stepping.interval)
    if data is None:
        policy.report.draws_batches = True
        numbers = StepLoop(policy, count_tokens, schedules)
        return Session(trained, policy, numbers, greater_is_better=is_score)
    loop = EpochLoop(policy, count_tokens, schedules)
    session = Session(trained, policy, loop, greater_is_better=is_score)
    loop.open(data, session.cursor)  # only now, so that the session leaves if this is refused
    return session


def _warn_of_restart(trained: UserModel) -> None:
    keys = ", ".join(map(str, trained.registered)) or "it is empty"
    if trained.registered and not trained.state.is_restored:
        keys = "it had no checkpoint yet"
    warn(
        f"after this restart, of the script's own variables only `state` comes back ({keys}). "
        "Others start over, such as a best loss, or a batch's index and a rate computed from it; "
        "if the script has any, put them in `state` or use session.global_step"
    )


def _run_alone(
    trained: UserModel, length: ScriptLength, data: DataSource | None, epochs: float | None
) -> Session:
    loader = None if data is None else loader_of(data, 0)
    if loader is not None:
        length = _length_over(size_data(loader), epochs, length.batches)
    member = AloneMember(trained.optimizers, length)
    return Session(trained, OwnLength(member, length), AloneLoop(member, length, loader))


def _check_length(data: DataSource | None, is_needed: object, **numbers: Any) -> None:
    given = {name: value for name, value in numbers.items() if value is not None}
    for name, value in given.items():
        if not (isinstance(value, Real) and 0 < float(value) < math.inf):
            raise UsageError(f"decodiloco.join: {name} must be a number above 0, got {value!r}")
    forms = ([], ["steps", "tokens_per_step"]) if data is None else (["epochs"], ["steps"])
    if [*given] not in forms:
        raise UsageError(
            "decodiloco.join: state the length as `data` and `epochs`, as `data` and `steps` (its "
            "batches), or as `steps` and `tokens_per_step`"
        )
    if is_needed and not given:
        raise UsageError("decodiloco.join: split_batches or a scheduler needs `epochs` or `steps`")


def _length_over(one: ScriptLength, epochs: Any, steps: float | None) -> ScriptLength:
    """From one pass over the data."""
    if steps:
        return one._replace(batches=steps, epochs=steps / (one.batches or steps))
    if not one.batches:
        raise UsageError("decodiloco.join: `data` has no length; give `steps`, not `epochs`")
    return one._replace(batches=epochs * one.batches, epochs=epochs)


def _meet_ranks(
    config: Config,
    learner: str | None,
    trained: UserModel,
    places: Backends | None,
    group: torch.distributed.ProcessGroup | None,
    tokens: float = 0,
) -> tuple[str, RankGroup | None]:
    """The learner's id and its ranks. No collective is used: NCCL would take the current GPU."""
    learner = config.here.id if learner is None else learner
    if learner is None:
        raise UsageError("this learner has no id: pass `learner`, or set here.id in the config")
    check_name(learner, "learner")
    host = REAL_HOST if places is None else places.host
    label = f"learner {learner} of run {config.run.name}"
    return learner, find_group("join", label, trained.module, group, host, tokens)


def _join_member(
    config: Config,
    learner: str,
    trained: UserModel,
    places: Backends | None,
    ranks: RankGroup | None,
    membership: type[Membership] = Membership,
) -> Member:
    """Joins as a whole learner, or as one of its ranks."""
    Launch.read().wait_while_held()
    mark_kept(trained.module, trained.masters.values())
    if ranks is not None:
        host = REAL_HOST if places is None else places.host
        return join_as_rank(config, learner, trained, Wire(ranks, host), places)

    def open_tensors(opening: Opening) -> LearnerTensors:
        tensors = LearnerTensors(opening, trained)
        trained.check_untrained(opening, lambda *given: add_shards([untrained_shards(*given)]))
        return tensors

    return membership(LearnerRuntime(config, learner, places), open_tensors)


def join_script(
    config: Path | str | Config | None,
    learner: str | None,
    trained: UserModel,
    length: ScriptLength,
    places: Backends | None = None,
    group: dist.ProcessGroup | None = None,
    *,
    defaults: Mapping[str, Any] | None = None,
) -> SharedLength:
    """Without a config, run and id are the launcher's. The policy has the length over all ranks.

    `defaults` are further settings with which the script creates the run.
    """
    launch = Launch.read()
    if launch.stage_file or launch.member:
        shorten_own_errors()
    if launch.member:
        return _retrained_policy(launch, trained, length)
    is_launched = config is None
    parameter = next(trained.module.parameters(), None)
    if is_launched:
        _check_first_join(parameter)
        check_first_training(launch)
    identity = ScriptIdentity.of(launch, trained.optimizers)
    config = await_host(launch.config()) if config is None else as_config(config)
    rank_tokens = length.batch_tokens
    learner = learner or launch.learner or None
    learner, ranks = _meet_ranks(config, learner, trained, places, group, rank_tokens)
    if ranks is not None:
        length = length._replace(batch_tokens=ranks.tokens)
    run = config.run
    if not config.here.fork_of:
        run = with_defaults(fitted_run(run, trained, length), identity.settings())
    run = with_defaults(run, defaults) if defaults else run
    with suppress(ConfigDiffers):  # from what was fitted; the join compares what the user has set
        fitted = config.model_copy(update={"run": run})
        create = partial(open_run, exist_ok=True) if launch.role == "opener" else ensure_run
        create(fitted, trained.module, places, group=group)
    if launch.role == "opener":
        identity.compare(check_model(config, trained, is_whole=ranks is None), launch)
        launch.mark("finished")
        raise SystemExit(0)
    member = _join_member(config, learner, trained, places, ranks, JournaledMembership)
    if is_launched:
        _launched[:] = [(member, parameter)]
    length = _length_in_run(length, member, trained)
    if ranks is None or not ranks.rank:
        identity.compare(member.opened, launch)
        compare_reference(member.opened, (defaults or {}).get("reference_digest"))
        if not member.view.has_ended:
            compare_with_run(config, member, trained, length, may_set_end=places is None)
    rank_share = rank_tokens / (length.batch_tokens or 1)
    return SharedLength(member, length, trained.optimizers, config.here.batch_size_max, rank_share)


def _retrained_policy(launch: Launch, trained: UserModel, length: ScriptLength) -> SharedLength:
    identity = ScriptIdentity.of(launch, trained.optimizers)
    mark_kept(trained.module, trained.masters.values())
    member = resolve_name(launch.member)(launch.run, trained)
    if differences := identity.differences(member.opened):
        warn(f"this script differs from the one that created the run: {differences}")
    length = _length_in_run(length, member, trained)
    return SharedLength(member, length, trained.optimizers, member.rows_max, rank_share=1.0)


def _length_in_run(length: ScriptLength, member: Member, trained: UserModel) -> ScriptLength:
    length = with_resumed_epochs(length, member)
    return length._replace(batch=allowed_batch(length.batch, member.opened, trained))


def _check_first_join(parameter: Any) -> None:
    if any(member.view.is_finished or own is not parameter for member, own in _launched):
        raise UsageError(
            "this script trains a second time, but a run is one training of one model; start the "
            "launcher once for each fold, seed or stage"
        )
