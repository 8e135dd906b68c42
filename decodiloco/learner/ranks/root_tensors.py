"""The tensors of all ranks, as rank 0 sees them: those of one process.

Each method sends the peers a request, which `peer_tensors` carries out, and does the same here.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from threading import Lock
from typing import Any

from decodiloco.errors import BlobCorrupt, ModelUnfit
from decodiloco.fragments.part import is_dtensor
from decodiloco.learner.checkpoint.capture import CapturedState
from decodiloco.learner.checkpoint.format import RawArrays
from decodiloco.learner.checkpoint.inner_state import LoadedState
from decodiloco.learner.device_link import HostTensors
from decodiloco.learner.disk import Disk
from decodiloco.learner.machine.error_feedback import CodedResidual
from decodiloco.learner.ranks import requests
from decodiloco.learner.ranks.deltas import RootDeltas
from decodiloco.learner.ranks.disks import PeerDisk, SharedDisks
from decodiloco.learner.ranks.handles import RootHandles
from decodiloco.learner.ranks.requests import on_all_ranks, send_request
from decodiloco.learner.ranks.sharding import Sharding
from decodiloco.learner.ranks.versions import RootVersions
from decodiloco.learner.ranks.wire import Channel, Wire
from decodiloco.learner.tensors.anchors import HostCopy
from decodiloco.learner.tensors.masters import sample_of
from decodiloco.learner.tensors.model import Bases, Handle, LearnerTensors
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.learner.tensors.version_part import Version
from decodiloco.store.blobs import BlobStore
from decodiloco.store.formats.tensors import Floats, PreparedBlob, RangeReader
from decodiloco.store.run.opening import Opening, encode_opening
from streams.manifest import Manifest

REPLICA_CHECKS = (1, 16)  # at these copies; each waits for the device once


class RootTensors(LearnerTensors):
    """Constructed together with each `PeerTensors`."""

    def __init__(self, opening: Opening, model: UserModel, wire: Wire) -> None:
        parameters = model.parameters_in(opening)
        payload, manifest = encode_opening(opening)
        wire.send(Channel.STEP, wire.peers, payload, manifest.model_dump())
        self._sharding = Sharding(wire, parameters, opening.layout.tensors)
        super().__init__(opening, model, self._sharding)
        self._wire, self._handles = wire, RootHandles(opening.layout.fragments)
        self._deltas = RootDeltas(wire, self._sharding, self, self._handles)
        self._versions = RootVersions(wire, self._sharding, self._handles)
        self._copies = itertools.count(1)
        self._checkpoints_lock = Lock()

    def resume_peers(self, result: Any = None) -> None:
        """Makes `PeerTensors.follow` return this result."""
        self._request(requests.Resume(self._handles.take_released(), result))

    def copy(self, fragment: int, learner_step: int) -> Handle[HostCopy]:
        if next(self._copies) in REPLICA_CHECKS:
            self._check_replicas()
        released, copy = self._handles.take_released(), self._handles.new(is_copy=True)
        self._request(requests.Copy(released, copy.number, fragment, learner_step))
        copy.value = super().copy(fragment, learner_step).value
        return copy

    def retain_copies(self, learner_steps: Sequence[Collection[int]]) -> None:
        self._request(requests.RetainCopies([sorted(steps) for steps in learner_steps]))
        super().retain_copies(learner_steps)

    def adopt(
        self, fragment: int, version: Handle[HostTensors], merged_step: int | None, overwrite: bool
    ) -> None:
        self._request(requests.Adopt(version.number, fragment, merged_step, overwrite))
        super().adopt(fragment, version, merged_step, overwrite)

    def show_merged(self, versions: Mapping[int, Handle[HostTensors]]) -> None:
        self._request(requests.ShowMerged([(at, each.number) for at, each in versions.items()]))
        super().show_merged(versions)

    def show_own(self) -> None:
        self._request(requests.ShowOwn())
        super().show_own()

    def write_statistics(self, values: Mapping[str, Sequence[float]]) -> None:
        self._request(requests.WriteStatistics({name: list(values[name]) for name in values}))
        super().write_statistics(values)

    def reset_optimizers(self) -> None:
        self._request(requests.ResetOptimizers())
        super().reset_optimizers()

    def capture(self, is_last: bool = False) -> Handle[CapturedState]:
        captured = self._handles.new()
        self._request(requests.Capture(captured.number, is_last))
        captured.value = super().capture(is_last).value
        return captured

    def restore(self, loaded: Handle[LoadedState]) -> None:
        try:
            with on_all_ranks(self._wire, requests.Restore(loaded.number)):
                super().restore(loaded)
        except BlobCorrupt:
            self.reset_optimizers()  # some ranks may have taken it
            raise

    def read(self, name: str) -> Floats:
        send_request(self._wire, self._sharding.peers_with(name), requests.Read(name))
        return self._sharding.gather(name, super().read)

    def encode_delta(
        self,
        fragment: int,
        copy: Handle[HostCopy],
        codec: str,
        residuals: Sequence[CodedResidual] | None,
        with_activity: bool = False,
    ) -> tuple[PreparedBlob, CodedResidual | None]:
        return self._deltas.encode(fragment, copy, codec, residuals, with_activity)

    def ages_on_disks(
        self, disk: Disk, fragment: int, by_age: Sequence[Version]
    ) -> list[int] | None:
        return self._versions.ages_on_disks(self, disk, fragment, by_age)

    def patch(
        self, disk: Disk, fragment: int, bases: Bases, version: Version
    ) -> Handle[HostTensors] | None:
        return self._versions.patch(self, disk, fragment, bases, version)

    def download(
        self, store: RangeReader, fragment: int, version: Version, disk: Disk | None
    ) -> Handle[HostTensors]:
        return self._versions.download(self, store, fragment, version, disk)

    def store_checkpoint(
        self,
        store: BlobStore,
        captured: Handle[CapturedState],
        learner: str,
        learner_step: int,
        extra: RawArrays,
    ) -> tuple[Manifest, ...]:
        request = requests.SaveCheckpoint(captured.number, None, learner, learner_step)
        with self._checkpoints_lock, on_all_ranks(self._wire, request) as replies:
            own = super().store_checkpoint(store, captured, learner, learner_step, extra)
        return *own, *(Manifest.model_validate(manifest) for manifest, _ in replies)

    def write_checkpoint(
        self,
        disk: Disk,
        captured: Handle[CapturedState],
        learner: str,
        learner_step: int,
        extra: RawArrays,
    ) -> tuple[tuple[Manifest, ...], bool]:
        request = requests.SaveCheckpoint(captured.number, disk.name, learner, learner_step)
        with self._checkpoints_lock, on_all_ranks(self._wire, request) as replies:
            own, is_durable = super().write_checkpoint(disk, captured, learner, learner_step, extra)
        parts = (Manifest.model_validate(manifest) for manifest, _ in replies)
        return (*own, *parts), is_durable and all(is_taken for _, is_taken in replies)

    def read_checkpoint(
        self, store: RangeReader, blobs: Sequence[tuple[str, Manifest]], is_own: bool
    ) -> Handle[LoadedState]:
        return self._load_checkpoint(None, nullcontext(store), blobs, is_own)

    def read_written(
        self, disk: Disk, blobs: Sequence[tuple[str, Manifest]]
    ) -> Handle[LoadedState]:
        disks = SharedDisks(self._wire, disk, [key for key, _ in blobs])
        return self._load_checkpoint(disk.name, disks, blobs, True)

    def disk_of(self, disk: Disk, rank: int) -> RangeReader:
        return PeerDisk(self._wire, self._checkpoints_lock, disk.name, rank) if rank else disk

    def prune_disks(self, disk: Disk, keys: Sequence[str]) -> None:
        request = requests.PruneCheckpoints(disk.name, list(keys))
        with self._checkpoints_lock, on_all_ranks(self._wire, request):
            super().prune_disks(disk, keys)

    def _load_checkpoint(
        self,
        disk: str | None,
        source: AbstractContextManager[RangeReader],
        blobs: Sequence[tuple[str, Manifest]],
        is_own: bool,
    ) -> Handle[LoadedState]:
        loaded = self._handles.new()
        request = requests.LoadCheckpoint(loaded.number, disk, list(blobs), is_own)
        with self._checkpoints_lock, on_all_ranks(self._wire, request), source as reader:
            loaded.value = super().read_checkpoint(reader, blobs, is_own).value
        return loaded

    def _request(self, request: requests.StepRequest) -> None:
        send_request(self._wire, self._wire.peers, request)

    def _check_replicas(self) -> None:
        """Replicas that train apart would lose their work, since each is read only in part."""
        if any(map(is_dtensor, self.parameters.values())):
            return  # under tensor parallelism, replicas may differ in their last bits
        name = max(self.parameters, key=lambda name: self.parameters[name].numel())
        with on_all_ranks(self._wire, requests.Sample(name)) as samples:
            samples.append(sample_of(self.parameters[name]).numpy().tobytes())
        for rank, sample in enumerate(samples):
            if sample != samples[0]:
                raise ModelUnfit(
                    f"{self._wire.group.describe([0, rank])} hold different values of {name}, "
                    "so their gradients are not synchronized; train through DDP or FSDP2, or give "
                    "each process a learner id of its own"
                )
