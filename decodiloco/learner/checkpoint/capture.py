"""Copies optimizer state for a checkpoint beside training.

Only an optimizer's step changes its state, so the copy has the next forward and backward pass to
finish. With pinned memory the device then waits for the rest; without it the host does.
"""

from __future__ import annotations

import threading
import warnings
from collections.abc import Callable

import torch

from decodiloco.errors import DeviceFailed
from decodiloco.learner.checkpoint.format import RawArrays
from decodiloco.learner.checkpoint.writer import Spool, to_array
from decodiloco.learner.device_link import DeviceLink, HostTensors, Tensors, formats_of
from decodiloco.process.resources import free_memory_bytes
from decodiloco.store.blobs import BlobStore
from decodiloco.store.formats.tensors import PreparedBlob
from streams.manifest import Manifest

CLONED_BYTES_MAX = 64  # step counters, which an optimizer keeps on the host
FREE_MEMORY_SHARE = 0.5  # the most that the pinned copies of a machine's learners take


class CapturedState:
    """One rank's state at a step boundary. Its memory or file is freed with it.

    Call `release` on the training thread before any of the `live` tensors changes. `pinned` are
    tensors to copy them into; the others go straight to the spool.
    """

    def __init__(
        self, link: DeviceLink, live: Tensors, arrays: RawArrays, pinned: HostTensors
    ) -> None:
        self._link, self._arrays = link, arrays
        self._spool = Spool(sum(tensor.nbytes for tensor in live.values()))
        self._lock = threading.Lock()
        wanted, found = formats_of(live), formats_of(pinned)
        fitting = {name: live[name] for name in found if found[name] == wanted.get(name)}
        self._copies = link.fill(HostTensors({name: pinned[name] for name in fitting}), fitting)
        self._live = {name: tensor for name, tensor in live.items() if name not in fitting}
        for name, tensor in live.items():
            if tensor.device.type == "cpu" and tensor.nbytes <= CLONED_BYTES_MAX:
                self._copies[name] = self._live.pop(name).clone()

    @property
    def is_spooled(self) -> bool:
        """Whether it holds no tensor any more."""
        return not (self._live or self._copies)

    def release(self) -> None:
        """Lets the optimizer change its state."""
        self._link.follow(self._copies)
        self._spool_live()

    def encode(self, extra: RawArrays, is_brief: bool = False) -> PreparedBlob:
        """The blob, with the `extra` arrays. Any one thread may call this, repeatedly.

        A blob that is needed briefly is read straight from the pinned memory. Any other is spooled,
        which frees that memory for the next checkpoint.
        """
        self._spool_live()
        self._copies.wait()
        copies = {name: to_array(tensor) for name, tensor in self._copies.items()}
        if is_brief:
            return self._spool.encode(copies | self._arrays | extra)
        for name, array in copies.items():
            self._spool.add(name, array)
        self._copies.clear()
        return self._spool.encode(self._arrays | extra)

    def store(
        self, store: BlobStore, key_of: Callable[[Manifest], str], extra: RawArrays
    ) -> Manifest:
        """Stores that blob."""
        encoded = self.encode(extra)
        store.put(key_of(encoded.manifest), encoded.parts)
        return encoded.manifest

    def _spool_live(self) -> None:
        with self._lock:
            for name in list(self._live):
                self._spool.add(name, to_array(self._link.read(self._live[name])))
                del self._live[name]


class PinnedReserve:
    """Pinned memory for the next checkpoint, which a thread allocates ahead of it."""

    def __init__(self, link: DeviceLink) -> None:
        self.is_wanted = link.is_async
        self._link = link
        self._ready: list[HostTensors] = []
        self._has_room = False  # asked once: later it comes from torch's cache, which is not free

    def prepare(self, state: Tensors) -> None:
        """Starts the allocation, if the machine has room."""
        on_device = {name: each for name, each in state.items() if each.device == self._link.device}
        formats, size_bytes = formats_of(on_device), sum(x.nbytes for x in on_device.values())
        self.is_wanted = False
        if not self._has_room:
            sharers = max(1, torch.get_device_module(self._link.device).device_count())
            room_bytes = FREE_MEMORY_SHARE * free_memory_bytes(sharers) / sharers
            if size_bytes > room_bytes:
                _warn_of_pauses(size_bytes, f"{room_bytes / 1e9:.2f} GB can be spared for each GPU")
                return
        self._has_room = True

        def allocate() -> None:
            try:  # with a link of its own, since the learner can do without this memory
                self._ready.append(DeviceLink(self._link.device).allocate(formats))
            except (DeviceFailed, RuntimeError):
                _warn_of_pauses(size_bytes, "the driver refuses to pin it")

        threading.Thread(target=allocate, name="decodiloco-pinning").start()

    def take(self) -> HostTensors:
        """The memory, or no tensors if it is not ready."""
        if not self._ready:
            return HostTensors()
        self.is_wanted = True
        return self._ready.pop()


def _warn_of_pauses(size_bytes: int, why: str) -> None:
    message = (
        f"checkpoints will pause training: copying the optimizer's state beside it takes "
        f"{size_bytes / 1e9:.2f} GB of host memory, and {why}; give the job more memory"
    )
    warnings.warn(message, RuntimeWarning, stacklevel=1)
