"""Copies optimizer state for a checkpoint beside training.

Only an optimizer's step changes its state, so the copy has the next forward and backward pass to
finish. With pinned memory the device then waits for the rest; without it the host does.

A `StateWriter` collects the tensors of one rank. A `Spool` holds their copies between the capture
and the upload, in memory or in a temporary file.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import numpy.typing as npt
import torch

from decodiloco.errors import warn
from decodiloco.learner.checkpoint.format import NamedArrays, RawArrays
from decodiloco.learner.checkpoint.spool import Spool
from decodiloco.learner.device_link import DeviceLink, HostTensors, Tensors, formats_of
from decodiloco.learner.pinned import PinnedPool
from decodiloco.process.launch import Launch
from decodiloco.process.resources import free_memory_bytes
from decodiloco.store.blobs import BlobStore
from decodiloco.store.formats.tensors import PreparedBlob
from streams.manifest import Manifest

# Host tensors up to this size are step counters. Cloning them at once is cheaper than making the
# next step wait for the spool.
HOST_CLONED_BYTES_MAX = 64
# A machine's learners pin at most this fraction of its free memory for checkpoints. Pinned memory
# cannot be swapped, and the script needs some too.
FREE_MEMORY_FRACTION = 0.5


class CapturedState:
    """One rank's state at a step boundary. Its memory or file is freed with it.

    Call `release` on the training thread before any of the `live` tensors changes. `pinned` are
    tensors to copy them into; the others go straight to the spool.
    """

    def __init__(
        self, link: DeviceLink, live: Tensors, arrays: RawArrays, pinned: HostTensors
    ) -> None:
        self._link = link
        self._arrays = arrays  # notes and random states, which are on the host already
        self._spool = Spool(sum(tensor.nbytes for tensor in live.values()))
        self._lock = threading.Lock()
        wanted = formats_of(live)
        reserved = formats_of(pinned)
        fitting = {name: live[name] for name in reserved if reserved[name] == wanted.get(name)}
        # Copies on the host that are not spooled yet.
        self._copies = link.fill(HostTensors({name: pinned[name] for name in fitting}), fitting)
        # The tensors that are not copied yet.
        self._live = {name: tensor for name, tensor in live.items() if name not in fitting}
        for name, tensor in live.items():
            if tensor.device.type == "cpu" and tensor.nbytes <= HOST_CLONED_BYTES_MAX:
                self._copies[name] = self._live.pop(name).clone()

    @property
    def is_spooled(self) -> bool:
        """Whether it holds no tensor any more."""
        return not (self._live or self._copies)

    def release(self) -> None:
        """Lets the optimizer change its state, by finishing the copy or making the device wait."""
        self._link.follow(self._copies)
        self._spool_live()

    def add(self, arrays: NamedArrays, size_bytes: int) -> None:
        """Spools further arrays of about this size. For the thread that encodes the blob."""
        self._spool_live()  # first, since the next optimizer step waits for that
        self._spool.size_bytes += size_bytes
        for name, array in arrays:
            self._spool.add(name, array)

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
        """Encodes the blob, puts it into the store and returns its manifest."""
        encoded = self.encode(extra)
        store.put(key_of(encoded.manifest), encoded.parts)
        return encoded.manifest

    def _spool_live(self) -> None:
        """Copies to the spool the tensors that are still only live. For any thread."""
        with self._lock:
            for name in list(self._live):
                self._spool.add(name, to_array(self._link.read(self._live[name])))
                del self._live[name]


class PinnedReserve:
    """Pinned memory for the next checkpoint, which a thread allocates ahead of it."""

    def __init__(self, link: DeviceLink) -> None:
        self.is_wanted = link.is_async  # whether `prepare` is due
        self._link = link
        self._pool = PinnedPool()
        self._ready: list[HostTensors] = []  # filled by the allocating thread
        # Checked only once: later, the pool's own memory would no longer count as free.
        self._has_room = False

    def prepare(self, state: Tensors) -> None:
        """Starts the allocation, if the machine has room."""
        on_device = {
            name: tensor for name, tensor in state.items() if tensor.device == self._link.device
        }
        formats = formats_of(on_device)
        size_bytes = sum(tensor.nbytes for tensor in on_device.values())
        self.is_wanted = False
        if not self._link.is_async:  # the link has already warned that copies block
            return
        if not self._has_room:
            # The launcher hides the other learners' GPUs, and they all ask at about the same time.
            gpus = max(1, torch.get_device_module(self._link.device).device_count())
            claimants = gpus * int(Launch.read().learners or 1)
            room_bytes = FREE_MEMORY_FRACTION * free_memory_bytes(claimants) / claimants
            if size_bytes > room_bytes:
                _warn_of_pauses(size_bytes, f"{room_bytes / 1e9:.2f} GB can be spared for each GPU")
                return
        self._has_room = True

        def allocate() -> None:
            with suppress(RuntimeError):
                self._ready.append(self._link.allocate_spare(formats, self._pool))
                return
            self._pool.release()
            _warn_of_pauses(size_bytes, "the driver refuses to pin it")

        threading.Thread(target=allocate, name="decodiloco-pinning").start()

    def take(self) -> HostTensors:
        """The memory, or no tensors if it is not ready."""
        if not self._ready:
            return HostTensors()
        self.is_wanted = True
        return self._ready.pop()


def _warn_of_pauses(size_bytes: int, why: str) -> None:
    warn(
        f"checkpoints will pause training: copying the optimizer's state without a pause takes "
        f"{size_bytes / 1e9:.2f} GB of host memory, and {why}; give the job more memory"
    )


def to_array(tensor: torch.Tensor) -> npt.NDArray[Any]:
    """A view of a host tensor, if it is contiguous. Dtypes that blobs lack become bytes."""
    host = tensor.contiguous()
    if host.dtype in (torch.float32, torch.int64, torch.uint8):
        return host.numpy()
    return host.reshape(-1).view(torch.uint8).numpy()
