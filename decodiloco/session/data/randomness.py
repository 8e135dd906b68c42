"""The one rule for the global generators of torch, NumPy and Python.

What orders or splits the data is drawn alike in all learners: by a sampler, by a stream, and by the
script before it iterates over an epoch. What is drawn for a sample or a step differs between
learners, from the first step on and also in loader workers.

All learners read the whole of a stream and keep different items, so its items are drawn alike too.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from blake3 import blake3

from decodiloco.learner.device_link import is_gpu

CPU = torch.device("cpu")
_END = object()


def seed_alike(seed: int) -> None:
    """From now on, the global generators of the CPU draw alike on all learners."""
    for set_seed in (random.seed, np.random.seed, torch.default_generator.manual_seed):
        set_seed(seed % 2**32)


@contextmanager
def seeded_generators(seed: int) -> Iterator[None]:
    """`seed_alike` for this block only."""
    own = _states()
    seed_alike(seed)
    try:
        yield
    finally:
        _set_states(own)


def read_alike(begin: Callable[[], Iterable[Any]], seed: int) -> Iterator[Any]:
    """Yields the items of `begin()`, which draws alike whatever is drawn between them."""
    with seeded_generators(seed):
        items = iter(begin())
        shared = _states()
    while True:
        own = _states()
        _set_states(shared)
        try:
            item = next(items, _END)
            shared = _states()
        finally:
            _set_states(own)
        if item is _END:
            return
        yield item


def offset_of(incarnation: int, merges: int) -> int:
    """A number that differs for each start of each learner, also in a fork."""
    return incarnation + 65_537 * merges  # a fork's positions begin anew


def seed_apart(offset: int, device: torch.device = CPU) -> None:
    """Seeds the global generators anew, differently for each `offset`; 0 leaves them as they are.

    A script that fixes its seed would otherwise draw the same on each learner and at each start.
    Each new seed depends on the old state, so ranks that drew alike or differently still do.
    """
    if not offset:
        return
    backend = torch.get_device_module(device) if is_gpu(device) else None
    digest = blake3(backend.get_rng_state(device).numpy()).digest(4) if backend else b""
    torch.manual_seed(int(torch.randint(2**31, (), device="cpu")) + offset)  # of all devices, too
    if backend:
        backend.manual_seed_all(int.from_bytes(digest) + offset)
    np.random.seed(np.random.randint(2**31) + offset % 2**31)
    random.seed(random.getrandbits(31) + offset)


def init_worker_apart(own_init: Callable[[int], None] | None, offset: int, worker: int) -> None:
    """A `worker_init_fn`. The script's own comes first, since it may set a fixed seed."""
    if own_init is not None:
        own_init(worker)
    seed_apart(offset)


def _states() -> tuple[Any, Any, torch.Tensor]:
    return random.getstate(), np.random.get_state(), torch.default_generator.get_state()


def _set_states(states: tuple[Any, Any, torch.Tensor]) -> None:
    python, numpy, tensor = states
    random.setstate(python)
    np.random.set_state(numpy)
    torch.default_generator.set_state(tensor)
