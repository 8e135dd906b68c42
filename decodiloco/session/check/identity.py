"""A run belongs to one training: records what created it, and names a script that differs.

A difference is only a warning, since an edit may be harmless and the run must be able to continue.
A second training is refused, since it would get the first one's result.
"""

from __future__ import annotations

import shlex
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from numbers import Real
from pathlib import Path
from typing import Any

from blake3 import blake3

from decodiloco.config import Config, RunConfig
from decodiloco.errors import warn
from decodiloco.fragments.untrained import add_shards, untrained_shards
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.open_run import opening_of
from decodiloco.process.launch import ARGUMENTS_MARK, Launch
from streams.errors import UsageError
from streams.sanitize import sanitize

# The learning rate has a comparison of its own. The others choose only how a step is computed.
UNCOMPARED = ("lr", "fused", "foreach", "capturable", "differentiable")
CYCLED = ("momentum", "betas")  # by OneCycleLR and CyclicLR, which add `max_momentum` to a group
IN_GROUPS = " in groups"
ADVICE = "Use the script and arguments of this run, or create a run with another name"


@dataclass(frozen=True, slots=True)
class ScriptIdentity:
    """The digests of a script's files, and the settings of its optimizers.

    Both fields have entries `NAME=VALUE`, as `[run.script]` stores them.
    """

    files: tuple[str, ...]
    optimizers: tuple[str, ...]

    @classmethod
    def of(cls, launch: Launch, optimizers: Sequence[Any]) -> ScriptIdentity:
        """Describes the running script. Call it before the join, which restores the optimizers."""
        return cls(tuple(_file_entries(launch)), tuple(_optimizer_entries(optimizers)))

    def settings(self) -> dict[str, Any]:
        """Returns the settings that record this identity in a run that the script creates."""
        return {"script.files": [*self.files], "script.optimizers": [*self.optimizers]}

    def differences(self, run: RunConfig) -> str:
        """Describes how this script differs from the one that created `run`; empty if it does not.

        A fork and a run of an older release have nothing recorded, so nothing differs.
        """
        differences = _file_differences(self.files, run.script.files)
        differences += _optimizer_differences(self.optimizers, run.script.optimizers)
        return sanitize("; ".join(dict.fromkeys(differences)))

    def compare(self, run: RunConfig, launch: Launch) -> None:
        """Warns of each difference."""
        if differences := self.differences(run):
            warn(
                f"this script differs from the one that created run {run.name}, but gets that "
                f"run's weights and progress: {differences}. {launch.advice or ADVICE}"
            )


def check_first_training(launch: Launch) -> None:
    """Raises UsageError if an earlier process of the launcher's command has ended a training.

    Call it before the ranks meet: until then, none of them can have marked a stage. The launcher
    forgets the stages when it restarts the command; a shell's or torchrun's own restart does not.
    """
    if not launch.stage_file:
        return
    stages = launch.stages()
    words = shlex.join(sys.argv)
    digest = blake3(words.encode(errors="replace")).hexdigest(8)
    is_other = stages["joined"] and not stages[ARGUMENTS_MARK + digest]
    advice = "start each fold, seed or stage with its own `decodiloco up -- COMMAND`"
    if stages["finished"] or (is_other and stages["stopped"]):
        launch.mark("repeated")
        raise UsageError(
            f"`{words}` is a second training in this command, and would get the first one's "
            f"model; {advice}. To train that model further, use `decodiloco fork`"
        )
    if is_other:
        warn(
            f"`{words}` continues the run that this command began with another script or other "
            f"arguments; if it is another training, {advice}"
        )
    launch.mark_arguments(digest)


def check_model(config: Config, trained: UserModel, is_whole: bool) -> RunConfig:
    """Compares the model of a script that does not join with the run's; returns its settings.

    Raises LayoutDiffers. Frozen tensors are compared only if this process `is_whole`, and not one
    of several ranks.
    """
    opening = opening_of(config)
    trained.parameters_in(opening)
    if is_whole:
        trained.check_untrained(opening, lambda *given: add_shards([untrained_shards(*given)]))
    return opening.run


def _file_entries(launch: Launch) -> Iterator[str]:
    """Yields `NAME=DIGEST` for the main module and for each file that the launcher has named.

    The main module stands for `-m`, and for a script that a shell script starts.
    """
    paths = shlex.split(launch.files)
    main = getattr(sys.modules["__main__"], "__file__", None) or ""
    if launch.run and main.endswith(".py"):
        paths.insert(0, main)
    for path in dict.fromkeys(Path(path).resolve() for path in paths):
        with suppress(OSError):  # a script in a container may not have the launcher's paths
            content = path.read_bytes().replace(b"\r\n", b"\n")  # git converts line ends
            name = path.name.encode(errors="replace").decode()
            yield f"{name}={blake3(content).hexdigest(8)}"


def _file_differences(ours: Sequence[str], theirs: Sequence[str]) -> list[str]:
    """Names our files that have changed, and a main module that the run does not know.

    A file may be renamed, and each machine may have a wrapper or a config of its own.
    """
    recorded = _pairs(theirs)
    names = [name for name, _ in recorded]
    digests = [digest for _, digest in recorded]
    unknown = [name for name, digest in _pairs(ours) if digest not in digests]
    differences = [f"{name} has changed" for name in unknown if name in names]
    if ours and theirs:
        main, _ = _pairs(ours)[0]
        if main in unknown and main not in names:
            differences.append(f"it is {main}, not {names[0]}")
    return differences


def _optimizer_entries(optimizers: Sequence[Any]) -> Iterator[str]:
    """Yields `NAME=VALUE` for the optimizers' classes and for each setting that is compared."""
    unwrapped = [_unwrapped(optimizer) for optimizer in optimizers]
    yield "the optimizer=" + ", ".join(type(optimizer).__name__ for optimizer in unwrapped)
    for number, optimizer in enumerate(unwrapped, 1):
        owner = f" of optimizer {number}" if len(unwrapped) > 1 else ""
        # Neither a scheduler nor a loaded checkpoint changes the defaults.
        for key, value in sorted(getattr(optimizer, "defaults", {}).items()):
            if key in UNCOMPARED or not _text(value):
                continue
            yield f"{key}{owner}={_text(value)}"
            if in_groups := _values_in_groups(optimizer, key):
                yield f"{key}{owner}{IN_GROUPS}={in_groups}"


def _unwrapped(optimizer: Any) -> Any:
    """Returns the torch optimizer inside a library's wrapper.

    Accelerate and Lightning wrap an `optimizer`, and ZeroRedundancyOptimizer an `optim`.
    """
    optimizer = getattr(optimizer, "optimizer", optimizer)
    return getattr(optimizer, "optim", optimizer)


def _values_in_groups(optimizer: Any, key: str) -> str:
    """Lists the values of a setting in the parameter groups; empty if they may have changed.

    Trainers set the weight decay only there.
    """
    groups = optimizer.param_groups
    has_checkpoint = bool(getattr(optimizer, "state", None))
    is_cycled = key in CYCLED and any("max_momentum" in group for group in groups)
    if has_checkpoint or is_cycled:
        return ""
    return " / ".join(sorted({_text(group.get(key)) for group in groups} - {""}))


def _text(value: object) -> str:
    """Formats a setting. Empty for what has no stable text, such as a function or a tensor."""
    if isinstance(value, bool | str | None):
        return str(value)
    if isinstance(value, Real):
        return f"{float(value):g}"
    if isinstance(value, tuple | list) and all(map(_text, value)):
        return f"({', '.join(map(_text, value))})"
    return ""


def _optimizer_differences(ours: Sequence[str], theirs: Sequence[str]) -> list[str]:
    """Describes each setting that differs, of those that both have: releases of torch add some."""
    recorded = dict(_pairs(theirs))
    differences: dict[str, str] = {}
    for key, value in _pairs(ours):
        if recorded.get(key, value) != value:
            name = key.removesuffix(IN_GROUPS)
            differences[name] = f"{name} is {value} here and {recorded[key]} in the run"
    return [*differences.values()]


def _pairs(entries: Iterable[str]) -> list[tuple[str, str]]:
    """Splits each `NAME=VALUE` at its last equals sign."""
    parts = (entry.rpartition("=") for entry in entries)
    return [(name, value) for name, _, value in parts]
