"""Warns of tensors that an optimizer trains beside the joined model, and that are not merged."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from weakref import WeakKeyDictionary

import torch
from torch import nn

from decodiloco.errors import warn
from decodiloco.fragments.part import local_tensor
from decodiloco.learner.checkpoint.inner_state import fingerprint
from decodiloco.learner.checkpoint.registered import address
from decodiloco.learner.tensors.user_model import UserModel

# `OutsideWatch` checks only after steps 1, 8, 64 and so on, since that may wait for the device.
STEPS_FACTOR = 8
WARNINGS_PER_CHECK = 4

# The models that a restart restores, each with the ids of its master weights.
KEPT: WeakKeyDictionary[nn.Module, set[int]] = WeakKeyDictionary()


def mark_kept(model: nn.Module, masters: Iterable[torch.Tensor] = ()) -> None:
    """Exempts a model from the warning, because a session or an integration restores it."""
    KEPT[model] = set(map(id, masters))


class OutsideWatch:
    """Warns once for each tensor whose fingerprint differs between two checks."""

    def __init__(self, trained: UserModel) -> None:
        self._trained = trained
        self._named: set[int] = set()  # ids of the tensors that were warned of
        self._steps = 0
        self._next_check_step = 1
        # Fingerprints at the last check, by id and shape.
        self._seen: dict[tuple[int, torch.Size], object] = {}

    def after_step(self) -> None:
        """Counts a step and, if a check is due, warns of a few tensors that have changed."""
        self._steps += 1
        if self._steps < self._next_check_step:
            return
        self._next_check_step *= STEPS_FACTOR
        unnamed = (tensor for tensor in self._changed() if id(tensor) not in self._named)
        for tensor in islice(unnamed, WARNINGS_PER_CHECK):
            self._named.add(id(tensor))
            warn(
                f"a tensor of shape {tuple(tensor.shape)} in the optimizer changes in training, "
                "but is not part of the joined model, so it is not merged, and a restart loses "
                "it. Make what is trained a submodule of the model, and create a new run"
            )

    def _changed(self) -> list[torch.Tensor]:
        """Returns the candidates that no restart restores and that changed since the last check."""
        inside = {
            x
            for model, masters in list(KEPT.items())
            for x in (*map(id, model.parameters()), *masters)
        }
        outside = (x for x in self._candidates() if id(x) not in inside and _has_memory(x))
        kept = self._trained.state.addresses()
        tensors = {
            (id(tensor), tensor.shape): tensor for tensor in outside if address(tensor) not in kept
        }
        before = self._seen
        self._seen = {key: fingerprint(tensor) for key, tensor in tensors.items()}
        return [tensors[key] for key, now in self._seen.items() if before.get(key, now) != now]

    def _candidates(self) -> list[torch.Tensor]:
        """Returns the tensors to watch: those of the optimizers."""
        groups = (
            group for optimizer in self._trained.optimizers for group in optimizer.param_groups
        )
        return [tensor for group in groups for tensor in group["params"]]


def _has_memory(tensor: torch.Tensor) -> bool:
    """Whether a tensor has dense values to read; FSDP2 keeps parameters with freed storage."""
    local = local_tensor(tensor)
    return local.layout is torch.strided and local.untyped_storage().nbytes() > 0
