"""Finds the parts of a Lightning trainer: its package's modules, schedulers and checkpointers."""

from __future__ import annotations

from collections.abc import Sequence
from importlib import import_module
from typing import Any

from torch.optim.lr_scheduler import LRScheduler

from decodiloco.integrations.driver import comes_from

PACKAGES = ("lightning.pytorch", "pytorch_lightning")


def import_for(trainer: Any, module: str) -> Any:
    """Imports a module from the Lightning package that the trainer is from."""
    package = next(name for name in PACKAGES if comes_from(trainer, name))
    return import_module(f"{package}.{module}")


def automatic_schedulers(trainer: Any) -> Sequence[Any]:
    """The configs of the schedulers that Lightning steps itself."""
    return trainer.lr_scheduler_configs if trainer.lightning_module.automatic_optimization else ()


def schedulers_of(trainer: Any, module: Any) -> list[Any]:
    """The schedulers that Lightning knows, and those that the module holds and steps by hand."""
    configured = [config.scheduler for config in trainer.lr_scheduler_configs]
    held = [value for value in vars(module).values() if isinstance(value, LRScheduler)]
    return configured + [scheduler for scheduler in held if scheduler not in configured]


def model_checkpoints(trainer: Any) -> list[Any]:
    """The trainer's callbacks that are a `ModelCheckpoint`."""
    kind = import_for(trainer, "callbacks").ModelCheckpoint
    return [callback for callback in trainer.checkpoint_callbacks if isinstance(callback, kind)]
