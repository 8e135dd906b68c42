"""What training changes in a model besides the trained parameters, for a learner's checkpoints.

Buffers and frozen parameters count from the checkpoint at which their values are no longer those
of the join. Version counters would miss a write through `.data`, as most EMAs make. Buffers outside
the state dict are caches by torch's convention, and do not count.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import torch
from blake3 import blake3
from torch import nn

from decodiloco.errors import ModelUnfit
from decodiloco.fragments.part import is_dtensor, local_tensor
from decodiloco.fragments.trained_tensors import reshard, unwrapped_modules
from decodiloco.fragments.untrained import is_unchecked, running_statistics
from decodiloco.learner.checkpoint.capture import StateWriter
from decodiloco.learner.checkpoint.format import NOTES_BYTES_MAX, Notes
from decodiloco.learner.checkpoint.optimizers import empty_for
from decodiloco.learner.checkpoint.reader import StateReader
from streams.codec import pack
from streams.sanitize import sanitize

SAMPLE_ELEMENTS = 4096
SMALL_ELEMENTS = 2**18
_INCOMPLETE = object()


class ModelState:
    """Buffers, extra state and frozen parameters, by name. Each problem is one warning."""

    def __init__(self, model: nn.Module, unchecked: Sequence[str] = ()) -> None:
        self.is_late = False  # the run had merges at the join
        self._is_restored = False
        self._model, self._unchecked = model, unchecked
        self._trained = {id(each): each.shape for each in model.parameters() if each.requires_grad}
        self._changed = set(running_statistics(model))  # known without waiting for a device
        self._joined = {name: fingerprint(tensor) for name, tensor in self._watched()}
        self._warnings: set[str] = set()

    def describe(self, writer: StateWriter) -> Notes:
        """The notes of what has changed. The writer gets copies: the next forward pass writes."""
        found = [name for name, tensor in self._watched() if self._differs(name, tensor)]
        self._changed.update(found)
        values: dict[str, Any] = {x: each for x, each in self._tensors() if x in self._changed}
        large = [name for name, each in values.items() if self._is_base(name, each)]
        problem = "and checkpoints leave it out for its size; list it in run.unchecked_tensors"
        self._warn(large, f"changes in training, {problem} to keep it")
        values |= {name: each.get_extra_state() for name, each in self._with_extra_state().items()}
        notes, unfit = {}, []
        for name in (name for name in values if name not in large):
            try:
                described = writer.copy_of(values[name], name)
                if len(pack(described)) > NOTES_BYTES_MAX // 16:
                    raise ValueError("too large")
                notes[name] = described
            except (ModelUnfit, OverflowError, ValueError):
                unfit.append(name)
        self._warn(
            unfit, "is lost at a restart: a checkpoint holds tensors, numbers, lists and dicts"
        )
        if self.is_late and not self._is_restored:
            problem = "but no checkpoint of this learner had it: it began with the script's values"
            self._warn(found, f"changes in training, {problem}")
        self._warn(
            [name for name in found if name in notes and not is_unchecked(name, self._unchecked)],
            "changes in training. Each learner keeps its own in its checkpoints; it is neither "
            "merged nor exported, so save it from your script",
        )
        return notes

    def build(self, reader: StateReader, notes: Notes) -> dict[str, Any]:
        """What the notes describe; `_INCOMPLETE` if a rank has not stored its part."""
        tensors, values = dict(self._tensors()), dict[str, Any]()
        for name, described in notes.items():
            like = tensors.get(name, torch.empty(0, device="cpu"))
            try:
                values[name] = reader.value(described, partial(empty_for, like))
            except ValueError:
                values[name] = _INCOMPLETE
        return values

    def restore(self, values: Mapping[str, Any]) -> None:
        """Writes in place where the shape allows it."""
        tensors, extra, lost = dict(self._tensors()), self._with_extra_state(), []
        modules = dict(unwrapped_modules(self._model))
        for name, value in values.items():
            live, key = tensors.get(name), name.rpartition(".")[2]
            buffers = modules.get(name.removesuffix(key), nn.Module())._buffers
            if name in extra and value is not _INCOMPLETE:
                extra[name].set_extra_state(value)
            elif not isinstance(value, torch.Tensor) or local_tensor(value).isnan().any():
                lost.append(name)
            elif live is not None and live.shape == value.shape and not _is_promoted(live, value):
                local_tensor(live).copy_(local_tensor(value))
            elif key in buffers:  # it has grown or widened, or a step has created it
                buffers[key] = value.to(next(self._model.parameters()).device)
            else:
                lost.append(name)
        self._changed.update(values.keys() - lost)
        self._is_restored = True
        self._warn(lost, "of the checkpoint does not fit or is NaN, and keeps the script's values")

    def _differs(self, name: str, tensor: torch.Tensor) -> bool:
        now = fingerprint(tensor)
        if name in self._joined and (dtype := self._joined[name][0]) != now[0]:
            # A cast is no training. After one to a wider type, the narrower holds all values.
            values = local_tensor(tensor)
            if isinstance(tensor, nn.Parameter) or values.to(dtype).to(values).equal(values):
                self._joined[name] = now
        return self._joined.get(name) != now

    def _is_base(self, name: str, tensor: torch.Tensor) -> bool:
        """Merging an adapter in and out again rounds a whole base, which must not be stored."""
        is_small = tensor.numel() <= SMALL_ELEMENTS or tensor.shape in self._trained.values()
        is_kept = is_small or is_unchecked(name, self._unchecked)
        return isinstance(tensor, nn.Parameter) and not is_kept

    def _watched(self) -> list[tuple[str, torch.Tensor]]:
        return [(name, each) for name, each in self._tensors() if name not in self._changed]

    def _tensors(self) -> Iterator[tuple[str, torch.Tensor]]:
        """A tied one comes once. Quantizers rearrange their own kinds of parameter."""
        reshard(self._model)
        seen = set(self._trained)
        for prefix, module in unwrapped_modules(self._model):
            caches = getattr(module, "_non_persistent_buffers_set", ())
            for key, each in (*module._parameters.items(), *module._buffers.items()):
                if each is None or id(each) in seen or key in caches:
                    continue
                seen.add(id(each))
                if type(each) in (torch.Tensor, nn.Parameter) or is_dtensor(each):
                    yield prefix + key, each

    def _with_extra_state(self) -> dict[str, nn.Module]:
        return {
            f"{prefix}get_extra_state()": module
            for prefix, module in unwrapped_modules(self._model)
            if type(module).get_extra_state is not nn.Module.get_extra_state
            and type(module).set_extra_state is not nn.Module.set_extra_state
        }

    def _warn(self, names: Sequence[str], problem: str) -> None:
        if names and problem not in self._warnings:
            self._warnings.add(problem)
            message = f"{sanitize(names[0][:300])} ({len(names)} in all) {problem}"
            warnings.warn(message, RuntimeWarning, stacklevel=1)


def _is_promoted(live: torch.Tensor, stored: torch.Tensor) -> bool:
    """As `x = 0.9 * x + loss` promotes a buffer of integers. A copy into it would truncate."""
    is_wider = torch.promote_types(live.dtype, stored.dtype) != live.dtype
    return is_wider and not isinstance(live, nn.Parameter)


def fingerprint(tensor: torch.Tensor) -> tuple[torch.dtype, bytes]:
    """The dtype, and a digest of this rank's part: of all values, or a sample of a large one."""
    local = local_tensor(tensor)
    if local.is_meta or local.is_nested or local.is_quantized or local.layout != torch.strided:
        return tensor.dtype, b"%d" % tensor._version
    flat = local.reshape(-1)
    if len(flat) > SMALL_ELEMENTS:
        flat = flat[:: len(flat) // SAMPLE_ELEMENTS | 1]
    host = torch.empty(len(flat), dtype=flat.dtype, device="cpu").copy_(flat)
    return tensor.dtype, blake3(host.view(torch.uint8).numpy().data).digest(16)
