"""The tensors of all ranks, as rank 0 sees them: those of one process.

Each method sends the peers a request, which `peer_tensors` carries out, and does the same here.
"""

from __future__ import annotations

import itertools
import weakref
from collections import deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from threading import Lock
from typing import Any, TypeVar

from decodiloco.errors import BlobCorrupt, ModelUnfit
from decodiloco.fragments.part import is_dtensor
from decodiloco.learner.checkpoint.capture import CapturedState
from decodiloco.learner.checkpoint.format import RawArrays
from decodiloco.learner.checkpoint.inner_state import LoadedState
from decodiloco.learner.device_link import HostTensors
from decodiloco.learner.disk import Disk
from decodiloco.learner.machine.error_feedback import CodedResidual
from decodiloco.learner.ranks.disks import PeerDisk, SharedDisks
from decodiloco.learner.ranks.failures import decode_error
from decodiloco.learner.ranks.sharding import RootSharding, read_slabs, slabs_of
from decodiloco.learner.ranks.wire import Channel, Wire
from decodiloco.learner.tensors.anchors import Arrays, HostCopy
from decodiloco.learner.tensors.delta import encode_differences
from decodiloco.learner.tensors.masters import sample_of
from decodiloco.learner.tensors.model import Handle, LearnerTensors
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.store.blobs import BlobStore
from decodiloco.store.byte_buffer import allocate_floats
from decodiloco.store.formats.tensors import Floats, PreparedBlob, RangeReader, open_tensors
from decodiloco.store.run.opening import Opening, encode_opening
from streams.errors import Failure
from streams.manifest import Manifest

T = TypeVar("T")

REPLICA_CHECKS = (1, 16)  # at these copies; each waits for the device once


class RootTensors(LearnerTensors):
    """Constructed together with each `PeerTensors`."""

    def __init__(self, opening: Opening, model: UserModel, wire: Wire) -> None:
        super().__init__(opening, model, 0, 1 + len(wire.peers))
        self._wire = wire
        payload, manifest = encode_opening(opening)
        self._request(payload, manifest.model_dump())
        self._sharding = RootSharding(wire, self.parameters, opening.layout.tensors)
        self._numbers = itertools.count(1)
        self._copies = itertools.count(1)
        self._released: deque[int] = deque()
        # Also sent before a version, so that peers need not wait for a boundary to free them.
        self._released_copies: deque[int] = deque(maxlen=opening.layout.fragments)
        self._fragments_lock, self._checkpoints_lock = Lock(), Lock()

    def resume_peers(self, result: Any = None) -> None:
        """Makes `PeerTensors.follow` return this result."""
        self._request("resume", _drain(self._released), result)

    def copy(self, fragment: int, learner_step: int) -> Handle[HostCopy]:
        if next(self._copies) in REPLICA_CHECKS:
            self._check_replicas()
        number = next(self._numbers)
        self._request("copy", _drain(self._released), number, fragment, learner_step)
        copy = self._handle(super().copy(fragment, learner_step).value, number)
        weakref.finalize(copy, self._released_copies.append, number)
        return copy

    def retain_copies(self, learner_steps: Sequence[Collection[int]]) -> None:
        self._request("retain_copies", [sorted(steps) for steps in learner_steps])
        super().retain_copies(learner_steps)

    def adopt(
        self, fragment: int, version: Handle[HostTensors], merged_step: int | None, overwrite: bool
    ) -> None:
        self._request("adopt", version.number, fragment, merged_step, overwrite)
        super().adopt(fragment, version, merged_step, overwrite)

    def show_merged(self, versions: Mapping[int, Handle[HostTensors]]) -> None:
        self._request("show_merged", [(index, each.number) for index, each in versions.items()])
        super().show_merged(versions)

    def show_own(self) -> None:
        self._request("show_own")
        super().show_own()

    def write_statistics(self, values: Mapping[str, Sequence[float]]) -> None:
        self._request("write_statistics", values)
        super().write_statistics(values)

    def reset_optimizers(self) -> None:
        self._request("reset_optimizers")
        super().reset_optimizers()

    def capture(self, is_last: bool = False) -> Handle[CapturedState]:
        number = next(self._numbers)
        self._request("capture", number, is_last)
        return self._handle(super().capture(is_last).value, number)

    def restore(self, loaded: Handle[LoadedState]) -> None:
        try:
            with self._on_all_ranks(Channel.STEP, "restore", loaded.number):
                super().restore(loaded)
        except BlobCorrupt:
            self.reset_optimizers()  # some ranks may have taken it
            raise

    def read(self, name: str) -> Floats:
        self._wire.send(Channel.STEP, self._sharding.senders(name), "read", name)
        return self._sharding.gather(Channel.STEP, name, super().read(name))

    def encode_delta(
        self,
        fragment: int,
        copy: Handle[HostCopy],
        codec: str,
        residuals: Sequence[CodedResidual] | None,
        with_activity: bool = False,
    ) -> tuple[PreparedBlob, CodedResidual | None]:
        sharding = self._sharding

        def gather(name: str) -> Iterator[Floats]:
            for slab in slabs_of(sharding.shapes[name]):
                yield sharding.gather_slab(name, slab, copy.number, copy.value)

        shapes = {name: sharding.shapes[name] for name in self.names[fragment]}
        with self._fragments_lock:
            growth = {
                name: sharding.gather_growth(name, copy.number, copy.value)
                for name in shapes
                if with_activity
            }
            return encode_differences(shapes, gather, codec, residuals, growth)

    def fetch(self, store: RangeReader, key: str, manifest: Manifest) -> Handle[HostTensors]:
        """A version counts as fetched when every rank has staged its part."""
        blob, wire, sharding = open_tensors(store, key, manifest), self._wire, self._sharding
        version = self._handle(HostTensors(), next(self._numbers))
        arrays: Arrays = {}
        with self._fragments_lock:
            wire.send(Channel.FRAGMENTS, wire.peers, "release", _drain(self._released_copies))
        for name in blob.names:
            if blob.shape(name) != sharding.shapes.get(name):
                raise BlobCorrupt(f"blob {key}: the model has no {name} of {blob.shape(name)}")
            own = arrays[name] = allocate_floats(sharding.parts[0][name].shape)
            for slab, values in read_slabs(blob, name):
                request = "scatter", version.number, name, slab.start, slab.shape
                with self._fragments_lock:
                    wire.send(Channel.FRAGMENTS, wire.peers, *request)
                    sharding.scatter(name, slab, values, own)
        with self._fragments_lock, self._on_all_ranks(Channel.FRAGMENTS, "stage", version.number):
            version.value.update(self.stage(arrays))
        return version

    def store_checkpoint(
        self,
        store: BlobStore,
        captured: Handle[CapturedState],
        learner: str,
        learner_step: int,
        extra: RawArrays,
    ) -> tuple[Manifest, ...]:
        request = "store_checkpoint", captured.number, learner, learner_step
        with self._checkpoints_lock, self._on_all_ranks(Channel.CHECKPOINTS, *request) as replies:
            own = super().store_checkpoint(store, captured, learner, learner_step, extra)
        return *own, *map(Manifest.model_validate, replies)

    def read_checkpoint(
        self, store: RangeReader, blobs: Sequence[tuple[str, Manifest]], is_own: bool
    ) -> Handle[LoadedState]:
        return self._read_on_all_ranks("read_checkpoint", is_own, nullcontext(store), blobs, is_own)

    def write_checkpoint(
        self,
        disk: Disk,
        captured: Handle[CapturedState],
        learner: str,
        learner_step: int,
        extra: RawArrays,
    ) -> tuple[tuple[Manifest, ...], bool]:
        request = "write_checkpoint", disk.name, captured.number, learner, learner_step
        with self._checkpoints_lock, self._on_all_ranks(Channel.CHECKPOINTS, *request) as replies:
            own, is_durable = super().write_checkpoint(disk, captured, learner, learner_step, extra)
        parts = (Manifest.model_validate(manifest) for manifest, _ in replies)
        return (*own, *parts), is_durable and all(is_taken for _, is_taken in replies)

    def read_written(
        self, disk: Disk, blobs: Sequence[tuple[str, Manifest]]
    ) -> Handle[LoadedState]:
        disks = SharedDisks(self._wire, disk, [key for key, _ in blobs])
        return self._read_on_all_ranks("read_written", disk.name, disks, blobs, True)

    def disk_of(self, disk: Disk, rank: int) -> RangeReader:
        return PeerDisk(self._wire, self._checkpoints_lock, disk.name, rank) if rank else disk

    def prune_disks(self, disk: Disk, keys: Sequence[str]) -> None:
        request = "prune_disk", disk.name, keys
        with self._checkpoints_lock, self._on_all_ranks(Channel.CHECKPOINTS, *request):
            super().prune_disks(disk, keys)

    def _read_on_all_ranks(
        self,
        call: str,
        argument: object,
        source: AbstractContextManager[RangeReader],
        blobs: Sequence[tuple[str, Manifest]],
        is_own: bool,
    ) -> Handle[LoadedState]:
        number = next(self._numbers)
        request = call, number, [(key, manifest.model_dump()) for key, manifest in blobs], argument
        try:
            with (
                self._checkpoints_lock,
                self._on_all_ranks(Channel.CHECKPOINTS, *request),
                source as reader,
            ):
                loaded = super().read_checkpoint(reader, blobs, is_own)
        except Failure:
            self._released.append(number)
            raise
        return self._handle(loaded.value, number)

    def _request(self, *request: Any) -> None:
        self._wire.send(Channel.STEP, self._wire.peers, *request)

    @contextmanager
    def _on_all_ranks(self, channel: Channel, *request: Any) -> Iterator[list[Any]]:
        """The peers work during the block. After it, the list has their results, or one raises."""
        results: list[Any] = []
        self._wire.send(channel, self._wire.peers, *request)
        try:
            yield results
        finally:
            replies = self._wire.receive(channel, self._wire.peers)
        for error, result in replies:
            if error is not None:
                raise decode_error(error)
            results.append(result)

    def _handle(self, value: T, number: int) -> Handle[T]:
        handle = Handle(value, number)
        weakref.finalize(handle, self._released.append, number)
        return handle

    def _check_replicas(self) -> None:
        """Replicas that train apart would lose their work, since only the first one is read."""
        if any(map(is_dtensor, self.parameters.values())):
            return  # under tensor parallelism, replicas may differ in their last bits
        name = max(self.parameters, key=lambda name: self.parameters[name].numel())
        with self._on_all_ranks(Channel.STEP, "sample", name) as samples:
            samples.append(sample_of(self.parameters[name]).numpy().tobytes())
        parts = [parts[name] for parts in self._sharding.parts]
        for rank, part in enumerate(parts):
            first = parts.index(part)
            if samples[rank] != samples[first]:
                raise ModelUnfit(
                    f"{self._wire.group.describe([first, rank])} hold different values of {name}, "
                    "so their gradients are not synchronized; train through DDP or FSDP2, or give "
                    "each process a learner id of its own"
                )


def _drain(numbers: deque[int]) -> list[int]:
    return [numbers.popleft() for _ in range(len(numbers))]
