"""Moves tensors between a learner's device and host memory.

Copies of fragments go to the host for deltas, and merged versions to the device.

On an accelerator with streams no copy makes the training thread wait: host memory is pinned, and
each direction has a stream of its own. On other devices the same calls copy at once, and so they do
as soon as pinned memory, a stream or room on the device is lacking.
"""

from __future__ import annotations

import math
import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from textwrap import shorten
from typing import Any

import torch

from decodiloco.errors import DeviceFailed, warn
from decodiloco.fragments.part import is_dtensor
from decodiloco.learner.pinned import PinnedPool, free_copied, keep_until
from decodiloco.store.byte_buffer import TensorPool

Tensors = Mapping[str, torch.Tensor]
Formats = Mapping[str, tuple[tuple[int, ...], torch.dtype]]

MAPPED_BYTES_MIN = 2**21
"""One huge page. Smaller copies reuse malloc's memory, which saves a page fault every 4 KiB."""
# Merged weights are applied in tiles of this size. Larger tiles need fewer kernel launches, but
# more device memory for temporaries.
DEVICE_TILE_ELEMENTS = 2**22
TEMPORARY_BYTES = 16  # for each element of a tile: blending has four float32 temporaries
# Up to this many fragments, all may have a copy at once (`commands.COPIES_MIN`). With more, a large
# model has copies of about half at a time, so only that much is pinned in advance.
ALL_COPIED_FRAGMENTS_MAX = 10
UPLOADS_AHEAD_MAX = 4  # each holds a fragment's worth of device memory until training reaches it
PINNING_ADVICE = "give the job more memory, or train outside WSL, which pins little"


class HostTensors(dict[str, torch.Tensor]):
    """Contiguous tensors in host memory. Call `wait` before reading them there."""

    copied: Any = None  # the accelerator's event at the end of the copy that fills them
    wait: Callable[[], None] = staticmethod(lambda: None)
    version_key = ""  # of the merged version that they hold, if they do
    checksum: int | None = None  # of its float32 values, if they are shards that were patched


def is_gpu(device: torch.device) -> bool:
    """Whether the device has streams and pinned memory, as CUDA and XPU do.

    Apple's `mps` has a `Stream` from torch 2.15 on, but not the other calls of a `DeviceLink`.
    """
    has_streams = hasattr(getattr(torch, device.type, None), "Stream")
    return has_streams and device.type not in ("cpu", "mps")


def compute_device(parameter: torch.Tensor) -> torch.device:
    """The device that trains a parameter. Under FSDP2's CPU offload, it is kept elsewhere."""
    kind = parameter.device_mesh.device_type if is_dtensor(parameter) else parameter.device.type
    return parameter.device if kind == parameter.device.type else torch.device(kind)


def synchronize(device: torch.device) -> None:
    """Waits for all streams of a GPU."""
    if is_gpu(device):
        torch.get_device_module(device).synchronize(device)


def is_capturing(device: torch.device) -> bool:
    """Whether kernels are being recorded into a CUDA graph instead of run."""
    ask = getattr(getattr(torch, device.type, None), "is_current_stream_capturing", None)
    return bool(ask and ask())


def start_reading(scalar: torch.Tensor) -> tuple[torch.Tensor, Any]:
    """Starts copying a scalar to the host; returns the copy, and the event that completes it."""
    try:
        copy = scalar.to("cpu", non_blocking=True, copy=True)
    except RuntimeError:  # nothing is left to pin, of which the learner's link warns
        copy = scalar.cpu()
    backend = torch.get_device_module(scalar.device)
    copied = backend.Event()
    copied.record(backend.current_stream(scalar.device))
    return copy, copied


def reserved_sizes(fragments: Sequence[Formats]) -> list[int]:
    """In bytes, the tensors that a learner pins when it joins: anchors, copies and versions."""
    copied = fragments[::2] if len(fragments) > ALL_COPIED_FRAGMENTS_MAX else fragments
    return [_size_bytes(form) for formats in (*fragments, *copied) for form in formats.values()]


def formats_of(tensors: Tensors) -> Formats:
    """The shape and dtype of each tensor."""
    return {name: (tuple(tensor.shape), tensor.dtype) for name, tensor in tensors.items()}


class DeviceLink:
    """All copies between one device and the host.

    `allocate` and `read` are for any thread, the other methods for the training thread. `failure`
    is the device's first error, which may have come up on another thread.
    """

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self.is_async = is_gpu(device)  # any thread may clear it
        self.failure: DeviceFailed | None = None
        self._pinned = PinnedPool()
        self._pool = TensorPool(0)  # host memory that is not pinned; `reserve` sizes it
        self._first_warning = threading.Lock()  # taken for good by the thread that warns
        # Events that show when training has reached each of the last uploads.
        self._uploads: deque[Any] = deque(maxlen=UPLOADS_AHEAD_MAX)
        if self.is_async:
            self._backend: Any = torch.get_device_module(device)
            with (
                self._selected(),
                self._falling_back_without("further streams", "update torch and the driver"),
            ):
                self._to_host_stream = self._backend.Stream(device)
                self._to_device_stream = self._backend.Stream(device)

    def reserve(self, fragments: Sequence[Formats]) -> None:
        """Arranges for copies and versions to reuse memory: a step should pin or zero none."""
        self._pool = TensorPool(
            max(sum(map(_size_bytes, formats.values())) for formats in fragments)
        )
        self._pin(reserved_sizes(fragments))

    def allocate(self, formats: Formats) -> HostTensors:
        """Host tensors without values, pinned if possible. Each is freed with its last view."""
        if slots := self._pin([*map(_size_bytes, formats.values())]):
            return _shaped(slots, formats)
        return HostTensors({name: self._pageable(*form) for name, form in formats.items()})

    def allocate_spare(self, formats: Formats, pool: PinnedPool) -> HostTensors:
        """Pinned tensors that the learner can do without. Raises the driver's RuntimeError."""
        with self._backend.device(self.device):
            free_copied()
            return _shaped(pool.allocate([*map(_size_bytes, formats.values())]), formats)

    def to_host(self, live: Tensors) -> HostTensors:
        """Copies the present values to the host. Training may change the tensors at once."""
        if self.is_async:
            layout = torch.contiguous_format
            with self._falling_back_without_room():
                live = {
                    name: tensor.detach().clone(memory_format=layout)
                    for name, tensor in live.items()
                }
        return self.fill(self.allocate(formats_of(live)), live)

    def fill(self, host: HostTensors, live: Tensors) -> HostTensors:
        """Copies into allocated tensors. Call `follow` before changing the live ones."""
        if not self.is_async:
            for name, tensor in live.items():
                host[name].copy_(tensor.detach())
            return host
        self._to_host_stream.wait_stream(self._backend.current_stream(self.device))
        with self._selected(), self._backend.stream(self._to_host_stream):
            for name, tensor in live.items():
                host[name].copy_(tensor, non_blocking=True)
                tensor.record_stream(self._to_host_stream)
        host.copied = self._to_host_stream.record_event()
        host.wait = partial(self._synchronize, host.copied)
        keep_until(host.copied, [*host.values()])
        return host

    def follow(self, host: HostTensors) -> None:
        """Makes the device, not the host, wait for a copy before it runs later kernels."""
        # A graph cannot wait for an event outside it, but its capture begins with a wait for all.
        if host.copied is not None and not is_capturing(self.device):
            self._backend.current_stream(self.device).wait_event(host.copied)

    def to_device(self, host: HostTensors) -> Tensors:
        """The tensors for later kernels to read. Where copies block, they stay on the host."""
        if self.is_async:
            with self._falling_back_without_room():
                return self._upload(host)
        host.wait()
        return host

    def read(self, tensor: torch.Tensor) -> torch.Tensor:
        """A blocking copy of a tensor that has not changed since the last `fill`."""
        if not self.is_async:
            return tensor.cpu()
        with self._selected(), self._backend.stream(self._to_host_stream):
            return tensor.cpu()

    def _upload(self, host: HostTensors) -> Tensors:
        """Queues copies to the device, on a stream of their own unless too many are pending."""
        training = self._backend.current_stream(self.device)
        # Usually the device is still at the backward pass, which the copy then overlaps with.
        may_overlap = len(self._uploads) < UPLOADS_AHEAD_MAX or self._uploads[0].query()
        stream = self._to_device_stream if may_overlap else training
        if host.copied is not None:
            stream.wait_event(host.copied)
        with self._selected(), self._backend.stream(stream):
            moved = {
                name: torch.empty_like(tensor, device=self.device) for name, tensor in host.items()
            }
            for name, tensor in moved.items():
                tensor.copy_(host[name], non_blocking=True)
        keep_until(stream.record_event(), [*host.values()])
        if may_overlap:
            training.wait_stream(stream)
            for tensor in moved.values():
                tensor.record_stream(training)
        self._uploads.append(training.record_event())
        # A half-applied version cannot be undone, so a lack of room for temporaries must show here.
        elements = min(DEVICE_TILE_ELEMENTS, max(map(torch.numel, host.values()), default=0))
        torch.empty(TEMPORARY_BYTES * elements, dtype=torch.uint8, device=self.device)
        return moved

    def _pin(self, sizes_bytes: Sequence[int]) -> list[torch.Tensor]:
        """Pinned tensors of these sizes, or none if the link has fallen back to blocking copies.

        In that case it also releases the pinned memory that replaced anchors have freed.
        """
        if is_gpu(self.device):
            with self._selected():
                free_copied()
                what = f"{sum(sizes_bytes) / 1e6:,.0f} MB of pinned host memory"
                if self.is_async:
                    with self._falling_back_without(what, PINNING_ADVICE):
                        return self._pinned.allocate(sizes_bytes)
                self._pinned.release()
        return []

    def _falling_back_without_room(self) -> AbstractContextManager[None]:
        """Falls back to blocking copies if the block runs out of device memory."""
        advice = "use a smaller batch, or more `fragments`"
        return self._falling_back_without(
            "room on the device for a fragment", advice, torch.OutOfMemoryError
        )

    @contextmanager
    def _falling_back_without(
        self, what: str, advice: str, refusal: type[Exception] = RuntimeError
    ) -> Iterator[None]:
        """Falls back to blocking copies for good, with one warning, if the body raises `refusal`.

        If the real cause is a broken device, the blocking copies report it.
        """
        try:
            yield
        except refusal as error:
            self.is_async = False
            # The lock is never released, so exactly one thread warns.
            if self._first_warning.acquire(blocking=False):
                warn(
                    f"copies between {self.device} and the host will pause training, "
                    f"for lack of {what} ({first_line(error)}); for full speed, {advice}"
                )

    def _pageable(self, shape: tuple[int, ...], dtype: torch.dtype) -> torch.Tensor:
        """An empty tensor in ordinary host memory; a large one comes from the pool."""
        size_bytes = _size_bytes((shape, dtype))
        if size_bytes < MAPPED_BYTES_MIN:
            return torch.empty(shape, dtype=dtype, device="cpu")
        return torch.from_numpy(self._pool.allocate(size_bytes)).view(dtype).view(shape)

    def _synchronize(self, event: Any) -> None:
        with self._selected():
            event.synchronize()

    @contextmanager
    def _selected(self) -> Iterator[None]:
        """Selects the device for the block, and turns its errors into DeviceFailed.

        A thread starts with GPU 0 selected, and a call would create a context there.
        """
        try:
            with self._backend.device(self.device):
                yield
        except torch.OutOfMemoryError:
            raise
        except RuntimeError as error:
            message = (
                f"a copy between {self.device} and the host failed: {first_line(error)}. The "
                "cause may be an earlier kernel; see `decodiloco doctor --device`"
            )
            self.failure = self.failure or DeviceFailed(message)
            raise DeviceFailed(message) from error


def first_line(error: BaseException) -> str:
    """The start of an error of torch, whose messages can fill a page."""
    return shorten(str(error).strip().partition("\n")[0], 160, placeholder=" ...")


def _size_bytes(form: tuple[tuple[int, ...], torch.dtype]) -> int:
    return math.prod(form[0]) * form[1].itemsize


def _shaped(slots: Sequence[torch.Tensor], formats: Formats) -> HostTensors:
    """Views slots of bytes as tensors of these formats."""
    tensors = HostTensors()
    for slot, (name, (shape, dtype)) in zip(slots, formats.items(), strict=True):
        tensors[name] = (slot.view(dtype) if len(slot) else slot.to(dtype)).view(shape)
    return tensors
