"""Keeps the loggers of a Lightning trainer from opening, in all learners but the main one.

Those learners share the main learner's folder. Their loggers stay in the trainer, since scripts
use them and they name the checkpoints' folder. They behave as on the further ranks of DDP.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from importlib import import_module
from itertools import count
from pathlib import Path
from typing import Any

from decodiloco.process.launch import Launch

WRITING_METHODS = (
    "log_metrics",
    "log_hyperparams",
    "log_graph",
    "save",
    "finalize",
    "after_save_checkpoint",
)


def silence_sibling_loggers(package: str, applies_to: Callable[[Any], bool]) -> None:
    """In a sibling, silences the loggers of each trainer that it `applies_to`."""
    if Launch.read().role == "sibling":
        _wrap_setup(package, applies_to)


@cache
def _wrap_setup(package: str, applies_to: Callable[[Any], bool]) -> None:
    """Patches Lightning so that only the main learner's loggers write.

    The other learners on a machine (its siblings) share its folders. Lightning opens its loggers
    before it calls any callback, so no hook can silence them in time.
    """
    calls: Any = import_module(f"{package}.trainer.call")
    call_setup_hook = calls._call_setup_hook
    no_experiment = import_module(f"{package}.loggers.logger").DummyLogger().experiment

    def silence_and_set_up(trainer: Any) -> None:
        launch = Launch.read()
        if launch.role == "sibling" and applies_to(trainer):
            for logger in trainer.loggers:
                _silence(logger, no_experiment, launch.learner, trainer)
        call_setup_hook(trainer)

    calls._call_setup_hook = silence_and_set_up


def _silence(logger: Any, no_experiment: Any, learner: str, trainer: Any) -> None:
    """Gives the logger a subclass that writes nothing, and whose version is the learner's id."""
    if getattr(type(logger), "experiment", None) is no_experiment:  # by an earlier `fit`
        return
    members = dict.fromkeys(WRITING_METHODS, _ignore) | {"experiment": no_experiment}
    silent: Any = type(type(logger).__name__, (type(logger),), members)
    logger.__class__ = silent
    # As with Lightning's own versions, each start gets a new folder.
    for start in count(1):
        silent.version = f"learner-{learner}" + (f"-{start}" if start > 1 else "")
        is_taken = _has_own_folder(logger) and Path(logger.log_dir).exists()
        if not is_taken:
            break
    silent.version = trainer.strategy.broadcast(silent.version)
    if _has_own_folder(logger) and trainer.is_global_zero:
        Path(logger.log_dir).mkdir(parents=True, exist_ok=True)  # the script may write there


def _has_own_folder(logger: Any) -> bool:
    """Whether its version names a folder on this machine."""
    folder = str(logger.log_dir)
    return logger.version in Path(folder).parts and "://" not in folder


def _ignore(*args: Any, **kwargs: Any) -> None:
    pass
