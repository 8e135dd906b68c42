"""Copies live tensors to host memory as float32 arrays."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt
import torch

from decodiloco.store.byte_buffer import allocate_floats

Arrays = dict[str, npt.NDArray[np.float32]]

MAPPED_ELEMENTS_MIN = 2**19
"""One huge page. Smaller copies reuse malloc's memory, which saves a page fault every 4 KiB."""


class CopyEvent(Protocol):
    """An accelerator's event that marks the end of a copy."""

    def synchronize(self) -> None:
        """Blocks the calling thread until the copy is complete."""


@dataclass(frozen=True, slots=True)
class HostCopy:
    """A fragment's arrays at a step boundary, and those of its anchor.

    Both are read-only: uploads and later boundaries share the memory. A copy from an accelerator
    is asynchronous, so call `wait` before reading `live`.
    """

    base: Arrays
    live: Arrays
    copied_event: CopyEvent | None = None

    def wait(self) -> None:
        """Blocks until `live` is complete; returns immediately for a CPU model."""
        if self.copied_event is not None:
            self.copied_event.synchronize()

    def difference(self, name: str, part: tuple[slice, ...] = ()) -> npt.NDArray[np.float32]:
        """delta = anchor - live of a tensor or a part of it, as a new array (paper section D.2).

        The anchor is the live tensor's value after the last adoption, so that a fragment
        without training has a delta of exactly zero, whatever the tensor's dtype.
        """
        self.wait()
        with np.errstate(all="ignore"):  # the merge detects and records non-finite values
            base, live = self.base[name][part], self.live[name][part]
            result = allocate_floats(live.shape)
            np.subtract(base, live, out=result)
        return result


class HostBuffers:
    """Allocates and fills host copies. A copy's memory is freed with the last view of it.

    For an accelerator with streams the memory is pinned, so that copies overlap with kernels.
    """

    def __init__(self) -> None:
        self._stream: Any = None

    def copy_tensors(
        self, parameters: Mapping[str, torch.Tensor], names: Iterable[str]
    ) -> tuple[Arrays, CopyEvent | None]:
        """Copies the named tensors. If there is an event, the copy is complete only after it."""
        live = {name: parameters[name].detach() for name in names}
        devices = {tensor.device for tensor in live.values()}
        if len(devices) == 1 and (device := devices.pop()).type != "cpu":
            backend = getattr(torch, device.type, None)
            if hasattr(backend, "Stream"):
                return self._copy_async(live, backend, device)
        return copy_to_host(live, live), None

    def _copy_async(
        self, live: Mapping[str, torch.Tensor], backend: Any, device: torch.device
    ) -> tuple[Arrays, CopyEvent]:
        """Clones on the training stream, then copies the clones to the host on a side stream."""
        if self._stream is None or self._stream.device != device:
            self._stream = backend.Stream(device)
        clones = {name: _float32_copy(tensor, device) for name, tensor in live.items()}
        self._stream.wait_stream(backend.current_stream(device))
        arrays: Arrays = {}
        with backend.stream(self._stream):
            for name, clone in clones.items():
                pinned = torch.empty_like(clone, device="cpu", pin_memory=True)
                arrays[name] = pinned.copy_(clone, non_blocking=True).numpy()
                clone.record_stream(self._stream)
        return arrays, self._stream.record_event()


def copy_to_host(parameters: Mapping[str, torch.Tensor], names: Iterable[str]) -> Arrays:
    """Copies the named tensors into newly allocated float32 arrays.

    Every bfloat16 and float16 value is a float32 value, so nothing is rounded.
    """
    return {name: _float32_copy(parameters[name], torch.device("cpu")).numpy() for name in names}


def _float32_copy(tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
    if device.type == "cpu" and tensor.numel() >= MAPPED_ELEMENTS_MIN:
        return torch.from_numpy(allocate_floats(tensor.shape)).copy_(tensor.detach())
    return torch.empty(tensor.shape, dtype=torch.float32, device=device).copy_(tensor.detach())
