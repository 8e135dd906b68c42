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
from typing import Any, get_args

import torch
import torch.distributed as dist
from torch import nn
from torch.optim.lr_scheduler import ReduceLROnPlateau

from decodiloco.config import Config, RunConfig
from decodiloco.config.changes import changed_settings
from decodiloco.config.resolving import with_defaults
from decodiloco.config.settings import EndConfig
from decodiloco.connect.backends import Backends
from decodiloco.connect.close import may_steer, random_incarnation
from decodiloco.connect.guest import await_host
from decodiloco.connect.run_connection import RunAddress, connect_run
from decodiloco.errors import ConfigDiffers
from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.fragments.untrained import add_shards, untrained_shards
from decodiloco.health.script_differences import SAME_DATA, data_difference
from decodiloco.learner.inner_rate import InnerRate
from decodiloco.learner.joining import as_config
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
from decodiloco.process.threads import run_blocking
from decodiloco.session import warn
from decodiloco.session.alone import AloneLoop, AloneMember, is_alone
from decodiloco.session.data_order import DataSource, loader_of
from decodiloco.session.epoch_loop import EpochLoop
from decodiloco.session.error_lines import shorten_own_errors
from decodiloco.session.identity import ScriptIdentity, check_first_training, check_model
from decodiloco.session.length import (
    SAME_LENGTH_SHARE,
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
from streams.event_parts import ChangedSetting
from streams.events import SettingsChanged
from streams.subjects import check_name

ADAMS = torch.optim.Adam, torch.optim.AdamW  # `betas` mean other things in some optimizers
NORM_ROWS_MIN = 8  # BatchNorm's statistics of fewer are mostly noise
VERSIONS, INNER_STEPS_MIN = 40, 4  # a short run gets an H for so many versions of each fragment
CPU_INNER_STEPS = 96  # without a GPU, each merge takes its time from the training
INNER_STEPS_MAX = 384  # a divided batch has shorter steps, and so needs more bandwidth
# A round costs a round trip and a merge however small it is, and a small model has short steps.
FRAGMENTS_MIN, FRAGMENT_PARAMETERS_MIN = 4, 10**6
FRAGMENT_ELEMENTS_MIN = 16  # fewer may all shrink at once, which the gates take for weight decay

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
    - `scheduler`: one or a list. It is stepped so that it follows the progress of the whole run.
    - `scheduler_interval`: "step" or "epoch", after each of which the script steps its schedulers.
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
    do not match the run, frozen values included, ModelUnfit for an unsupported model, and Orphaned
    if no syncer admits the learner within `orphan_seconds_max`.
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
    length = length._replace(accumulation_steps=accumulation_steps)
    enter = partial(join_script, config, learner, trained, length, places, group)
    count = count_tokens if tokens_per_step is None else lambda _: tokens_per_step
    return _shared_session(trained, enter, data, count, stepping, greater_is_better)


@dataclass(frozen=True)
class _Stepping:
    """How the script says that it steps. Raises UsageError."""

    scheduler: Any
    interval: Interval | None
    accumulation_steps: int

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
    if policy.member.view.is_restart:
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
        "Others start over, so keep a best loss in it, and count with session.global_step"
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
) -> Member:
    """Joins as a whole learner, or as one of its ranks."""
    mark_kept(trained.module, trained.masters.values())
    if ranks is not None:
        host = REAL_HOST if places is None else places.host
        return join_as_rank(config, learner, trained, Wire(ranks, host), places)

    def open_tensors(opening: Opening) -> LearnerTensors:
        tensors = LearnerTensors(opening, trained)
        trained.check_untrained(opening, lambda *given: add_shards([untrained_shards(*given)]))
        return tensors

    return Membership(LearnerRuntime(config, learner, places), open_tensors)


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
    launch, is_first_rank, rank_tokens = Launch.read(), True, length.batch_tokens
    if launch.stage_file:
        shorten_own_errors()
    is_launched, parameter = config is None, next(trained.module.parameters(), None)
    if is_launched and any(x.view.is_finished or own is not parameter for x, own in _launched):
        raise UsageError(
            "this script trains a second time, but a run is one training of one model; start the "
            "launcher once for each fold, seed or stage"
        )
    if is_launched:
        check_first_training(launch)
    identity = ScriptIdentity.of(launch, trained.optimizers)
    config = await_host(launch.config()) if config is None else as_config(config)
    learner = learner or launch.learner or None
    learner, ranks = _meet_ranks(config, learner, trained, places, group, rank_tokens)
    if ranks is not None:
        length, is_first_rank = length._replace(batch_tokens=ranks.tokens), not ranks.rank
    run = config.run if config.here.fork_of else fitted_run(config.run, trained, length)
    run = run if config.here.fork_of else with_defaults(run, identity.settings())
    run = with_defaults(run, defaults) if defaults else run
    with suppress(ConfigDiffers):  # from what was fitted; the join compares what the user has set
        fitted = config.model_copy(update={"run": run})
        create = partial(open_run, exist_ok=True) if launch.role == "opener" else ensure_run
        create(fitted, trained.module, places, group=group)
    if launch.role == "opener":
        identity.compare(check_model(config, trained, is_whole=ranks is None), launch)
        launch.mark("finished")
        raise SystemExit(0)
    member = _join_member(config, learner, trained, places, ranks)
    if is_launched:
        _launched[:] = [(member, parameter)]
    if is_first_rank:
        identity.compare(member.opened, launch)
    length = _with_resumed_epochs(length, member)
    if is_first_rank and not member.view.has_ended:
        run = changed_settings(member.opened, member.view.changed)
        if member.view.progress is None and length.tokens and not run.is_scripted:
            is_sent = places is None and run_blocking(_propose_end(config, length.tokens))
            run = (
                run.model_copy(update={"end": EndConfig(tokens=length.tokens)}) if is_sent else run
            )
        # After a restart, the rate may be a decayed one from a checkpoint.
        _compare(run, length, 0 if member.view.is_restart else InnerRate(trained.optimizers).peak)
        if not config.here.fork_of and (what := data_difference(length.data, run.script.data)):
            warn(f"this script has other data than run {run.name} began with ({what}); {SAME_DATA}")
    # A join replaces the trained weights, but not a reference model that was copied from them.
    references = {member.opened.reference_digest, (defaults or {}).get("reference_digest")}
    if len(references - {None}) > 1:
        warn(
            f"this script's reference model is not that of the script which created run {run.name}"
            "; start every learner from the same weights, never from a checkpoint of this run"
        )
    batch, rows_max = _allowed(length.batch, member.opened, trained), config.here.batch_size_max
    if rows_max and not batch.may_split:
        warn(
            "here.batch_size_max is ignored, since this script's batches stay whole; pass "
            "split_batches=True, or give the script a smaller batch"
        )
    if member.view.learners > 1 and any(map(_is_sparse, trained.module.modules())):
        warn(
            "a sparse embedding may learn less than alone, since each learner updates a row only "
            "for its own samples; compare with the script alone, and try a higher learning rate"
        )
    rank_share = rank_tokens / (length.batch_tokens or 1)
    return SharedLength(
        member, length._replace(batch=batch), trained.optimizers, rows_max, rank_share
    )


def _is_sparse(module: nn.Module) -> bool:
    is_table = isinstance(module, nn.Embedding | nn.EmbeddingBag)
    return is_table and bool(module.sparse and module.weight.requires_grad)


def _with_resumed_epochs(length: ScriptLength, member: Member) -> ScriptLength:
    """A script that has loaded its own checkpoint may state only the epochs that are left."""
    whole = member.opened.script.passes
    missing, done = whole - length.epochs, whole * (member.view.progress or 0.0)
    is_by_epochs = length.pass_batches and not (length.trainer_steps or missing % 1)
    if not (is_by_epochs and 0 < missing <= math.ceil(done)):
        return length
    batches = whole * length.pass_batches
    return length._replace(batches=batches, epochs=whole, resumed_epochs=int(missing))


def _allowed(batch: ScriptBatch, run: RunConfig, trained: UserModel) -> ScriptBatch:
    if run.divide == "steps":
        return ScriptBatch(limit="setting")
    inner = [getattr(each, "optimizer", each) for each in trained.optimizers]  # of Accelerate
    is_scaled = run.scale_optimizer and run.merge.rule == "radial"
    if is_scaled and all(isinstance(x, torch.optim.SGD) for x in inner):
        batch = batch._replace(optimizer="SGD")
    elif is_scaled and all(isinstance(x, ADAMS) for x in inner):
        batch = batch._replace(optimizer="Adam")
    if batch.may_split and any("BatchNorm" in type(x).__name__ for x in trained.module.modules()):
        return batch._replace(rows_min=NORM_ROWS_MIN, limit="norm")
    return batch


def fitted_run(run: RunConfig, trained: UserModel, length: ScriptLength) -> RunConfig:
    """The settings with which this script creates a run, where the config leaves them out."""
    specs = trained_tensors(trained.module).specs
    parameters = sum(math.prod(each.shape) for each in specs)
    rate = InnerRate(trained.optimizers).peak or 1.0
    values: dict[str, Any] = {"training.lr": rate, "training.script_lr": rate}
    values["script"] = {"seed": length.seed, "passes": length.epochs, "data": [*length.data]}
    values["script"]["has_average"] = bool(trained.state.copies())
    if length.tokens and run.end == EndConfig():
        values["end.tokens"] = length.tokens
        if run.preset == "none" and "inner_steps" not in run.model_fields_set:
            most = values["adapt.inner_steps_max"] = run.adapt.inner_steps_max or INNER_STEPS_MAX
            values["inner_steps"] = min(most, _fitted_inner_steps(run, trained, length))
    if run.partition == "balanced" and run.preset == "none":
        wanted = max(FRAGMENTS_MIN, parameters // FRAGMENT_PARAMETERS_MIN)
        tensors = sum(math.prod(each.shape) >= FRAGMENT_ELEMENTS_MIN for each in specs)
        values["fragments"] = min(wanted, run.fragments, max(1, tensors))
    return with_defaults(run, values)


def _fitted_inner_steps(run: RunConfig, trained: UserModel, length: ScriptLength) -> int:
    """The syncer raises it where network or hosts do not keep up."""
    batch = _allowed(length.batch, run, trained)
    steps = length.steps * (1 if batch.may_split else min(1, batch.batches / run.learners_min))
    # A loop over a loader may accumulate, and so have far fewer steps than batches.
    is_known = length.trainer_steps or not length.pass_batches
    is_on_cpu = all(each.device.type == "cpu" for each in trained.module.parameters())
    most = CPU_INNER_STEPS if is_on_cpu and is_known else run.inner_steps
    return min(most, max(INNER_STEPS_MIN, round(steps / VERSIONS)))


def _compare(run: RunConfig, length: ScriptLength, rate: float) -> None:
    end, tokens, opened_rate = run.end, length.tokens, run.training.script_lr
    if end == EndConfig() and not tokens:
        warn(
            f"run {run.name} has no end, so this script trains until `decodiloco close`; give it "
            "one with `decodiloco set RUN end.tokens=N`"
        )
    elif tokens and (end.steps or abs((end.tokens or tokens) / tokens - 1) > SAME_LENGTH_SHARE):
        ends = {"merges": end.steps, "tokens": end.tokens}
        stated = " or ".join(f"{count:,} {unit}" for unit, count in ends.items() if count)
        warn(
            f"this script would train {tokens:,} tokens, but run {run.name} ends after {stated}; "
            "the run's length applies, and the script's epochs and schedule are fitted to it"
        )
    if opened_rate and rate and not math.isclose(rate, opened_rate):
        warn(
            f"this script's learning rate is {rate:g}, but that of the script which created run "
            f"{run.name} was {opened_rate:g}; each keeps its own, so check the arguments"
        )
    if opened_rate and run.training.lr != opened_rate:
        warn(
            f"run {run.name} has training.lr = {run.training.lr:g}, so this script's learning "
            f"rates are multiplied by {run.training.lr / opened_rate:.3g}"
        )


async def _propose_end(config: Config, tokens: int) -> bool:
    """For a run that was created by hand. Returns False if this machine's key may not steer it."""
    here = config.here
    if not may_steer(here):
        return False
    address = RunAddress(here.nats_endpoint, config.run.name, here.store, here.store_endpoint)
    async with connect_run(address, "script") as connection:
        change = SettingsChanged(
            speaker="script",
            round=0,
            values=(ChangedSetting(key="end.tokens", value=str(tokens)),),
            reason="the length of the script",
            life=random_incarnation(),
            said=1,
        )
        await connection.inbox.send(change)
    return True
