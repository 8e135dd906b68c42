"""Copies live tensors to host memory as float32 arrays."""

from __future__ import annotations

import weakref
from collections import defaultdict, deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

Arrays = dict[str, npt.NDArray[np.float32]]

_CUDA: Any = torch.cuda  # torch gives the constructors of its streams and events no types


@dataclass(frozen=True, slots=True)
class HostCopy:
    """A fragment's arrays at a step boundary, and those of its anchor.

    Both are read-only: uploads and later boundaries share the memory. A CUDA model is copied
    asynchronously on a side stream, so call `wait` before reading `live`.
    """

    base: Arrays
    live: Arrays
    copied_event: torch.cuda.Event | None = None

    def wait(self) -> None:
        """Blocks until `live` is complete; returns immediately for a CPU model."""
        if self.copied_event is not None:
            self.copied_event.synchronize()


class HostBuffers:
    """A pool of host memory. A buffer returns to the pool when its array is garbage-collected.

    Reuse saves the training thread a page fault every 4 KiB. The pool never exceeds the peak use.
    For a CUDA model the memory is pinned, so that copies overlap with kernels.
    """

    def __init__(self) -> None:
        self._spare: dict[int, deque[torch.Tensor]] = defaultdict(deque)
        self._stream: torch.cuda.Stream | None = None

    def copy_tensors(
        self, parameters: Mapping[str, torch.Tensor], names: Iterable[str]
    ) -> tuple[Arrays, torch.cuda.Event | None]:
        """Copies the named tensors into pooled memory; the event signals the end of a CUDA copy."""
        live = {name: parameters[name].detach() for name in names}
        taken = {name: self._take(tensor) for name, tensor in live.items()}
        arrays = {name: array for name, (_, array) in taken.items()}
        if not any(tensor.is_cuda for tensor in live.values()):
            for name, (memory, _) in taken.items():
                memory.copy_(live[name])
            return arrays, None
        return arrays, self._copy_async(live, {name: memory for name, (memory, _) in taken.items()})

    def copy_tensor(self, tensor: torch.Tensor) -> npt.NDArray[np.float32]:
        """Copies one float32 tensor into pooled memory, synchronously."""
        memory, array = self._take(tensor.detach())
        if self._stream is not None:
            self._stream.synchronize()  # an abandoned copy may still be writing to this buffer
        memory.copy_(tensor.detach())
        return array

    def _copy_async(
        self, live: Mapping[str, torch.Tensor], into: Mapping[str, torch.Tensor]
    ) -> torch.cuda.Event:
        """Clones on the training stream, then copies the clones to the host on a side stream."""
        device = next(iter(live.values())).device
        if self._stream is None:
            self._stream = _CUDA.Stream(device)
        clones = {
            name: tensor.to(torch.float32, copy=True, memory_format=torch.contiguous_format)
            for name, tensor in live.items()
        }
        self._stream.wait_stream(torch.cuda.current_stream(device))
        with torch.cuda.stream(self._stream):
            for name, clone in clones.items():
                into[name].copy_(clone, non_blocking=True)
                clone.record_stream(self._stream)
            copied: torch.cuda.Event = _CUDA.Event()
            copied.record(self._stream)
        return copied

    def _take(self, like: torch.Tensor) -> tuple[torch.Tensor, npt.NDArray[np.float32]]:
        """Takes a buffer from the pool and returns it as a tensor and as an array.

        The array's base is a torch tensor, so every view keeps the array alive. With a numpy base,
        views would refer to that base directly and the buffer would be reused too early.
        """
        spare = self._spare[like.numel()]
        try:
            flat = spare.pop()
        except IndexError:
            flat = torch.empty(like.numel(), dtype=torch.float32, pin_memory=like.is_cuda)
        memory = flat.view(like.shape)
        array: npt.NDArray[np.float32] = memory.numpy()
        weakref.finalize(array, spare.append, flat).atexit = False
        return memory, array


def copy_to_host(parameters: Mapping[str, torch.Tensor], names: Iterable[str]) -> Arrays:
    """Copies the named tensors into newly allocated float32 arrays.

    Every bfloat16 and float16 value is a float32 value, so nothing is rounded.
    """
    return {
        name: parameters[name]
        .detach()
        .to(device="cpu", dtype=torch.float32, copy=True)
        .contiguous()
        .numpy()
        for name in names
    }
