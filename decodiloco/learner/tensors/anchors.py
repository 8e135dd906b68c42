"""The tensors of a learner's anchors and offered copies, independent of the protocol.

Call all methods on the training thread, between two steps: `load` for every fragment on joining,
then `copy` and `adopt` at each step boundary.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import numpy as np
import torch

from decodiloco.config import AdoptionConfig
from decodiloco.errors import BlobCorrupt
from decodiloco.learner.tensors.host_copies import Arrays, CopyEvent, HostBuffers, HostCopy
from decodiloco.store.formats.tensors import Floats

LiveTensors = Mapping[str, torch.Tensor]


class Anchors:
    """Each fragment's anchor, and under *carry* its copies by the learner step they were made at.

    The anchor is the merged fragment rounded to the live dtype; a delta is anchor minus live.
    """

    def __init__(self, adoption: AdoptionConfig, buffers: HostBuffers | None = None) -> None:
        self._alpha = adoption.alpha
        self._carry = adoption.carry
        self._buffers = buffers or HostBuffers()
        self._anchors: dict[int, Arrays] = {}
        self._copies: dict[int, dict[int, Arrays]] = {}
        self._copied: dict[int, CopyEvent | None] = {}  # of each fragment's newest copy

    def load(self, parameters: LiveTensors, fragment: int, arrays: Arrays) -> None:
        """Overwrites a fragment and drops its copies, regardless of `run.adoption`.

        Used on joining, for healing, and at the end of the run.
        """
        self._anchors[fragment] = write(parameters, arrays, alpha=0.0)
        self._copies.pop(fragment, None)

    def copy(
        self, parameters: LiveTensors, fragment: int, names: Iterable[str], learner_step: int
    ) -> HostCopy:
        """Copies the live fragment to the host and pairs it with its anchor."""
        live, copied = self._buffers.copy_tensors(parameters, names)
        copy = HostCopy(self._anchors[fragment], live, copied)
        if self._carry:
            self._copied[fragment] = copied
            self._copies.setdefault(fragment, {})[learner_step] = live
        return copy

    def retain_copies(self, fragment: int, learner_steps: Iterable[int]) -> None:
        """Drops the fragment's copies of all other steps, which can no longer be merged."""
        kept = frozenset(learner_steps)
        copies = self._copies.get(fragment, {})
        self._copies[fragment] = {step: copy for step, copy in copies.items() if step in kept}

    def adopt(
        self, parameters: LiveTensors, fragment: int, arrays: Arrays, merged_step: int | None
    ) -> None:
        """Writes a merged version into the live tensors by overwriting, blending or carrying.

        `merged_step` is used under *carry* only. It is the step of this learner's copy that was
        made and merged between the anchor and this version, or None if there is no such copy.
        """
        if not self._carry:
            self._anchors[fragment] = write(parameters, arrays, self._alpha)
            return
        if (copied := self._copied.pop(fragment, None)) is not None:
            copied.synchronize()
        anchor, copies = self._anchors[fragment], self._copies.pop(fragment, {})
        merged = round_to_live_dtype(parameters, arrays)
        if merged_step is None:
            add_progress(parameters, merged, anchor)
            self._copies[fragment] = {
                step: round_to_live_dtype(parameters, _rebase(copy, anchor, merged))
                for step, copy in copies.items()
            }
        else:  # the other copies from that anchor overlap merged steps, so they are dropped
            add_progress(parameters, merged, copies[merged_step])
        self._anchors[fragment] = merged


def _rebase(copy: Arrays, anchor: Arrays, merged: Arrays) -> Arrays:
    """Applies a copy's progress since the anchor to the merged fragment, in float32."""
    with np.errstate(all="ignore"):
        return {
            name: np.asarray(merged[name] + (array - anchor[name])) for name, array in copy.items()
        }


# Writes merged fragments into the live parameters, between two steps on the training thread.


def write(parameters: Mapping[str, torch.Tensor], merged: Arrays, alpha: float) -> Arrays:
    """Blends merged tensors into the live ones and returns the new anchor.

    live <- alpha * live + (1 - alpha) * merged, in float32, then rounded to the live dtype;
    alpha = 0 overwrites (paper section D.1). The anchor is what the live tensor then holds, as
    float32. It may share memory with `merged`, so both are read-only.
    """
    anchor: Arrays = {}
    with torch.no_grad():
        for name, array in merged.items():
            live = parameters[name]
            new = torch.from_numpy(array)
            _check_shape(name, new, live)
            if alpha:
                kept = live.detach().to(device="cpu", dtype=torch.float32)
                new = alpha * kept + (1 - alpha) * new
            if live.dtype != torch.float32:
                new = new.to(live.dtype).to(torch.float32)
            live.copy_(new, non_blocking=live.is_cuda)
            anchor[name] = new.numpy()
    return anchor


def add_progress(parameters: Mapping[str, torch.Tensor], merged: Arrays, since: Arrays) -> None:
    """Carries progress over: live <- merged + (live - since), in float32, then the live dtype."""
    with torch.no_grad():
        for name, array in merged.items():
            live = parameters[name]
            progress = live.to(torch.float32)  # the live tensor itself, if that is float32
            progress.sub_(_on_device(since[name], live)).add_(_on_device(array, live))
            live.copy_(progress)


def round_to_live_dtype(parameters: Mapping[str, torch.Tensor], arrays: Arrays) -> Arrays:
    """The arrays rounded to the live dtypes, as float32. May share memory with `arrays`."""
    rounded: Arrays = {}
    for name, array in arrays.items():
        live, new = parameters[name], torch.from_numpy(array)
        _check_shape(name, new, live)
        rounded[name] = new.to(live.dtype).to(torch.float32).numpy()
    return rounded


def _on_device(array: Floats, live: torch.Tensor) -> torch.Tensor:
    """Blocks: torch does not track the use of pinned memory that it gets back from numpy."""
    return torch.from_numpy(array).to(live.device)


def _check_shape(name: str, new: torch.Tensor, live: torch.Tensor) -> None:
    if new.shape != live.shape:
        raise BlobCorrupt(f"{name}: a merged tensor of {new.shape} for {live.shape}")
