"""Copies optimizer state for a checkpoint beside training.

Only an optimizer's step changes its state, so the copy has the next forward and backward pass to
finish. With pinned memory the device then waits for the rest; without it the host does.

`StateWriter` describes optimizer state as a checkpoint's notes, and collects the tensors of one
rank. A `Spool` holds their copies between the capture and the upload.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from decodiloco.errors import ModelUnfit, StoreUnreachable, warn
from decodiloco.fragments.part import is_dtensor, is_first_replica, local_tensor, part_of
from decodiloco.learner.checkpoint.format import (
    DTYPES,
    MODEL_PREFIX,
    MOMENT_PREFIX,
    NESTING_MAX,
    SCALARS,
    NamedArrays,
    Notes,
    RawArrays,
    part_name,
)
from decodiloco.learner.checkpoint.optimizers import InnerOptimizer, is_paged
from decodiloco.learner.device_link import DeviceLink, HostTensors, Tensors, formats_of
from decodiloco.learner.pinned import PinnedPool
from decodiloco.process.launch import Launch
from decodiloco.process.resources import free_memory_bytes
from decodiloco.store.blobs import BlobStore, LazyPart, LazyParts
from decodiloco.store.byte_buffer import MAPPED_BYTES_MIN, Bytes, FileBuffer
from decodiloco.store.formats.header import CHUNK_BYTES, ITEM_BYTES
from decodiloco.store.formats.tensors import (
    RAW,
    PreparedBlob,
    build_header,
    chunk_digests,
    raw_dtype,
)
from streams.manifest import Manifest

# Host tensors up to this size are step counters. Cloning them at once is cheaper than making the
# next step wait for the spool.
HOST_CLONED_BYTES_MAX = 64
# A machine's learners pin at most this fraction of its free memory for checkpoints. Pinned memory
# cannot be swapped, and the script needs some too.
FREE_MEMORY_SHARE = 0.5

# Model state up to this size is cloned on its device, which does not synchronize. Larger tensors go
# to the host, to spare device memory.
CLONED_BYTES_MAX = 2**20
MEMORY_BYTES_MAX = 16 * 1024 * 1024
"""Larger checkpoints go to an unnamed file in TMPDIR, so that the state is not in memory twice."""
# That writes each checkpoint twice, so it stays in memory if it takes at most this fraction of what
# is free for each learner.
SPOOL_MEMORY_SHARE = 1 / 16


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
            if tensor.device.type == "cpu" and tensor.nbytes <= HOST_CLONED_BYTES_MAX:
                self._copies[name] = self._live.pop(name).clone()

    @property
    def is_spooled(self) -> bool:
        """Whether it holds no tensor any more."""
        return not (self._live or self._copies)

    def release(self) -> None:
        """Lets the optimizer change its state."""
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
        self._link, self._pool = link, PinnedPool()
        self._ready: list[HostTensors] = []
        # Checked only once: later, the pool's own memory would no longer count as free.
        self._has_room = False

    def prepare(self, state: Tensors) -> None:
        """Starts the allocation, if the machine has room."""
        on_device = {name: each for name, each in state.items() if each.device == self._link.device}
        formats, size_bytes = formats_of(on_device), sum(x.nbytes for x in on_device.values())
        self.is_wanted = False
        if not self._link.is_async:  # the link has already warned that copies block
            return
        if not self._has_room:
            # The launcher hides the other learners' GPUs, and they all ask at about the same time.
            gpus = max(1, torch.get_device_module(self._link.device).device_count())
            sharers = gpus * int(Launch.read().learners or 1)
            room_bytes = FREE_MEMORY_SHARE * free_memory_bytes(sharers) / sharers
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


class StateWriter:
    """`tensors` are views of the live state, by array name. `omitted` says what was left out."""

    def __init__(self, rank: int) -> None:
        self.tensors: dict[str, torch.Tensor] = {}
        self.omitted: list[str] = []
        self.has_parts = self.has_paged = False
        self._rank = rank
        self._names: set[str] = set()
        self._kind = ""
        self._is_sharded = False  # the parameter whose state is being described

    def describe(self, optimizer: InnerOptimizer) -> Notes:
        """The notes of one optimizer."""
        self._kind, state = optimizer.kind, {}
        for name, parameter in sorted(optimizer.parameters.items()):
            if fields := optimizer.state.get(parameter):
                self._is_sharded = is_dtensor(parameter) and parameter.device_mesh.size() > 1
                state[name] = self._fields(fields, name)
        self._is_sharded = False
        return {
            "kind": optimizer.kind,
            "state": state,
            "shapes": {name: tuple(optimizer.parameters[name].shape) for name in state},
            "shared": self._fields(optimizer.shared_state(), "state"),
            "counters": [
                self._fields(counters, f"param_groups/{index}")
                for index, counters in enumerate(optimizer.counters())
            ],
        }

    def copy_of(self, value: Any, name: str) -> Any:
        """The notes of a model's state. Large tensors go to the host. Raises ModelUnfit."""
        count = len(self.tensors)
        described = self._value(value, MODEL_PREFIX.removeprefix(MOMENT_PREFIX) + name, 0)
        for key, live in list(self.tensors.items())[count:]:
            device = "cpu" if live.nbytes > CLONED_BYTES_MAX else live.device
            self.tensors[key] = live.to(device, copy=True)
        return described

    def _fields(self, fields: Mapping[str, Any], path: str) -> Notes:
        """All fields or none: optimizers initialize empty state, but fail on incomplete state."""
        count = len(self.tensors)
        try:
            if not isinstance(fields, dict) or not all(isinstance(key, str) for key in fields):
                raise self._unfit(path, "is not a dict with string keys")
            return {key: self._value(fields[key], f"{path}/{key}", 0) for key in sorted(fields)}
        except ModelUnfit as error:
            self.omitted.append(str(error))
            while len(self.tensors) > count:
                self.tensors.popitem()
            return {}

    def _value(self, value: Any, path: str, depth: int) -> Any:
        if isinstance(value, np.generic):
            value = value.item()
        if isinstance(value, SCALARS):
            return value
        if isinstance(value, torch.Tensor):
            return self._tensor(value, path)
        if depth == NESTING_MAX:
            raise self._unfit(path, f"is nested more than {NESTING_MAX} deep")
        if type(value) in (list, tuple, torch.Size):
            items = [self._value(item, f"{path}/{at}", depth + 1) for at, item in enumerate(value)]
            return ["list" if isinstance(value, list) else "tuple", items]
        if type(value) is dict and all(isinstance(key, SCALARS) for key in value):
            pairs = [[key, self._value(value[key], f"{path}/{key}", depth + 1)] for key in value]
            return ["dict", pairs]
        raise self._unfit(path, f"is a {type(value).__name__}")

    def _tensor(self, tensor: torch.Tensor, path: str) -> list[Any]:
        if tensor.is_sparse:  # coalescing would change the order of later additions
            indices = self._tensor(tensor._indices(), f"{path}/indices")
            values = self._tensor(tensor._values(), f"{path}/values")
            return ["sparse", tuple(tensor.shape), tensor.is_coalesced(), indices, values]
        local, dtype = local_tensor(tensor), str(tensor.dtype).removeprefix("torch.")
        is_plain = type(local) is torch.Tensor or type(local) is _plain_type(local.device)
        if not is_plain or local.layout != torch.strided or dtype not in DTYPES:
            raise self._unfit(path, f"is a {type(local).__name__} of {dtype}, {local.layout}")
        self.has_paged |= is_paged(tensor)
        name = MOMENT_PREFIX + path
        while name in self._names:  # two optimizers may have state at the same path
            name += "'"
        self._names.add(name)
        if is_dtensor(tensor):
            if any(placement.is_partial() for placement in tensor.placements):
                raise self._unfit(path, "is a DTensor with a pending reduction")
            self.has_parts = True
            if local.numel() and is_first_replica(tensor, self._rank):
                self.tensors[part_name(name, part_of(tensor))] = local
        elif self._is_sharded and tensor.ndim:
            raise self._unfit(path, "is a plain tensor for a sharded parameter, not a DTensor")
        elif self._rank == 0:  # a plain tensor is the same on all ranks
            self.tensors[name] = local
        return ["tensor", name, dtype, tuple(tensor.shape)]

    def _unfit(self, path: str, problem: str) -> ModelUnfit:
        return ModelUnfit(f"optimizer {self._kind} cannot be checkpointed: its {path} {problem}")


def _plain_type(device: torch.device) -> type:
    """A backend that is written in Python has a subclass for all its tensors."""
    return type(torch.empty(0, device=device))


def to_array(tensor: torch.Tensor) -> npt.NDArray[Any]:
    """A view of a host tensor, if it is contiguous. Dtypes that blobs lack become bytes."""
    host = tensor.contiguous()
    if host.dtype in (torch.float32, torch.int64, torch.uint8):
        return host.numpy()
    return host.reshape(-1).view(torch.uint8).numpy()


@dataclass(frozen=True, slots=True)
class _Spooled:
    dtype: str
    shape: tuple[int, ...]
    parts: list[LazyPart]


class Spool:
    """Copies of arrays of about `size_bytes`. What the disk has no room for stays in memory."""

    def __init__(self, size_bytes: int) -> None:
        self.size_bytes = size_bytes
        self._uses_file = True
        self._file: FileBuffer | None = None
        self._file_bytes = 0
        self._arrays: dict[str, _Spooled] = {}

    @cached_property
    def _spare_bytes(self) -> float:
        learners = int(Launch.read().learners or 1)
        return SPOOL_MEMORY_SHARE * free_memory_bytes(learners) / learners

    def add(self, name: str, array: npt.NDArray[Any]) -> None:
        """Copies an array, which the caller may change afterwards."""
        if name in self._arrays:  # by an earlier attempt to store them
            return
        is_large = self.size_bytes > MEMORY_BYTES_MAX and self.size_bytes > self._spare_bytes
        if self._uses_file and is_large:
            try:
                parts = self._write(_bytes_of(array))
                self._arrays[name] = _Spooled(raw_dtype(name, array), array.shape, parts)
                return
            except StoreUnreachable as error:
                warn(f"checkpoint kept in memory: {error}")
                self._move_to_memory()
        self._arrays[name] = _in_memory(name, array.copy())

    def encode(self, extra: Mapping[str, npt.NDArray[Any]]) -> PreparedBlob:
        """The blob that `encode_raw` makes of these arrays and `extra`, with lazy parts."""
        arrays = self._arrays | {name: _in_memory(name, array) for name, array in extra.items()}
        # Wider dtypes come first, so that every array is aligned without padding.
        names = sorted(arrays, key=lambda name: (-ITEM_BYTES[arrays[name].dtype], name))
        parts = [part for name in names for part in arrays[name].parts]
        header, manifest = build_header(
            [(name, arrays[name].dtype, arrays[name].shape) for name in names],
            chunk_digests(memoryview(load()) for _, load in parts),
            RAW,
        )
        return PreparedBlob(LazyParts([_held(header), *parts]), manifest)

    def _write(self, payload: Bytes) -> list[LazyPart]:
        file = self._file = self._file or FileBuffer(self.size_bytes)
        start, stop = self._file_bytes, self._file_bytes + payload.nbytes
        file.commit(start, payload)
        self._file_bytes = stop
        spans = [(at, min(at + CHUNK_BYTES, stop)) for at in range(start, stop, CHUNK_BYTES)]
        return [(end - at, partial(_load, file, at, end)) for at, end in spans]

    def _move_to_memory(self) -> None:
        """Frees the file, since the store may need room on the same disk."""
        self._uses_file, self._file = False, None
        for spooled in self._arrays.values():
            spooled.parts[:] = [_held(bytes(load())) for _, load in spooled.parts]


def _in_memory(name: str, array: npt.NDArray[Any]) -> _Spooled:
    payload = _bytes_of(array).data
    parts = [_held(payload[at : at + CHUNK_BYTES]) for at in range(0, len(payload), CHUNK_BYTES)]
    return _Spooled(raw_dtype(name, array), array.shape, parts)


def _load(file: FileBuffer, start: int, stop: int) -> memoryview:
    """Copies short ranges: each mapping keeps a file descriptor open."""
    return (
        file.view(start, stop) if stop - start >= MAPPED_BYTES_MIN else file.read(start, stop).data
    )


def _held(payload: bytes | memoryview) -> LazyPart:
    return len(payload), lambda: payload


def _bytes_of(array: npt.NDArray[Any]) -> Bytes:
    return np.ascontiguousarray(array).reshape(-1).view(np.uint8)
