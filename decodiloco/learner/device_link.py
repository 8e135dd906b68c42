"""Moves tensors between a learner's device and host memory.

On an accelerator with streams no copy makes the training thread wait: host memory is pinned, and
each direction has a stream of its own. On other devices the same calls copy at once.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch

from decodiloco.errors import DeviceFailed
from decodiloco.store.byte_buffer import TensorPool

Tensors = Mapping[str, torch.Tensor]
Formats = Mapping[str, tuple[tuple[int, ...], torch.dtype]]

MAPPED_BYTES_MIN = 2**21
"""One huge page. Smaller copies reuse malloc's memory, which saves a page fault every 4 KiB."""
BLOCK_BYTES_MAX = 2**30  # pinning more in one call would hold the driver's lock for long
ALIGNMENT_BYTES = 256
ALL_COPIED_FRAGMENTS_MAX = 10  # of more, a large model has copies of about half at a time
UPLOADS_AHEAD_MAX = 4  # each holds a fragment's worth of device memory until training reaches it


class HostTensors(dict[str, torch.Tensor]):
    """Contiguous tensors in host memory. Call `wait` before reading them there."""

    copied: Any = None  # the accelerator's event at the end of the copy that fills them
    wait: Callable[[], None] = staticmethod(lambda: None)
    version_key = ""  # of the merged version that they hold, if they do
    checksum: int | None = None  # of its float32 values, if they are shares that were patched


def is_gpu(device: torch.device) -> bool:
    """Whether it has streams and pinned memory, as CUDA and XPU do.

    Apple's `mps` has a `Stream` from torch 2.15 on, but not the other calls of a `DeviceLink`.
    """
    has_streams = hasattr(getattr(torch, device.type, None), "Stream")
    return has_streams and device.type not in ("cpu", "mps")


def formats_of(tensors: Tensors) -> Formats:
    return {name: (tuple(tensor.shape), tensor.dtype) for name, tensor in tensors.items()}


class DeviceLink:
    """`allocate` and `read` are for any thread, the other methods for the training thread.

    `failure` is the device's first error, which may have come up on another thread.
    """

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self.is_async = is_gpu(device)
        self.failure: DeviceFailed | None = None
        self._block_bytes, self._pool = 0, TensorPool(0)
        if self.is_async:
            self._backend: Any = torch.get_device_module(device)
            with self._selected():
                self._down, self._up = self._backend.Stream(device), self._backend.Stream(device)
            self._uploads: deque[Any] = deque(maxlen=UPLOADS_AHEAD_MAX)

    def reserve(self, fragments: Sequence[Formats]) -> None:
        """Arranges for copies and versions to reuse memory: a step should pin or zero none."""
        if not self.is_async:
            totals = [sum(map(_size_bytes, each.values())) for each in fragments]
            self._pool = TensorPool(max(totals))
        else:
            sizes = 0, *(BLOCK_BYTES_MAX >> shift for shift in range(16))
            self._block_bytes = min(sizes, key=partial(_peak_bytes, fragments))
            copied = fragments[::2] if len(fragments) > ALL_COPIED_FRAGMENTS_MAX else fragments
            _ = [self.allocate(formats) for formats in (*fragments, *copied)]

    def allocate(self, formats: Formats) -> HostTensors:
        """Tensors without values. Their memory is freed with the last view of it."""
        if not self.is_async:
            return HostTensors({name: self._pageable(*each) for name, each in formats.items()})
        with self._selected():
            return _pinned(formats, self._block_bytes)

    def to_host(self, live: Tensors) -> HostTensors:
        """A copy of the present values. Training may go on to change the tensors at once."""
        if self.is_async:
            layout = torch.contiguous_format
            live = {name: each.detach().clone(memory_format=layout) for name, each in live.items()}
        return self.fill(self.allocate(formats_of(live)), live)

    def fill(self, host: HostTensors, live: Tensors) -> HostTensors:
        """Copies into allocated tensors. Call `follow` before changing the live ones."""
        if not self.is_async:
            for name, tensor in live.items():
                host[name].copy_(tensor.detach())
            return host
        self._down.wait_stream(self._backend.current_stream(self.device))
        with self._selected(), self._backend.stream(self._down):
            for name, tensor in live.items():
                host[name].copy_(tensor, non_blocking=True)
                tensor.record_stream(self._down)
        host.copied = self._down.record_event()
        host.wait = partial(self._synchronize, host.copied)
        return host

    def follow(self, host: HostTensors) -> None:
        """Makes the device, not the host, wait for a copy before it runs later kernels."""
        if host.copied is not None:
            self._backend.current_stream(self.device).wait_event(host.copied)

    def to_device(self, host: HostTensors) -> Tensors:
        """The tensors for later kernels to read. On the CPU they are the same memory."""
        if not self.is_async:
            return {name: tensor.to(self.device) for name, tensor in host.items()}
        training = self._backend.current_stream(self.device)
        # Usually the device is still at the backward pass, which the copy then overlaps with.
        may_overlap = len(self._uploads) < UPLOADS_AHEAD_MAX or self._uploads[0].query()
        stream = self._up if may_overlap else training
        if host.copied is not None:
            stream.wait_event(host.copied)
        with self._selected(), self._backend.stream(stream):
            moved = {name: each.to(self.device, non_blocking=True) for name, each in host.items()}
        if may_overlap:
            training.wait_stream(stream)
            for tensor in moved.values():
                tensor.record_stream(training)
        self._uploads.append(training.record_event())
        return moved

    def read(self, tensor: torch.Tensor) -> torch.Tensor:
        """A blocking copy of a tensor that has not changed since the last `fill`."""
        if not self.is_async:
            return tensor.cpu()
        with self._selected(), self._backend.stream(self._down):
            return tensor.cpu()

    def _pageable(self, shape: tuple[int, ...], dtype: torch.dtype) -> torch.Tensor:
        size_bytes = _size_bytes((shape, dtype))
        if size_bytes < MAPPED_BYTES_MIN:
            return torch.empty(shape, dtype=dtype, device="cpu")
        return torch.from_numpy(self._pool.allocate(size_bytes)).view(dtype).view(shape)

    def _synchronize(self, event: Any) -> None:
        with self._selected():
            event.synchronize()

    @contextmanager
    def _selected(self) -> Iterator[None]:
        """A thread starts with GPU 0 selected, and a call would create a context there."""
        try:
            with self._backend.device(self.device):
                yield
        except torch.OutOfMemoryError:
            raise
        except RuntimeError as error:
            message = (
                f"a copy between {self.device} and the host failed: "
                f"{str(error).strip().splitlines()[0]}. The cause may be an earlier kernel, or "
                "too little host memory to pin; see `decodiloco doctor --device`"
            )
            self.failure = self.failure or DeviceFailed(message)
            raise DeviceFailed(message) from error


def _size_bytes(form: tuple[tuple[int, ...], torch.dtype]) -> int:
    return math.prod(form[0]) * form[1].itemsize


def _pinned(formats: Formats, block_bytes: int) -> HostTensors:
    found = {}
    for size_bytes, starts in _pack(formats, block_bytes):
        block = torch.empty(size_bytes, dtype=torch.uint8, device="cpu", pin_memory=True)
        for name, start in starts.items():
            shape, dtype = formats[name]
            found[name] = block[start:][: _size_bytes(formats[name])].view(dtype).view(shape)
    return HostTensors({name: found[name] for name in formats})


def _pack(formats: Formats, block_bytes: int) -> list[tuple[int, dict[str, int]]]:
    """Torch rounds pinned memory up to a power of two, so tensors share blocks of such sizes.

    Returns each block's size and where its tensors start. A `block_bytes` of 0 fits each block to
    the tensors that are left.
    """
    sizes = {name: _size_bytes(form) for name, form in formats.items()}
    missing_bytes = sum(size + -size % ALIGNMENT_BYTES for size in sizes.values())
    blocks: list[tuple[int, dict[str, int]]] = []
    rests: list[int] = []
    for name in sorted(sizes, key=lambda name: -sizes[name]):
        size = sizes[name] + -sizes[name] % ALIGNMENT_BYTES
        at = next((at for at, rest in enumerate(rests) if rest >= size), len(rests))
        if at == len(rests):
            filled = 1 << max(1, min(missing_bytes, BLOCK_BYTES_MAX)).bit_length() - 1
            rests.append(max(block_bytes or filled, 1 << (size - 1).bit_length()))
            blocks.append((rests[at], {}))
        blocks[at][1][name] = blocks[at][0] - rests[at]
        rests[at], missing_bytes = rests[at] - size, missing_bytes - size
    return blocks


def _peak_bytes(fragments: Sequence[Formats], block_bytes: int) -> int:
    """With all fragments and any half again. Torch reuses a freed block only for its own size."""
    counts = [Counter(size for size, _ in _pack(each, block_bytes)) for each in fragments]
    most = {size: sorted(each[size] for each in counts) for size in set().union(*counts)}
    return sum(size * sum(row + row[len(row) // 2 :]) for size, row in most.items())
