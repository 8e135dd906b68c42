"""Writes merged fragments into the live parameters, between two steps on the training thread."""

from __future__ import annotations

from collections.abc import Mapping

import torch

from decodiloco.errors import BlobCorrupt
from decodiloco.learner.host_copies import Arrays
from decodiloco.store.tensors import Floats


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
