"""The tensors of a rank other than 0, which carries out the requests of `root_tensors`."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from threading import Lock
from typing import Any, assert_never

from decodiloco.learner.disk import Disk
from decodiloco.learner.ranks import requests
from decodiloco.learner.ranks.deltas import PeerDeltas
from decodiloco.learner.ranks.disks import SharedDisks
from decodiloco.learner.ranks.handles import PeerHandles
from decodiloco.learner.ranks.requests import receive_request, reply
from decodiloco.learner.ranks.sharding import Sharding
from decodiloco.learner.ranks.versions import PeerVersions
from decodiloco.learner.ranks.wire import Channel, Wire
from decodiloco.learner.tensors.masters import sample_of
from decodiloco.learner.tensors.model import Handle, LearnerTensors
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.store.blobs import BlobStore
from decodiloco.store.run.opening import Opening, decode_opening
from streams.manifest import Manifest


class PeerTensors:
    """Uses the store for its own part of checkpoints only; all else comes from rank 0.

    `open_disk` opens the disk of a name, which rank 0 takes from the tape.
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
        self.local = local = LearnerTensors(opening, model, sharding)
        self.disk: Disk | None = None
        self._wire, self._store = wire, store
        self._open_disk, self._disk_lock = open_disk, Lock()
        self._handles = handles = PeerHandles(opening.run.times.orphan_seconds_max)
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
        local, handles, wire = self.local, self._handles, self._wire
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
                local.show_merged({index: Handle(handles.get(each)) for index, each in numbers})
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
        """The manifest, and whether the blob is durable."""
        what = self._handles.get(request.number), request.learner, request.learner_step
        if request.disk is None:
            return self.local.store_checkpoint(self._store, *what, {})[0].model_dump(), True
        [manifest], is_durable = self.local.write_checkpoint(self._disk(request.disk), *what, {})
        return manifest.model_dump(), is_durable

    def _load_checkpoint(self, request: requests.LoadCheckpoint) -> Handle[Any]:
        _, disk, blobs, is_own = request
        if disk is None:
            return self.local.read_checkpoint(self._store, blobs, is_own)
        with SharedDisks(self._wire, self._disk(disk), [key for key, _ in blobs]) as disks:
            return self.local.read_checkpoint(disks, blobs, is_own)

    def _disk(self, name: str) -> Disk:
        with self._disk_lock:
            self.disk = self.disk or self._open_disk(name, self.local.opening)
            return self.disk


def _serve_until_closed(wire: Wire, channel: Channel, serve: Callable[[Any], None]) -> None:
    while True:
        serve(receive_request(wire, channel))
