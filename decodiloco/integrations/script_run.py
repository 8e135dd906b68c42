"""Joins a run for a script that states its length: opens it if necessary, and compares the ends."""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch.distributed as dist

from decodiloco.config import Config, RunConfig
from decodiloco.config.changes import changed_settings
from decodiloco.config.resolving import with_defaults
from decodiloco.config.settings import EndConfig
from decodiloco.connect.backends import Backends
from decodiloco.connect.close import random_incarnation
from decodiloco.connect.guest import await_host
from decodiloco.connect.run_connection import RunAddress, connect_run
from decodiloco.errors import ConfigDiffers
from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.integrations.data import warn
from decodiloco.integrations.length import ScriptLength
from decodiloco.learner.inner_rate import InnerRate
from decodiloco.learner.joining import as_config
from decodiloco.learner.membership import Member
from decodiloco.learner.session import join_member
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.open_run import open_run
from decodiloco.process.launch import Launch
from decodiloco.process.threads import run_blocking
from streams.access.key_file import read_key
from streams.errors import AskedWrongly
from streams.event_parts import ChangedSetting
from streams.events import SettingsChanged

SAME_LENGTH_SHARE = 0.05  # estimates differ, and so does the padding of other batch sizes
# A round costs a round trip and a merge however small it is, and a small model has short steps.
FRAGMENTS_MIN, FRAGMENT_PARAMETERS_MIN = 4, 10**6

_launched: list[tuple[Member, Any]] = []  # this process's last join, and a parameter of its model


def join_script(
    config: Path | str | Config | None,
    learner: str | None,
    trained: UserModel,
    length: ScriptLength,
    places: Backends | None = None,
    group: dist.ProcessGroup | None = None,
    *,
    defaults: Mapping[str, Any] | None = None,
) -> tuple[Member, ScriptLength]:
    """Without a config, run and id are the launcher's. Also returns the length over all ranks.

    `defaults` are further settings with which the script opens the run.
    """
    launch, is_first_rank = Launch.read(), True
    is_launched, parameter = config is None, next(trained.module.parameters(), None)
    if is_launched and any(x.view.is_finished or own is not parameter for x, own in _launched):
        raise AskedWrongly(
            "this script trains a second time, but a run is one training of one model; start the "
            "launcher once for each fold, seed or stage"
        )
    config = await_host(launch.config()) if config is None else as_config(config)
    if dist.is_available() and dist.is_initialized():
        tokens: list[Any] = [None] * dist.get_world_size(group)
        dist.all_gather_object(tokens, length.batch_tokens, group)
        length, is_first_rank = length._replace(batch_tokens=sum(tokens)), not dist.get_rank(group)
    run = config.run if config.here.fork_of else fitted_run(config.run, trained, length)
    run = with_defaults(run, defaults) if defaults else run
    with suppress(ConfigDiffers):  # from what was fitted; the join compares what the user has set
        fitted = config.model_copy(update={"run": run})
        open_run(fitted, trained.module, places, exist_ok=True, group=group)
    if launch.role == "opener":
        launch.mark("finished")
        raise SystemExit(0)
    member = join_member(config, learner or launch.learner or None, trained, places, group)
    if is_launched:
        _launched[:] = [(member, parameter)]
    if is_first_rank and not member.view.has_ended:
        run = changed_settings(member.opened, member.view.changed)
        if member.view.progress is None and length.tokens and not run.is_scripted:
            is_sent = places is None and run_blocking(_propose_end(config, length.tokens))
            run = (
                run.model_copy(update={"end": EndConfig(tokens=length.tokens)}) if is_sent else run
            )
        _compare(run, length, InnerRate(trained.optimizers).peak)
    return member, length


def fitted_run(run: RunConfig, trained: UserModel, length: ScriptLength) -> RunConfig:
    """The settings with which this script opens a run, where the config leaves them out."""
    specs = trained_tensors(trained.module).specs
    parameters = sum(math.prod(each.shape) for each in specs)
    rate = InnerRate(trained.optimizers).peak or 1.0
    values: dict[str, Any] = {"training.lr": rate, "training.script_lr": rate}
    if length.tokens and run.end == EndConfig():
        values["end.tokens"] = length.tokens
    if run.partition == "balanced" and run.preset == "none":
        wanted = max(FRAGMENTS_MIN, parameters // FRAGMENT_PARAMETERS_MIN)
        values["fragments"] = min(wanted, run.fragments, len(specs))
    return with_defaults(run, values)


def _compare(run: RunConfig, length: ScriptLength, rate: float) -> None:
    end, tokens, opened_rate = run.end, length.tokens, run.training.script_lr
    if end == EndConfig():
        warn(
            f"run {run.name} has no end, so this script trains until `decodiloco close`; give it "
            f"one with `decodiloco set RUN end.tokens={tokens or 'N'}`"
        )
    elif tokens and (end.steps or abs((end.tokens or 0) / tokens - 1) > SAME_LENGTH_SHARE):
        ends = {"merges": end.steps, "tokens": end.tokens}
        stated = " or ".join(f"{count:,} {unit}" for unit, count in ends.items() if count)
        warn(
            f"this script would train {tokens:,} tokens, but run {run.name} ends after {stated}; "
            "the run's end holds, and the script's epochs and schedule are fitted to it"
        )
    if opened_rate and rate and not math.isclose(rate, opened_rate):
        warn(
            f"this script's learning rate is {rate:g}, but that of the script which opened run "
            f"{run.name} was {opened_rate:g}; each keeps its own, so check the arguments"
        )
    if opened_rate and run.training.lr != opened_rate:
        warn(
            f"run {run.name} has training.lr = {run.training.lr:g}, so this script's rates are "
            f"multiplied by {run.training.lr / opened_rate:.3g}"
        )


async def _propose_end(config: Config, tokens: int) -> bool:
    """For a run that was opened by hand. Returns False if this machine's key may not steer it."""
    here = config.here
    if (key := here.nats_key) is not None and read_key(key).identity.role != "operator":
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
