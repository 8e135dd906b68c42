"""Names what an optimizer trains beside the joined model: the run does not merge it."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from weakref import WeakKeyDictionary

import torch
from torch import nn

from decodiloco.fragments.part import local_tensor
from decodiloco.learner.checkpoint.inner_state import fingerprint
from decodiloco.learner.checkpoint.registered import address
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.session import warn

# `OutsideWatch` looks only after steps 1, 8, 64 and so on, since each look may wait for the device.
STEPS_FACTOR = 8
NAMES_PER_LOOK = 4

KEPT: WeakKeyDictionary[nn.Module, set[int]] = WeakKeyDictionary()  # with the ids of masters


def mark_kept(model: nn.Module, masters: Iterable[torch.Tensor] = ()) -> None:
    """Exempts a model that somebody restores: a session, or an integration."""
    KEPT[model] = set(map(id, masters))


class OutsideWatch:
    """Warns once for each tensor whose values differ between two looks."""

    def __init__(self, trained: UserModel) -> None:
        self._trained = trained
        self._named: set[int] = set()
        self._steps = 0
        self._next_look = 1
        self._seen: dict[tuple[int, torch.Size], object] = {}

    def after_step(self) -> None:
        self._steps += 1
        if self._steps < self._next_look:
            return
        self._next_look *= STEPS_FACTOR
        unnamed = (tensor for tensor in self._changed() if id(tensor) not in self._named)
        for tensor in islice(unnamed, NAMES_PER_LOOK):
            self._named.add(id(tensor))
            if what := self._describe(tensor):
                warn(
                    f"{what} changes in training, but is not part of the joined model, so it is "
                    "not merged, and a restart loses it. Pass an average to join in `state`; make "
                    "what is trained a submodule of the model, and create a new run"
                )

    def _changed(self) -> list[torch.Tensor]:
        inside = {x for m, more in list(KEPT.items()) for x in (*map(id, m.parameters()), *more)}
        outside = (x for x in self._candidates() if id(x) not in inside and _has_memory(x))
        kept = self._trained.state.addresses()
        tensors = {(id(each), each.shape): each for each in outside if address(each) not in kept}
        before = self._seen
        self._seen = {key: fingerprint(tensor) for key, tensor in tensors.items()}
        return [tensors[key] for key, now in self._seen.items() if before.get(key, now) != now]

    def _candidates(self) -> list[torch.Tensor]:
        groups = (group for each in self._trained.optimizers for group in each.param_groups)
        return [tensor for group in groups for tensor in group["params"]]

    def _describe(self, tensor: torch.Tensor) -> str:
        return f"a tensor of shape {tuple(tensor.shape)} in the optimizer"


def _has_memory(tensor: torch.Tensor) -> bool:
    """False for the gathered parameters that FSDP2 keeps after freeing their storage."""
    try:
        local = local_tensor(tensor)
    except RuntimeError:  # undefined: `gc` also finds what another thread is building or freeing
        return False
    return local.layout is torch.strided and local.untyped_storage().nbytes() > 0
