"""A learner's tensors across its ranks: rank 0's side and the other ranks' side of each call.

`RootTensors` has the tensors of all ranks, as rank 0 sees them: those of one process. Each method
sends the other ranks a request, and does the same here.

`PeerTensors` has the tensors of a rank other than 0, and carries out the requests of `RootTensors`.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from threading import Lock
from typing import Any, assert_never

from decodiloco.errors import BlobCorrupt, ModelUnfit
from decodiloco.fragments.part import is_dtensor
from decodiloco.learner.checkpoint.capture import CapturedState
from decodiloco.learner.checkpoint.format import NamedArrays
from decodiloco.learner.checkpoint.inner_state import LoadedState
from decodiloco.learner.device_link import HostTensors
from decodiloco.learner.disk import Disk
from decodiloco.learner.machine.residuals import EncodedResidual
from decodiloco.learner.ranks import requests
from decodiloco.learner.ranks.deltas import PeerDeltas, RootDeltas
from decodiloco.learner.ranks.disks import PeerDisk, SharedDisks
from decodiloco.learner.ranks.handles import PeerHandles, RootHandles
from decodiloco.learner.ranks.requests import on_all_ranks, receive_request, reply, send_request
from decodiloco.learner.ranks.sharding import Sharding
from decodiloco.learner.ranks.versions import PeerVersions, RootVersions
from decodiloco.learner.ranks.wire import MESSAGE_BYTES_MAX, Channel, Wire
from decodiloco.learner.tensors.anchors import HostCopy
from decodiloco.learner.tensors.masters import sample_of
from decodiloco.learner.tensors.model import Bases, Handle, LearnerTensors
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.learner.tensors.version_part import Version
from decodiloco.store.blobs import BlobStore
from decodiloco.store.formats.tensors import Floats, PreparedBlob, RangeReader
from decodiloco.store.run.opening import Opening, decode_opening, encode_opening
from streams.manifest import Manifest

# Replicas are compared at the first copy, and once more when they have had time to drift apart.
# Each check waits for the device, so it is not repeated after that.
REPLICA_CHECKS = (1, 16)


class RootTensors(LearnerTensors):
    """The tensors of all ranks, on rank 0. It is constructed together with each `PeerTensors`.

    `LearnerTensors` says what each method does.
    """

    def __init__(self, opening: Opening, model: UserModel, wire: Wire) -> None:
        parameters = model.parameters_in(opening)
        payload, manifest = encode_opening(opening)
        wire.send(Channel.STEP, wire.peers, payload, manifest.model_dump())
        self._sharding = Sharding(wire, parameters, opening.layout.tensors)
        super().__init__(opening, model, self._sharding)
        self._wire = wire
        self._handles = RootHandles(opening.layout.fragments)
        self._deltas = RootDeltas(wire, self._sharding, self, self._handles)
        self._versions = RootVersions(wire, self._sharding, self, self._handles)
        self._copies = itertools.count(1)  # counts them, for REPLICA_CHECKS
        self._checkpoints_lock = Lock()

    def resume_peers(self, result: Any = None) -> None:
        """Makes `PeerTensors.follow` return this result."""
        self._request(requests.Resume(self._handles.take_released(), result))

    def copy(self, fragment: int, learner_step: int) -> Handle[HostCopy]:
        if next(self._copies) in REPLICA_CHECKS:
            self._check_replicas()
        released = self._handles.take_released()
        copy = self._handles.new(is_copy=True)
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
        self._request(
            requests.ShowMerged([(index, version.number) for index, version in versions.items()])
        )
        super().show_merged(versions)

    def show_own(self) -> None:
        self._request(requests.ShowOwn())
        super().show_own()

    def write_statistics(self, values: Mapping[str, bytes]) -> None:
        # A tensor that is too large for a message is written only on rank 0, which saves the model.
        for name in (name for name in values if len(values[name]) < MESSAGE_BYTES_MAX // 2):
            self._request(requests.WriteStatistics({name: values[name]}))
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
        """Installs a checkpoint on all ranks. If one refuses it, all get fresh optimizers."""
        try:
            with on_all_ranks(self._wire, requests.Restore(loaded.number)):
                super().restore(loaded)
        except BlobCorrupt:
            self.reset_optimizers()  # some ranks may have taken it
            raise

    def read(self, name: str) -> Floats:
        """A copy of one whole entry of the layout, gathered from all ranks."""
        send_request(self._wire, self._sharding.peers_with(name), requests.Read(name))
        return self._sharding.gather(name, super().read)

    def encode_delta(
        self,
        fragment: int,
        copy: Handle[HostCopy],
        codec: str,
        residuals: Sequence[EncodedResidual] | None,
        with_activity: bool = False,
    ) -> tuple[PreparedBlob, EncodedResidual | None]:
        return self._deltas.encode(fragment, copy, codec, residuals, with_activity)

    def ages_on_disks(
        self, disk: Disk, fragment: int, by_age: Sequence[Version]
    ) -> list[int] | None:
        return self._versions.ages_on_disks(disk, fragment, by_age)

    def patch(
        self, disk: Disk, fragment: int, bases: Bases, version: Version
    ) -> Handle[HostTensors] | None:
        return self._versions.patch(disk, fragment, bases, version)

    def download(
        self, store: RangeReader, fragment: int, version: Version, disk: Disk | None
    ) -> Handle[HostTensors]:
        return self._versions.download(store, fragment, version, disk)

    def save_checkpoint(
        self,
        place: BlobStore | Disk,
        captured: Handle[CapturedState],
        learner: str,
        learner_step: int,
        arrays: NamedArrays,
    ) -> tuple[tuple[Manifest, ...], bool]:
        """Has every rank save its blob; returns the manifests, and whether all are durable."""
        disk = place.name if isinstance(place, Disk) else None
        # Residuals have 4 bits an element. Gathered all at once, they would be in memory twice.
        captured.value.add(arrays, self.opening.layout.total_elements // 2)
        request = requests.SaveCheckpoint(captured.number, disk, learner, learner_step)
        with self._checkpoints_lock, on_all_ranks(self._wire, request) as replies:
            own, is_durable = super().save_checkpoint(place, captured, learner, learner_step, ())
        parts = (Manifest.model_validate(manifest) for manifest, _ in replies)
        return (*own, *parts), is_durable and all(is_taken for _, is_taken in replies)

    def read_checkpoint(
        self, place: RangeReader, blobs: Sequence[tuple[str, Manifest]], is_own: bool
    ) -> Handle[LoadedState]:
        """Has every rank read and check its part of a checkpoint."""
        loaded = self._handles.new()
        source = _reader_of(self._wire, place, blobs)
        disk = place.name if isinstance(place, Disk) else None
        request = requests.LoadCheckpoint(loaded.number, disk, list(blobs), is_own)
        with self._checkpoints_lock, on_all_ranks(self._wire, request), source as reader:
            loaded.value = super().read_checkpoint(reader, blobs, is_own).value
        return loaded

    def disk_of(self, disk: Disk, rank: int) -> RangeReader:
        return PeerDisk(self._wire, self._checkpoints_lock, disk.name, rank) if rank else disk

    def prune_disks(self, disk: Disk, keys: Sequence[str]) -> None:
        request = requests.PruneCheckpoints(disk.name, list(keys))
        with self._checkpoints_lock, on_all_ranks(self._wire, request):
            super().prune_disks(disk, keys)

    def _request(self, request: requests.StepRequest) -> None:
        """Sends all peers a request for their training threads."""
        send_request(self._wire, self._wire.peers, request)

    def _check_replicas(self) -> None:
        """Raises ModelUnfit if replicas differ: each is read only in part, which loses work."""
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


class PeerTensors:
    """The tensors of a rank other than 0, with a thread for each channel of background requests.

    It uses the store for its own part of checkpoints only; all else comes from rank 0. `open_disk`
    opens the disk of a name, which rank 0 takes from the tape.
    """

    def __init__(
        self,
        model: UserModel,
        wire: Wire,
        store: BlobStore,
        open_disk: Callable[[str, Opening], Disk],
    ) -> None:
        [(payload, manifest)] = wire.receive(Channel.STEP, [0])
        opening = decode_opening(payload, Manifest.model_validate(manifest))
        sharding = Sharding(wire, model.parameters_in(opening), opening.layout.tensors)
        local = LearnerTensors(opening, model, sharding)
        self.local = local
        self.disk: Disk | None = None
        self._wire = wire
        self._store = store
        self._open_disk = open_disk
        self._disk_lock = Lock()
        handles = PeerHandles(opening.run.times.orphan_seconds_max)
        self._handles = handles
        servers: dict[Channel, Callable[[Any], None]] = {
            Channel.DELTAS: PeerDeltas(wire, sharding, local, handles).serve,
            Channel.VERSIONS: PeerVersions(wire, sharding, local, handles, self._disk).serve,
            Channel.CHECKPOINTS: self._serve_checkpoints,
        }
        for channel, serve in servers.items():
            wire.start_thread(partial(_serve_until_closed, wire, channel, serve))

    def follow(self) -> Any:
        """Does on the training thread what rank 0 does on its own, until rank 0 resumes it."""
        while True:
            request: requests.StepRequest = receive_request(self._wire, Channel.STEP)
            self._serve_step(request)
            if isinstance(request, requests.Resume):
                return request.result

    def _serve_step(self, request: requests.StepRequest) -> None:
        """Does to this rank's tensors what rank 0 does to its own between two steps."""
        local = self.local
        handles = self._handles
        wire = self._wire
        match request:
            case requests.Resume(released):
                handles.release(released)
            case requests.Copy(released, number, fragment, learner_step):
                handles.release(released)
                handles.put(number, local.copy(fragment, learner_step).value)
            case requests.RetainCopies(learner_steps):
                local.retain_copies(learner_steps)
            case requests.Adopt(number, fragment, merged_step, overwrite):
                local.adopt(fragment, Handle(handles.pop(number)), merged_step, overwrite)
            case requests.ShowMerged(numbers):
                local.show_merged({index: Handle(handles.get(number)) for index, number in numbers})
            case requests.ShowOwn():
                local.show_own()
            case requests.WriteStatistics(values):
                local.write_statistics(values)
            case requests.ResetOptimizers():
                local.reset_optimizers()
            case requests.Capture(number, is_last):
                handles.put(number, local.capture(is_last))
            case requests.Restore(number):
                reply(wire, Channel.STEP, partial(local.restore, handles.get(number)))
            case requests.Read(name):
                wire.send_array(Channel.STEP, 0, local.read(name))
            case requests.Sample(name):
                reply(wire, Channel.STEP, sample_of(local.parameters[name]).numpy().tobytes)
            case _:
                assert_never(request)

    def _serve_checkpoints(self, request: requests.CheckpointRequest) -> None:
        """Carries out a request about checkpoints, and replies with its result or error."""
        answer = partial(reply, self._wire, Channel.CHECKPOINTS)
        match request:
            case requests.SaveCheckpoint():
                answer(lambda: self._save_checkpoint(request))
            case requests.LoadCheckpoint():
                answer(lambda: self._handles.put(request.number, self._load_checkpoint(request)))
            case requests.ReadDisk(disk, key, start, stop):
                answer(lambda: bytes(self._disk(disk).read(key, start, stop)))
            case requests.PruneCheckpoints(disk, keys):
                answer(lambda: self.local.prune_disks(self._disk(disk), keys))
            case _:
                assert_never(request)

    def _save_checkpoint(self, request: requests.SaveCheckpoint) -> tuple[dict[str, Any], bool]:
        """Saves this rank's blob; returns its manifest, and whether it is durable."""
        what = self._handles.get(request.number), request.learner, request.learner_step
        [manifest], is_durable = self.local.save_checkpoint(self._place(request.disk), *what, ())
        return manifest.model_dump(), is_durable

    def _load_checkpoint(self, request: requests.LoadCheckpoint) -> Handle[Any]:
        """Reads and checks this rank's part of a checkpoint."""
        with _reader_of(self._wire, self._place(request.disk), request.blobs) as reader:
            return self.local.read_checkpoint(reader, request.blobs, request.is_own)

    def _place(self, disk: str | None) -> BlobStore | Disk:
        """This rank's disk of that name, or the store if none is named."""
        return self._store if disk is None else self._disk(disk)

    def _disk(self, name: str) -> Disk:
        """This rank's disk, which is opened when rank 0 first names it."""
        with self._disk_lock:
            self.disk = self.disk or self._open_disk(name, self.local.opening)
            return self.disk


def _reader_of(
    wire: Wire, place: RangeReader, blobs: Sequence[tuple[str, Manifest]]
) -> AbstractContextManager[RangeReader]:
    """A reader of a checkpoint's blobs: the store itself, or the disks of all ranks."""
    keys = [key for key, _ in blobs]
    return SharedDisks(wire, place, keys) if isinstance(place, Disk) else nullcontext(place)


def _serve_until_closed(wire: Wire, channel: Channel, serve: Callable[[Any], None]) -> None:
    """Serves rank 0's requests on one channel, until receiving raises RankFailed."""
    while True:
        serve(receive_request(wire, channel))
