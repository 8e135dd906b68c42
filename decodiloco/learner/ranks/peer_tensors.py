"""The tensors of a rank other than 0, which carries out the requests of `root_tensors`."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any

from decodiloco.fragments.part import Part
from decodiloco.learner.disk import Disk
from decodiloco.learner.ranks.disks import SharedDisks
from decodiloco.learner.ranks.failures import encode_error
from decodiloco.learner.ranks.sharding import PeerSharding
from decodiloco.learner.ranks.wire import Channel, Wire
from decodiloco.learner.tensors.active_elements import measure_growth
from decodiloco.learner.tensors.masters import sample_of
from decodiloco.learner.tensors.model import Handle, LearnerTensors
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.store.blobs import BlobStore
from decodiloco.store.byte_buffer import allocate_floats
from decodiloco.store.run.opening import Opening, decode_opening
from streams.errors import Failure
from streams.manifest import Manifest


class PeerTensors:
    """Uses store and disk for its own part of checkpoints only; all else comes from rank 0.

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
        self.local = LearnerTensors(opening, model, wire.group.rank, 1 + len(wire.peers))
        self._wire = wire
        self._store = store
        self._open_disk = open_disk
        self.disk: Disk | None = None
        self._sharding = PeerSharding(wire, self.local.parameters, opening.layout.tensors)
        self._handles: dict[int, Future[Handle[Any]]] = {}
        wire.start_thread(partial(self._serve, Channel.FRAGMENTS))
        wire.start_thread(partial(self._serve, Channel.CHECKPOINTS))

    def follow(self) -> Any:
        """Does on the training thread what rank 0 does on its own, until rank 0 resumes it."""
        local = self.local
        while True:
            match self._wire.receive(Channel.STEP, [0])[0]:
                case "resume", released, result:
                    self._release(released)
                    return result
                case "copy", released, number, fragment, learner_step:
                    self._release(released)
                    if self._needs_anchor(fragment):
                        self._future(number).set_result(local.copy(fragment, learner_step))
                case "retain_copies", learner_steps:
                    local.retain_copies(learner_steps)
                case "adopt", number, fragment, merged_step, overwrite:
                    version = self._handles.pop(number).result()
                    local.adopt(fragment, version, merged_step, overwrite)
                    if not self._needs_anchor(fragment):
                        local.drop_anchor(fragment)
                case "show_merged", versions:
                    local.show_merged({index: self._await(number) for index, number in versions})
                case ("show_own",):
                    local.show_own()
                case "write_statistics", values:
                    local.write_statistics(values)
                case ("reset_optimizers",):
                    local.reset_optimizers()
                case "capture", number, is_last:
                    self._future(number).set_result(local.capture(is_last))
                case "restore", number:
                    self._reply(Channel.STEP, local.restore, self._await(number))
                case "read", name:
                    self._sharding.send(Channel.STEP, local.read(name))
                case "sample", name:
                    self._reply(Channel.STEP, sample_of(local.parameters[name]).numpy().tobytes)
                case request:
                    raise AssertionError(f"unknown request {request}")

    def _serve(self, channel: Channel) -> None:
        """Runs beside training until the wire closes."""
        while True:
            match self._wire.receive(channel, [0])[0]:
                case "gather", number, name, start, shape:
                    self._sharding.send_slab(name, Part(start, shape), self._await(number).value)
                case "growth", number, name:
                    self._wire.send(channel, [0], *measure_growth(self._await(number).value, name))
                case "release", numbers:
                    self._release(numbers)
                case "scatter", number, name, start, shape:
                    self._receive_slab(number, name, Part(start, shape))
                case "stage", number:
                    self._reply(channel, self._stage, number)
                case "store_checkpoint", *arguments:
                    self._reply(channel, self._store_checkpoint, *arguments)
                case "read_checkpoint", *arguments:
                    self._reply(channel, self._read_checkpoint, *arguments)
                case "write_checkpoint", *arguments:
                    self._reply(channel, self._write_checkpoint, *arguments)
                case "read_written", *arguments:
                    self._reply(channel, self._read_written, *arguments)
                case "read_disk", *arguments:
                    self._reply(channel, self._read_disk, *arguments)
                case "prune_disk", name, keys:
                    self._reply(channel, self.local.prune_disks, self._disk(name), keys)
                case request:
                    raise AssertionError(f"unknown request {request}")

    def _needs_anchor(self, fragment: int) -> bool:
        """A replica computes no delta, so it needs anchor and copies only to carry its steps."""
        is_sender = not self._sharding.sent.isdisjoint(self.local.names[fragment])
        return is_sender or self.local.opening.run.adoption.carry

    def _receive_slab(self, number: int, name: str, slab: Part) -> None:
        future = self._future(number)  # once: the training thread may release it meanwhile
        if not future.done():
            future.set_result(Handle({}))
        arrays = future.result().value
        if name not in arrays:
            arrays[name] = allocate_floats(self._sharding.parts[name].shape)
        self._sharding.receive(name, slab, arrays[name])

    def _stage(self, number: int) -> None:
        staged = Handle(self.local.stage(self._handles.pop(number).result().value))
        self._future(number).set_result(staged)

    def _store_checkpoint(self, number: int, learner: str, learner_step: int) -> dict[str, Any]:
        captured = self._await(number)
        [manifest] = self.local.store_checkpoint(self._store, captured, learner, learner_step, {})
        return manifest.model_dump()

    def _read_checkpoint(self, number: int, plain: list[tuple[str, Any]], is_own: bool) -> None:
        blobs = [(key, Manifest.model_validate(manifest)) for key, manifest in plain]
        self._future(number).set_result(self.local.read_checkpoint(self._store, blobs, is_own))

    def _write_checkpoint(
        self, name: str, number: int, learner: str, step: int
    ) -> tuple[dict[str, Any], bool]:
        disk, captured = self._disk(name), self._await(number)
        [manifest], is_durable = self.local.write_checkpoint(disk, captured, learner, step, {})
        return manifest.model_dump(), is_durable

    def _read_written(self, number: int, plain: list[tuple[str, Any]], name: str) -> None:
        blobs = [(key, Manifest.model_validate(manifest)) for key, manifest in plain]
        with SharedDisks(self._wire, self._disk(name), [key for key, _ in blobs]) as disks:
            self._future(number).set_result(self.local.read_checkpoint(disks, blobs, True))

    def _read_disk(self, name: str, key: str, start: int, stop: int) -> bytes:
        return bytes(self._disk(name).read(key, start, stop))

    def _disk(self, name: str) -> Disk:
        self.disk = self.disk or self._open_disk(name, self.local.opening)
        return self.disk

    def _reply(self, channel: Channel, function: Callable[..., Any], *arguments: Any) -> None:
        """Rank 0 raises a failure as its own, and so retries it or passes the checkpoint over."""
        group, error, result = self._wire.group, None, None
        try:
            result = function(*arguments)
        except Failure as failure:
            error = encode_error(failure, group.describe([group.rank]))
        self._wire.send(channel, [0], error, result)

    def _release(self, numbers: list[int]) -> None:
        for number in numbers:
            self._handles.pop(number, None)

    def _future(self, number: int) -> Future[Handle[Any]]:
        return self._handles.setdefault(number, Future())

    def _await(self, number: int) -> Handle[Any]:
        """Rank 0 may ask for a copy that this rank's training thread is still making."""
        return self._future(number).result(self.local.opening.run.times.orphan_seconds_max)
