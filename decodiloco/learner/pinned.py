"""Pinned host memory for tensors whose sizes recur.

Torch rounds each allocation up to a power of two, which would waste up to half of it. So many
tensors share a block, and each one's slot goes to the next tensor of its size. Torch then no longer
knows which memory a copy still uses: give every asynchronous copy to `keep_until`.
"""

from __future__ import annotations

import threading
import weakref
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import torch

from decodiloco.store.byte_buffer import Bytes, lend

BLOCK_BYTES_MAX = 2**30  # pinning more in one call would hold the driver's lock for long
ALIGNMENT_BYTES = 256  # a multiple of every item size, so that a slot can be viewed as any dtype

_in_flight: list[tuple[Any, object]] = []  # a copy may outlast its pool, and its session
_lock = threading.Lock()


class PinnedPool:
    """A pool that grows on demand. Any thread that has selected the device may use it."""

    def __init__(self) -> None:
        self._free: dict[int, list[Bytes]] = defaultdict(list)
        self._cached: list[int] = []  # the sizes of freed blocks, which torch keeps pinned

    def allocate(self, sizes_bytes: Sequence[int]) -> list[torch.Tensor]:
        """Tensors of bytes, each freed with its last view. Raises the driver's RuntimeError."""
        slots = {}
        for index, size in enumerate(sizes_bytes):
            with suppress(IndexError):  # a finalizer or another thread may use the list meanwhile
                slots[index] = self._free[size].pop()
        missing = {index: size for index, size in enumerate(sizes_bytes) if index not in slots}
        for block_bytes, starts in _pack(missing):
            memory = torch.empty(block_bytes, dtype=torch.uint8, device="cpu", pin_memory=True)
            block = memory.numpy()
            weakref.finalize(block, self._cached.append, block_bytes)
            slots |= {at: block[start:][: missing[at]] for at, start in starts.items()}
        lent = (lend(slots[at], self._free[size].append) for at, size in enumerate(sizes_bytes))
        return [torch.from_numpy(slot) for slot in lent]

    def release(self) -> None:
        """Gives unused blocks back to the driver, since the script's loader may need to pin."""
        for slots in [*self._free.values()]:
            slots.clear()
        if self._cached:
            self._cached.clear()
            with suppress(AttributeError, RuntimeError):  # not every backend has one
                torch.accelerator.empty_host_cache()


def keep_until(event: Any, tensors: object) -> None:
    """Keeps these tensors' slots from being reused before the device has reached the event."""
    with _lock:
        _in_flight.append((event, tensors))


def free_copied() -> None:
    """Ends `keep_until` where the device has got there. Raises the device's errors."""
    with _lock:
        _in_flight[:] = [(event, tensors) for event, tensors in _in_flight if not event.query()]


def _pack(sizes_bytes: dict[int, int]) -> list[tuple[int, dict[int, int]]]:
    """Packs tensors into blocks, the largest first, each into the first block with room.

    Returns the size of each block, which is a power of two, and where its tensors start.
    """
    sizes = {key: size + -size % ALIGNMENT_BYTES for key, size in sizes_bytes.items()}
    missing_bytes = sum(sizes.values())
    blocks: list[tuple[int, dict[int, int]]] = []
    rests: list[int] = []  # the free bytes of each block
    for key, size in sorted(sizes.items(), key=lambda item: -item[1]):
        at = next((at for at, rest in enumerate(rests) if rest >= size), len(rests))
        if at == len(rests):
            # The largest power of two that the remaining tensors fill, or the least that holds this
            # one.
            filled = 1 << max(1, min(missing_bytes, BLOCK_BYTES_MAX)).bit_length() - 1
            rests.append(max(filled, 1 << (size - 1).bit_length()))
            blocks.append((rests[at], {}))
        block_bytes, starts = blocks[at]
        starts[key] = block_bytes - rests[at]
        rests[at] -= size
        missing_bytes -= size
    return blocks
