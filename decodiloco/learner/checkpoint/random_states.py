"""Captures and restores the global random generators of torch, Python and numpy, for checkpoints.

Their long states are arrays of the checkpoint. The few other numbers are in its `Notes`.
"""

from __future__ import annotations

import random
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from decodiloco.learner.checkpoint.format import RawArrays

RANDOM_PREFIX = "random/"


@dataclass(frozen=True, slots=True)
class RandomStates:
    """The validated random states of torch, Python and numpy.

    `accelerator` is None unless the writer had this kind of device.
    """

    cpu: torch.Tensor
    accelerator: torch.Tensor | None
    python: tuple[Any, ...]
    numpy: tuple[Any, ...]

    def restore(self, device: torch.device) -> None:
        """Sets the global generators, first the only one that can refuse its state."""
        if self.accelerator is not None:
            getattr(torch, device.type).set_rng_state(self.accelerator, device)
        torch.set_rng_state(self.cpu)
        random.setstate(self.python)
        np.random.set_state(self.numpy)


def capture_random(device: torch.device) -> tuple[RawArrays, dict[str, Any]]:
    """The states of the global generators, as arrays and as a part of the notes."""
    version, python_keys, gauss = random.getstate()
    kind, keys, position, has_gauss, cached = np.random.get_state(legacy=True)
    arrays: RawArrays = {
        "random/torch": torch.get_rng_state().numpy(),
        "random/python": np.array(python_keys, np.int64),
        "random/numpy": np.asarray(keys, np.int64),
    }
    backend: Any = getattr(torch, device.type, None)
    if hasattr(backend, "get_rng_state"):
        arrays[RANDOM_PREFIX + device.type] = backend.get_rng_state(device).numpy()
    return arrays, {
        "python": [version, gauss],
        "numpy": [str(kind), int(position), int(has_gauss), float(cached)],
    }


def read_random(arrays: RawArrays, notes: Mapping[str, Any], device: torch.device) -> RandomStates:
    """The inverse of `capture_random`. Validates the states on scratch generators."""
    cpu = torch.from_numpy(arrays["random/torch"])
    torch.Generator().set_state(cpu)
    version, gauss = notes["python"]
    next_gauss = None if gauss is None else float(gauss)
    python = (version, tuple(int(key) for key in arrays["random/python"]), next_gauss)
    random.Random().setstate(python)
    kind, position, has_gauss, cached = notes["numpy"]
    numpy = (kind, arrays["random/numpy"].astype(np.uint32), position, has_gauss, cached)
    np.random.RandomState().set_state(numpy)
    stored = arrays.get(RANDOM_PREFIX + device.type)
    return RandomStates(cpu, None if stored is None else torch.from_numpy(stored), python, numpy)
