"""Everything that a learner does to the tensors of one process. Knows nothing of the tape.

`copy` takes a fragment to host memory, and `encode_delta` encodes its anchor minus that copy.
`patch` or `download` puts a merged version into host memory, and `adopt` applies it to the live
tensors.

Under several ranks each has a `LearnerTensors` for its shards, and `ranks.tensors` drives them all.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from threading import Lock

import numpy as np
import torch

from decodiloco.fragments.part import local_piece, local_tensor, part_in_piece, part_of, read_local
from decodiloco.fragments.trained_tensors import reshard, sharded_modules
from decodiloco.fragments.untrained import running_statistics
from decodiloco.learner.batch_norm.estimation import StatisticsEstimator
from decodiloco.learner.checkpoint.capture import CapturedState
from decodiloco.learner.checkpoint.format import NamedArrays
from decodiloco.learner.checkpoint.inner_state import InnerState, LoadedState, ModelState
from decodiloco.learner.device_link import DeviceLink, HostTensors, Tensors, formats_of
from decodiloco.learner.disk import Disk
from decodiloco.learner.machine.residuals import EncodedResidual
from decodiloco.learner.tensors.anchors import Anchors, HostCopy
from decodiloco.learner.tensors.delta import encode_delta
from decodiloco.learner.tensors.masters import (
    HiddenMasterWatch,
    RegisteredCopies,
    keeping_masters,
    optimized_tensors,
    optimizer_keys,
)
from decodiloco.learner.tensors.share import SLAB_ELEMENTS, Shards, Share, encoding_threads
from decodiloco.learner.tensors.user_model import AdoptedParameters, ParameterGuard, UserModel
from decodiloco.learner.tensors.version_part import (
    PartLayout,
    Patch,
    Version,
    VersionPart,
    folder_of,
    read_slabs,
)
from decodiloco.process.resources import usable_cores
from decodiloco.store.blobs import BlobStore
from decodiloco.store.formats.tensors import Floats, PreparedBlob, RangeReader, TensorBlob
from decodiloco.store.keys import checkpoint_key, prefixes_of
from decodiloco.store.run.opening import Opening
from streams.manifest import Manifest

Bases = Sequence[tuple[Version, Sequence[TensorBlob]]]
"""For each rank, the version on its disk and the patches since, oldest first."""


@dataclass(eq=False)
class Handle[T]:
    """A value of this rank. Other ranks keep theirs under `number` while this object lives."""

    value: T
    number: int = 0


class LearnerTensors:
    """The live parameters, their anchors and the optimizers' state.

    Without `shards`, this process computes the deltas of every tensor whole; see `ranks.sharding`.
    """

    def __init__(self, opening: Opening, model: UserModel, shards: Shards | None = None) -> None:
        self.opening = opening
        rank = 0 if shards is None else shards.rank
        self.ranks = 1 if shards is None else shards.ranks
        self.threads = encoding_threads(usable_cores(), self.ranks)
        self.parameters = model.parameters_in(opening)
        self.shapes = [
            {tensor.name: tensor.shape for tensor in opening.layout.tensors_of(fragment)}
            for fragment in range(opening.layout.fragments)
        ]
        self._shards = shards
        whole = {entry.name: Share.whole(entry.shape) for entry in opening.layout.tensors}
        own = whole if shards is None else shards.own
        # By fragment, how this rank's shards lie in a blob.
        self.parts = [
            PartLayout({name: own[name] for name in shapes if name in own}, shapes)
            for shapes in self.shapes
        ]
        self.model = model
        model.warn_of_split_rows(opening.layout)
        self._entries = {entry.name: entry for entry in opening.layout.tensors}
        # Where each shard lies in the part that this rank holds.
        self._indices = {name: self._index_of(name, shard) for name, shard in own.items()}
        # By name, the master or else the parameter.
        self._optimized = optimized_tensors(model, self.parameters)
        keys = optimizer_keys(model, self.parameters)
        devices = {local_tensor(tensor).device for tensor in self._optimized.values()}
        # With only some masters on the host, every copy blocks.
        self._link = DeviceLink(devices.pop() if len(devices) == 1 else torch.device("cpu"))
        self._state_copies = RegisteredCopies(model)
        unchecked = opening.run.unchecked_tensors
        self.model_state = ModelState(model.module, unchecked, model.state)
        self._inner_state = InnerState(
            model.optimizers, keys, rank, self.ranks, self._link, self.model_state
        )
        self._anchors = Anchors(opening.run.adoption, self._link)
        self._sharded_root = sharded_modules(model.module)[:1]  # the outermost FSDP2 module, if any
        self._formats = [formats_of(self._live(fragment)) for fragment in range(len(self.shapes))]
        self._link.reserve(self._formats)
        # 16-bit weights are patched in a float32 copy, so large fragments take turns.
        is_wide = all(tensor.dtype == torch.float32 for tensor in self._optimized.values())
        self._patching = nullcontext() if is_wide else Lock()
        self._guard = ParameterGuard(model.module, self.parameters, model.optimizers, unchecked)
        self._watch = HiddenMasterWatch(model, self.parameters)
        self._own: list[HostTensors] = []  # by fragment, while the merged model is shown
        self._own_statistics: list[tuple[torch.Tensor, torch.Tensor]] = []  # likewise
        self._estimator: StatisticsEstimator | None = None
        if opening.run.adapt_batch_norm and opening.run.is_scripted and not rank:
            self._estimator = StatisticsEstimator(model.module, model.hooks, self.ranks)

    # On the training thread, between two steps.

    def check(self) -> None:
        """Checks that the model and its device are still sound. Call it after each optimizer step.

        Raises ModelUnfit if parameters were replaced or merged weights were undone, and
        DeviceFailed.
        """
        if self._link.failure is not None:
            raise self._link.failure
        self._state_copies.after_step()
        self._guard.check()
        self._watch.check()
        self._inner_state.after_step()
        if self._estimator is not None:
            self._estimator.after_step()

    def copy(self, fragment: int, learner_step: int) -> Handle[HostCopy]:
        """Copies a fragment to host memory."""
        return Handle(self._anchors.copy(self._live(fragment), fragment, learner_step))

    def retain_copies(self, learner_steps: Sequence[Collection[int]]) -> None:
        """Under carry, keeps only the copies of these steps, by fragment."""
        for fragment, steps in enumerate(learner_steps):
            self._anchors.retain_copies(fragment, steps)

    def adopt(
        self, fragment: int, version: Handle[HostTensors], merged_step: int | None, overwrite: bool
    ) -> None:
        """Applies a merged version of a fragment to the masters and the parameters.

        With `overwrite` it replaces them whatever `run.adoption` says. See `Anchors.adopt` for
        `merged_step`.
        """
        pieces = self.opening.layout.tensors_of(fragment)
        held = self._held(fragment)
        live = self._own_of(held)
        names = tuple(piece.model_name for piece in pieces)
        self._watch.before_applying(names)
        with self._state_copies.following((self.parameters[name] for name in names), overwrite):
            if overwrite:
                self._anchors.load(live, fragment, version.value)
            else:
                self._anchors.adopt(live, fragment, version.value, merged_step)
            self._spread(held)
            for name, piece in zip(names, pieces, strict=True):
                if self._optimized[name] is not self.parameters[name]:
                    local_piece(self.parameters[name], piece).copy_(held[piece.name])
        self._call_on_adopt(fragment)
        self._watch.after_applying()
        for module in self._sharded_root:  # its all-gather would wait only for the user's event
            module.set_post_optim_event(None)

    def show_merged(self, versions: Mapping[int, Handle[HostTensors]]) -> None:
        """Puts these versions, and the other fragments' anchors, into the parameters.

        The learner's own values wait in host memory until `show_own`, and so do its statistics.
        """
        reshard(self.model.module)
        for index in range(len(self.shapes)):
            self._own.append(self._link.to_host(self._own_of(self._shown(index))))
            merged = versions[index].value if index in versions else self._anchors.of(index)
            self._show(index, merged)
        if self._estimator is not None:
            self._own_statistics = self._estimator.estimate()

    def show_own(self) -> None:
        """Gives the parameters back the values that they had before `show_merged`."""
        reshard(self.model.module)
        while self._own:
            self._show(len(self._own) - 1, self._own.pop())
        while self._own_statistics:
            live, values = self._own_statistics.pop()
            live.data.copy_(values)

    def estimate_final_statistics(self) -> None:
        """Fits the running statistics to the final weights, which the model holds."""
        if self._estimator is not None:
            self._estimator.estimate()

    def unhook(self) -> None:
        """Removes the hooks from the model, once it trains no more."""
        self.model.hooks.close()
        if self._estimator is not None:
            self._estimator.close()

    def statistics(self, with_averages: bool) -> dict[str, torch.Tensor]:
        """The live running statistics, and perhaps the averages that the script has registered."""
        averages = self.model.state.averages() if with_averages else {}
        return running_statistics(self.model.module) | averages

    def write_statistics(self, values: Mapping[str, bytes]) -> None:
        """Sets running statistics and averages from their float32 bytes."""
        live = self.statistics(with_averages=True)
        for name, payload in values.items():
            flat = torch.tensor(np.frombuffer(payload, np.float32))
            live[name].copy_(flat.view(live[name].shape))

    def reset_optimizers(self) -> None:
        """Gives the optimizers fresh state."""
        with keeping_masters(self.model):
            self._inner_state.reset()

    def capture(self, is_last: bool = False) -> Handle[CapturedState]:
        """Captures the optimizers' state for a checkpoint; see `InnerState.capture`."""
        return Handle(self._inner_state.capture(is_last))

    def restore(self, loaded: Handle[LoadedState]) -> None:
        """Installs a checkpoint. Raises BlobCorrupt if the optimizers refuse it."""
        with keeping_masters(self.model):
            self._inner_state.restore(loaded.value)
        for fragment in range(len(self.shapes)):  # it may have brought old copies of the parameters
            self._call_on_adopt(fragment)

    def read(self, name: str) -> Floats:
        """A copy of this rank's shard of one entry of the layout."""
        entry = self._entries[name]
        held = local_piece(self.parameters[entry.model_name], entry)
        return read_local(self._own_of({name: held})[name])

    def keep_if_live(self, disk: Disk, fragment: int, version: Version) -> bool:
        """Puts a version on the disk if the live parameters have it; returns whether they do."""
        if not self.parts[fragment].is_whole:
            return False
        part = self.begin_version(fragment, version)
        for name in self.shapes[fragment]:
            values = self.read(name).reshape(-1)
            part.put(name, range(len(values)), values)
        if not part.has_its_digest():
            return False
        part.finish(disk)
        return True

    # On any thread.

    def encode_delta(
        self,
        fragment: int,
        copy: Handle[HostCopy],
        codec: str,
        residuals: Sequence[EncodedResidual] | None,
        with_activity: bool = False,
    ) -> tuple[PreparedBlob, EncodedResidual | None]:
        """Encodes a copy's delta in this codec; returns its blob and its new residual."""
        return encode_delta(copy.value, codec, residuals, with_activity, self.threads)

    def ages_on_disks(
        self, disk: Disk, fragment: int, by_age: Sequence[Version]
    ) -> list[int] | None:
        """For each rank, the index of the first of these versions on its disk.

        None if a rank has none of them.
        """
        age = self.parts[fragment].age_on(disk, by_age)
        return None if age is None else [age]

    def patch(
        self, disk: Disk, fragment: int, bases: Bases, version: Version
    ) -> Handle[HostTensors] | None:
        """Stages a version by patching each rank's base; None if a base or a patch is bad."""
        [(base, patches)] = bases
        staged = self.patch_own(
            disk, fragment, base, [patch.read_elements for patch in patches], version
        )
        return None if staged is None else Handle(staged)

    def patch_own(
        self, disk: Disk, fragment: int, base: Version, patches: Sequence[Patch], version: Version
    ) -> HostTensors | None:
        """Stages this rank's shards of a version from `base`; None if that or a patch is bad."""
        if not self.parts[fragment].shards:
            return HostTensors()
        anchor = self._anchors.holding(fragment, base.key)
        if anchor is not None and not patches:  # a healing and the run's end ask for all again
            return anchor
        is_large = self.parts[fragment].elements > SLAB_ELEMENTS
        with self._patching if is_large else nullcontext():
            return self.begin_version(fragment, version).patch(disk, base, anchor, patches)

    def download(
        self, store: RangeReader, fragment: int, version: Version, disk: Disk | None
    ) -> Handle[HostTensors]:
        """Downloads and stages a whole version. On the `disk` it replaces its fragment's others."""
        part = self.begin_version(fragment, version, disk)
        for slab in read_slabs(store, version, self.shapes[fragment], SLAB_ELEMENTS):
            part.put(*slab)
        return Handle(part.finish(disk))

    def begin_version(
        self, fragment: int, version: Version, cleared: Disk | None = None
    ) -> VersionPart:
        """Allocates room for a version. The disk `cleared` loses its versions of the fragment."""
        if cleared is not None:
            cleared.keep_only(folder_of(version.key), ())
        staged = self._anchors.allocate(self._formats[fragment])
        becomes_anchor = not self.opening.run.adoption.alpha  # otherwise a blend does
        return VersionPart(self.parts[fragment], version, staged, self.threads, becomes_anchor)

    def save_checkpoint(
        self,
        place: BlobStore | Disk,
        captured: Handle[CapturedState],
        learner: str,
        learner_step: int,
        arrays: NamedArrays,
    ) -> tuple[tuple[Manifest, ...], bool]:
        """Saves one blob per rank, to the store or to each rank's disk.

        Returns their manifests, and whether all are durable. The first blob also holds these
        `arrays`.
        """
        extra = dict(arrays)
        key_of = partial(checkpoint_key, self.opening.run.name, learner, learner_step)
        if not isinstance(place, Disk):
            return (captured.value.store(place, key_of, extra),), True
        encoded = captured.value.encode(extra, is_brief=True)
        is_durable = place.put(key_of(encoded.manifest), encoded.parts)
        # It may be held for long, so it is spooled, which frees the pinned memory.
        if not is_durable:
            place.hold(key_of(encoded.manifest), captured.value.encode(extra).parts)
        return (encoded.manifest,), is_durable

    def read_checkpoint(
        self, place: RangeReader, blobs: Sequence[tuple[str, Manifest]], is_own: bool
    ) -> Handle[LoadedState]:
        """Reads and checks a checkpoint, from the store or the disks. Raises BlobCorrupt."""
        return Handle(self._inner_state.read(place, blobs, is_own))

    def disk_of(self, disk: Disk, rank: int) -> RangeReader:
        """The disk of a rank; `disk` is this one's."""
        return disk

    def prune_disks(self, disk: Disk, keys: Sequence[str]) -> None:
        """Deletes all other checkpoints from each rank's disk."""
        disk.keep_only(prefixes_of(self.opening.run.name)["checkpoint"], keys)

    def _call_on_adopt(self, fragment: int) -> None:
        """Calls the user's `on_adopt` hook, if there is one, with a fragment's parameters."""
        if self.model.on_adopt is not None:
            with torch.no_grad():
                pieces = self.opening.layout.tensors_of(fragment)
                self.model.on_adopt(AdoptedParameters(self.parameters, pieces))

    def _show(self, fragment: int, values: HostTensors) -> None:
        """Writes these values of this rank's shards into the parameters of all replicas."""
        shown = self._shown(fragment)
        own = self._own_of(shown)
        for name, tensor in self._link.to_device(values).items():
            own[name].copy_(tensor)
        self._spread(shown)

    def _spread(self, held: Tensors) -> None:
        """Gives ranks that hold the same tensors each other's shards of them."""
        if self._shards is not None:
            self._shards.spread(held)

    def _index_of(self, name: str, shard: Share) -> tuple[slice, ...]:
        """Selects a shard from the part that this rank holds; empty if it is all of that."""
        entry = self._entries[name]
        held = part_in_piece(part_of(self.parameters[entry.model_name]), entry)
        return () if shard.part == held else shard.part.within(held).slices

    def _own_of(self, held: Tensors) -> Tensors:
        """Views of the shards that this rank owns, within the tensors that it holds."""
        indices = ((name, self._indices[name]) for name in held if name in self._indices)
        return {name: held[name][index] if index else held[name] for name, index in indices}

    def _shown(self, fragment: int) -> dict[str, torch.Tensor]:
        """This rank's part of a fragment's parameters, which a forward pass reads."""
        pieces = self.opening.layout.tensors_of(fragment)
        return {
            piece.name: local_piece(self.parameters[piece.model_name], piece) for piece in pieces
        }

    def _live(self, fragment: int) -> Tensors:
        """The shards of a fragment that this rank owns, in the tensors that are optimized."""
        return self._own_of(self._held(fragment))

    def _held(self, fragment: int) -> dict[str, torch.Tensor]:
        """This rank's part of a fragment in the tensors that are optimized: masters, if any."""
        pieces = self.opening.layout.tensors_of(fragment)
        return {
            piece.name: local_piece(self._optimized[piece.model_name], piece) for piece in pieces
        }
