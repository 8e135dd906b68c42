"""Enters a run: meets the learner's other ranks, creates the run if needed, and joins it.

`join` and the integrations of trainers both come through here. `Launch` is what the launcher
(`decodiloco up` or `decodiloco join`) has told this process; it is empty without one.
"""

from __future__ import annotations

import multiprocessing
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

import torch
import torch.distributed as dist

from decodiloco.config import Config
from decodiloco.config.resolving import with_defaults
from decodiloco.connect.backends import Backends
from decodiloco.connect.guest import await_host
from decodiloco.errors import ConfigDiffers, warn
from decodiloco.fragments.untrained import add_shards, untrained_shards
from decodiloco.hidden_packages import own_name
from decodiloco.learner.fingerprint import use_deterministic_kernels
from decodiloco.learner.joining import as_config
from decodiloco.learner.journal import JournaledMembership
from decodiloco.learner.members import join_as_rank
from decodiloco.learner.membership import Member, Membership
from decodiloco.learner.ranks.wire import RankGroup, Wire, find_group
from decodiloco.learner.runtime import LearnerRuntime
from decodiloco.learner.tensors.model import LearnerTensors
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.open_run import ensure_run, open_run
from decodiloco.process.host import REAL_HOST
from decodiloco.process.launch import Launch
from decodiloco.rules_versions import rules_of
from decodiloco.session.check.identity import ScriptIdentity, check_first_training, check_model
from decodiloco.session.check.outside import mark_kept
from decodiloco.session.check.run_comparison import compare_reference, compare_with_run
from decodiloco.session.check.unused_gpu import warn_of_unused_gpu
from decodiloco.session.error_lines import shorten_own_errors
from decodiloco.session.fitting import allowed_batch, fitted_run, with_resumed_epochs
from decodiloco.session.hang_watch import HangWatch
from decodiloco.session.machine.length import ScriptLength
from decodiloco.session.policy import SharedLength
from decodiloco.session.run_end import correct_estimated_end
from decodiloco.store.run.opening import Opening
from streams.errors import UsageError
from streams.subjects import check_name

_launched: list[tuple[Member, Any]] = []  # this process's last join, and a parameter of its model


def meet_ranks(
    config: Config,
    learner: str | None,
    trained: UserModel,
    places: Backends | None,
    group: torch.distributed.ProcessGroup | None,
    tokens: float = 0,
) -> tuple[str, RankGroup | None]:
    """Returns the learner's id, and its group of ranks if it has several.

    No collective is used: NCCL would take the current GPU.
    """
    learner = config.here.id if learner is None else learner
    if learner is None:
        raise UsageError("this learner has no id: pass `learner`, or set here.id in the config")
    check_name(learner, "learner")
    host = REAL_HOST if places is None else places.host
    label = f"learner {learner} of run {config.run.name}"
    return learner, find_group("join", label, trained.module, group, host, tokens)


def join_member(
    config: Config,
    learner: str,
    trained: UserModel,
    places: Backends | None,
    ranks: RankGroup | None,
    membership: type[Membership] = Membership,
) -> Member:
    """Joins as a whole learner, or as one of its ranks."""
    if getattr(multiprocessing.current_process(), "_inheriting", False):  # it would end its parent
        raise UsageError(
            "a new process, such as a loader's worker, runs the script again and has reached "
            '`join`; put the training below `if __name__ == "__main__":`'
        )
    launch = Launch.read()
    launch.wait_for_first_learner()
    launch.wait_while_held()
    mark_kept(trained.module, trained.masters.values())
    if ranks is not None:
        host = REAL_HOST if places is None else places.host
        member = join_as_rank(config, learner, trained, Wire(ranks, host), places)
        if member.opened.deterministic:
            use_deterministic_kernels()
        return member

    def open_tensors(opening: Opening) -> LearnerTensors:
        if opening.run.deterministic:  # before the join, whose fingerprint records it
            use_deterministic_kernels()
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
    """Creates the run if needed, joins it, and returns the policy that divides the script.

    Without a config, run and id are the launcher's. The policy has the length over all ranks.
    `defaults` are further settings with which the script creates the run.
    """
    launch = Launch.read()
    # Under a launcher, an error of ours is printed as one line.
    if launch.stage_file or launch.member:
        shorten_own_errors()
    if launch.member:  # under `replay retrain`
        return _retrained_policy(launch, trained, length)
    is_launched = config is None
    parameter = next(trained.module.parameters(), None)
    if is_launched:
        _check_first_join(parameter)
        check_first_training(launch)
    launch.mark("joining")
    # A further learner would only load it after its wait.
    import_module(own_name("streams.nats.connection"))
    launch.wait_for_first_learner()
    identity = ScriptIdentity.of(launch, trained.optimizers)
    config = await_host(launch.config()) if config is None else as_config(config)
    rank_tokens = length.batch_tokens
    learner = learner or launch.learner or None
    learner, ranks = meet_ranks(config, learner, trained, places, group, rank_tokens)
    if ranks is not None:
        length = length._replace(batch_tokens=ranks.tokens)
    fitted = _fitted_config(config, trained, length, identity, launch, defaults or {})
    with suppress(ConfigDiffers):  # from what was fitted; the join compares what the user has set
        create = partial(open_run, exist_ok=True) if launch.role == "opener" else ensure_run
        create(fitted, trained.module, places, group=group)
    if launch.role == "opener":  # it was started only to create the run
        identity.compare(check_model(config, trained, is_whole=ranks is None), launch)
        launch.mark("finished")
        raise SystemExit(0)
    is_first_rank = ranks is None or not ranks.rank
    # Under `up`, the first learner creates the run, or else only guests join, who may not steer.
    if is_first_rank and places is None and not launch.learners:
        correct_estimated_end(config, length.tokens)
    member = join_member(config, learner, trained, places, ranks, JournaledMembership)
    if is_launched:
        _launched[:] = [(member, parameter)]
    length = _length_in_run(length, member, trained)
    if is_first_rank:
        identity.compare(member.opened, launch)
        warn_of_unused_gpu(config.here, trained.module)
        compare_reference(member.opened, (defaults or {}).get("reference_digest"))
        if not member.view.has_ended:
            compare_with_run(config, member, trained, length, may_set_end=places is None)
    rank_fraction = rank_tokens / (length.batch_tokens or 1)
    rows_max = config.here.batch_size_max
    policy = SharedLength(member, length, trained.optimizers, rows_max, rank_fraction)
    policy.watch_model(trained)
    if places is None and not member.view.has_ended:  # given places may have a virtual clock
        policy.hang_watch = HangWatch(member, config.here.hang_seconds, ranks)
    return policy


def _fitted_config(
    config: Config,
    trained: UserModel,
    length: ScriptLength,
    identity: ScriptIdentity,
    launch: Launch,
    defaults: Mapping[str, Any],
) -> Config:
    """The config with which this script would create the run."""
    run = config.run
    if not config.here.fork_of:
        run = fitted_run(run, trained, length, only_creates=launch.role == "opener")
        run = with_defaults(run, identity.settings())
    if defaults:
        run = with_defaults(run, defaults)
    return config.model_copy(update={"run": run})


def _retrained_policy(launch: Launch, trained: UserModel, length: ScriptLength) -> SharedLength:
    """Returns the policy under `replay retrain`, whose member replays a recorded learner."""
    identity = ScriptIdentity.of(launch, trained.optimizers)
    mark_kept(trained.module, trained.masters.values())
    member = resolve_name(own_name(launch.member))(launch.run, trained)
    if differences := identity.differences(member.opened):
        warn(f"this script differs from the one that created the run: {differences}")
    length = _length_in_run(length, member, trained)
    policy = SharedLength(member, length, trained.optimizers, member.rows_max, rank_fraction=1.0)
    policy.watch_model(trained)
    return policy


def _length_in_run(length: ScriptLength, member: Member, trained: UserModel) -> ScriptLength:
    """Adjusts the script's epochs and the division of its batch to the run that it has joined."""
    length = with_resumed_epochs(length, member)
    batch = allowed_batch(length.batch, member.opened, trained)
    is_reported = length.batch.is_in_order and rules_of(member.view.rules).follows_the_script
    return length._replace(batch=batch._replace(is_in_order=is_reported))


def _check_first_join(parameter: Any) -> None:
    """Raises UsageError if this process has finished a run, or joined with another model.

    `parameter` is the first one of the model that joins now.
    """
    if any(member.view.is_finished or own is not parameter for member, own in _launched):
        raise UsageError(
            "this script trains a second time, but a run is one training of one model; start the "
            "launcher once for each fold, seed or stage"
        )
