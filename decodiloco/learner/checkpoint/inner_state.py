"""One rank's shard of a learner's inner state: optimizers, untrained state, random states.

`InnerState` captures it for a checkpoint, reads it from one, and restores it; `format` says how it
is stored. Nothing here communicates with other ranks.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any
from weakref import WeakSet

import numpy as np
import torch
from blake3 import blake3
from torch import nn
from torch.optim import Optimizer

from decodiloco.errors import BlobCorrupt, DeviceFailed, ModelUnfit, warn
from decodiloco.fragments.part import is_dtensor, local_tensor
from decodiloco.fragments.trained_tensors import reshard, unwrapped_modules
from decodiloco.fragments.untrained import is_unchecked, running_statistics
from decodiloco.learner.checkpoint.capture import CapturedState, PinnedReserve
from decodiloco.learner.checkpoint.format import (
    MOMENT_PREFIX,
    NOTES,
    NOTES_BYTES_MAX,
    NOTES_DEPTH_MAX,
    PART_PREFIX,
    Notes,
    RawArrays,
    from_schema_1,
    to_schema_1,
)
from decodiloco.learner.checkpoint.optimizers import OptimizerState, empty_for, inner_optimizers
from decodiloco.learner.checkpoint.random_states import (
    RANDOM_PREFIX,
    RandomStates,
    capture_random,
    read_random,
)
from decodiloco.learner.checkpoint.reader import StateReader
from decodiloco.learner.checkpoint.writer import StateWriter
from decodiloco.learner.device_link import DeviceLink, compute_device, first_line, synchronize
from decodiloco.store.formats.tensors import RangeReader, TensorBlob, open_tensors
from streams.codec import pack, unpack
from streams.errors import Unreadable
from streams.manifest import Manifest
from streams.sanitize import describe_first_error, sanitize

_ADVICE = "use an optimizer whose state is tensors, numbers, strings, and lists and dicts of them"
_MALFORMED_ERRORS = (
    ArithmeticError,
    AttributeError,
    LookupError,
    RuntimeError,
    TypeError,
    ValueError,
    Unreadable,
)
"""What torch, numpy and Python raise for a malformed checkpoint."""

# A large tensor is watched through a sample, since a frozen base model is too costly to read whole.
SAMPLE_ELEMENTS = 4096
# Tensors up to this size are cheap enough to be hashed whole, and to be stored if they change.
SMALL_ELEMENTS = 2**18
_INCOMPLETE = object()


@dataclass(frozen=True, slots=True)
class LoadedState:
    """A checkpoint as read, for one `restore`.

    `extra` (its other arrays, on rank 0 only) and `model` are never taken from another learner.
    """

    optimizers: list[OptimizerState]
    random: RandomStates | None
    extra: RawArrays
    omitted: str  # the first state that its writer had to leave out, if any
    model: dict[str, Any] | None


class InnerState:
    """Captures, reads, restores and resets. All but `read` belong to the training thread.

    `parameters` are the tensors that the optimizers hold, by their names in the layout. State that
    cannot be stored raises ModelUnfit. If only a later step creates it, it is left out with a
    warning, so that training goes on.
    """

    def __init__(
        self,
        optimizers: Sequence[Optimizer],
        parameters: Mapping[str, torch.Tensor],
        rank: int = 0,
        ranks: int = 1,
        link: DeviceLink | None = None,
        model: ModelState | None = None,
    ) -> None:
        self._model = model or ModelState(torch.nn.Module())
        self._optimizers = inner_optimizers(optimizers, parameters)
        self._parameters = parameters
        first = next(iter(parameters.values()))
        self._link = link or DeviceLink(local_tensor(first).device)
        self._device = compute_device(first)
        self._reserve = PinnedReserve(self._link)
        self._captured: WeakSet[CapturedState] = WeakSet()  # checkpoints that are still in use
        self._is_hooked = False  # whether the last step of every optimizer called its hooks
        self._rank = rank
        self._ranks = ranks
        self._has_warned = False
        if omitted := self._describe()[1].omitted:
            raise ModelUnfit(f"{omitted[0]}; {_ADVICE}")

    def after_step(self) -> None:
        """Call it after each optimizer step, so that the next capture can run beside training."""
        for optimizer in self._optimizers:
            optimizer.gate.end_step()
        self._is_hooked = not any(optimizer.gate.is_bypassed for optimizer in self._optimizers)
        # The next checkpoint reuses the pinned memory of the last, which must be free by then.
        is_due = self._reserve.is_wanted and all(captured.is_spooled for captured in self._captured)
        if is_due and any(optimizer.state for optimizer in self._optimizers):
            self._reserve.prepare(self._describe()[1].tensors)

    def capture(self, is_last: bool = False) -> CapturedState:
        """Captures this rank's part of the state for a checkpoint; of replicas only the first does.

        The tensors are copied later, if no step follows (`is_last`) or a hook can hold the next one
        up.
        """
        notes, writer = self._describe()
        if writer.omitted and not self._has_warned:
            self._has_warned = True
            _warn_omitted("this learner's checkpoints are incomplete", writer.omitted[0])
        if described := self._model.describe(writer):
            notes["model"] = described
        arrays, notes["random"] = capture_random(self._device)
        arrays[NOTES] = np.frombuffer(pack(notes), np.uint8)
        captured = CapturedState(self._link, writer.tensors, arrays, self._reserve.take())
        self._captured.add(captured)
        for optimizer in self._optimizers:
            optimizer.gate.hold(captured.release)
        # Other devices, such as Apple's, must not be used by two threads.
        thread_safe = {torch.device("cpu"), *([self._link.device] if self._link.is_async else [])}
        is_thread_safe = all(tensor.device in thread_safe for tensor in writer.tensors.values())
        # The host may read paged state only while no kernel runs (`is_paged`), so it is copied now.
        if writer.has_paged:
            synchronize(self._device)
        may_copy_later = is_thread_safe and (is_last or self._is_hooked)
        if writer.has_paged or not may_copy_later:
            captured.release()
        return captured

    def read(
        self, store: RangeReader, blobs: Sequence[tuple[str, Manifest]], is_own: bool
    ) -> LoadedState:
        """Reads and checks this rank's parts of a checkpoint, and changes nothing.

        `blobs` are the keys and manifests of the writer's ranks, in order; their number and
        sharding may differ from ours. Raises the store's errors, or BlobCorrupt with the reason
        why the checkpoint is unusable, which is recorded in `LearnerJoined`.
        """
        opened = [open_tensors(store, key, manifest) for key, manifest in blobs]
        with _refuse_malformed():
            first = _read_notes(opened[0])
            described = self._optimizer_notes(first)
            reader = StateReader(opened)
            states = []
            for optimizer, notes in zip(self._optimizers, described, strict=True):
                for name in notes["state"]:
                    if notes["shapes"][name] != self._parameters[name].shape:
                        raise ValueError(f"{name} has shape {notes['shapes'][name]}")
                    if len(described) > 1 and name not in optimizer.parameters:
                        raise ValueError(f"{name} belongs to another of the optimizers")
                states.append(reader.build(optimizer, notes))
                optimizer.check(states[-1])
            model = self._model.build(reader, first.get("model", {})) if is_own else None
            reader.fill()
            # Borrowed random states would make two learners draw the same numbers, and the states
            # of another number of ranks cannot be assigned to ours.
            has_random = is_own and len(opened) == self._ranks
            random = self._read_random(opened[self._rank]) if has_random else None
            extra = _read_extra(opened[0]) if is_own and self._rank == 0 else {}
        omitted = sanitize(str(first.get("omitted", ""))[:300])
        return LoadedState(states, random, extra, omitted, model)

    def restore(self, loaded: LoadedState) -> None:
        """Hands the loaded tensors to the optimizers. Raises BlobCorrupt after rolling back."""
        for optimizer in self._optimizers:
            optimizer.gate.open()
        before = [optimizer.get() for optimizer in self._optimizers]
        try:
            with _refuse_malformed():
                for optimizer, state in zip(self._optimizers, loaded.optimizers, strict=True):
                    optimizer.set(state)
                    optimizer.validate()
                if loaded.random is not None:
                    loaded.random.restore(self._device)
                if loaded.model is not None:
                    self._model.restore(loaded.model)
        except BaseException:
            for optimizer, state in zip(self._optimizers, before, strict=True):
                optimizer.set(state)
            raise
        for optimizer, state in zip(self._optimizers, before, strict=True):
            with _refuse_malformed():  # it may run out of memory
                optimizer.place(state)
        if loaded.omitted:
            _warn_omitted("the restored checkpoint is incomplete", loaded.omitted)

    def reset(self) -> None:
        """Gives every optimizer fresh state. Call it after the parameters are healed."""
        for optimizer in self._optimizers:
            optimizer.gate.open()
        for optimizer in self._optimizers:
            optimizer.reset()

    def _describe(self) -> tuple[Notes, StateWriter]:
        """The notes of the optimizers, in the oldest schema that fits, and their writer."""
        writer = StateWriter(self._rank)
        described = []
        for optimizer in self._optimizers:
            optimizer.find_parameters()
            described.append(writer.describe(optimizer))
        if self._rank:  # only rank 0's notes describe the optimizers
            return {"schema": 2}, writer
        if writer.omitted:
            return {"schema": 2, "optimizers": described, "omitted": writer.omitted[0]}, writer
        notes = None if writer.has_parts else to_schema_1(described)
        return notes or {"schema": 2, "optimizers": described}, writer

    def _optimizer_notes(self, notes: Notes) -> list[Notes]:
        """Each optimizer's notes in schema 2. Raises BlobCorrupt if they are of other kinds."""
        kinds = [optimizer.kind for optimizer in self._optimizers]
        if notes["schema"] == 1 and [notes["optimizer"]] == kinds:
            return [from_schema_1(notes, self._parameters)]
        if notes["schema"] == 2 and [stored["kind"] for stored in notes["optimizers"]] == kinds:
            return list(notes["optimizers"])
        raise BlobCorrupt("moments of another kind of optimizer")

    def _read_random(self, blob: TensorBlob) -> RandomStates:
        """The random states in one rank's blob."""
        names = [name for name in blob.names if name.startswith(RANDOM_PREFIX)]
        arrays = {name: blob.read_raw(name) for name in names}
        return read_random(arrays, _read_notes(blob)["random"], self._device)


def _warn_omitted(what: str, problem: str) -> None:
    warn(f"{what}: {problem}. Such parameters restart with fresh state; {_ADVICE}")


def _read_notes(blob: TensorBlob) -> Notes:
    """Decodes the notes of one rank's blob, within limits on their size and depth."""
    if blob.size_bytes(NOTES) > NOTES_BYTES_MAX:
        raise ValueError(f"notes of {blob.size_bytes(NOTES)} bytes")
    notes: Notes = unpack(blob.read_raw(NOTES).tobytes(), NOTES_BYTES_MAX, NOTES_DEPTH_MAX)
    return notes


def _read_extra(blob: TensorBlob) -> RawArrays:
    """The arrays that others have added to the checkpoint, such as residuals."""
    ours = (MOMENT_PREFIX, PART_PREFIX, RANDOM_PREFIX, NOTES)
    return {name: blob.read_raw(name) for name in blob.names if not name.startswith(ours)}


@contextmanager
def _refuse_malformed() -> Iterator[None]:
    """Turns the errors that a malformed checkpoint causes in the block into BlobCorrupt.

    A lack of memory becomes DeviceFailed instead.
    """
    try:
        yield
    except _MALFORMED_ERRORS as error:
        if isinstance(error, torch.OutOfMemoryError) or "can't allocate memory" in str(error):
            raise DeviceFailed(  # an older checkpoint would not fit either
                f"too little memory to restore this learner's checkpoint ({first_line(error)}); "
                "stop what else uses the GPU or the host, and start the learner again"
            ) from error
        detail = describe_first_error(error)
        raise BlobCorrupt(f"a checkpoint that does not fit this model: {detail}") from None


class ModelState:
    """What training changes in a model besides the trained parameters, by name.

    That is extra state, and buffers and frozen parameters from the checkpoint at which their values
    are no longer those of the join. Version counters would miss a write through `.data`, as most
    EMAs make. Buffers outside the state dict are caches by torch's convention, and do not count.
    Each problem is one warning.
    """

    def __init__(self, model: nn.Module, unchecked: Sequence[str] = (), state: Any = None) -> None:
        has_state = state and (state.entries or state.plateaus)
        self._registered = {"the `state` of join": state} if has_state else {}
        self.is_late = False  # the run had merges at the join
        self._is_restored = False
        self._model = model
        self._unchecked = unchecked  # `run.unchecked_tensors`
        # The shape of each trained parameter, by its id.
        self._trained = {
            id(parameter): parameter.shape
            for parameter in model.parameters()
            if parameter.requires_grad
        }
        self._changed = set(running_statistics(model))  # known without waiting for a device
        # The fingerprints at the join.
        self._joined = {name: fingerprint(tensor) for name, tensor in self._watched()}
        self._warnings: set[str] = set()

    def describe(self, writer: StateWriter) -> Notes:
        """The notes of what training has changed. Warns of what is left out, or is not merged.

        The writer gets copies, since the next forward pass may write to the tensors.
        """
        newly_changed = [name for name, tensor in self._watched() if self._differs(name, tensor)]
        self._changed.update(newly_changed)
        values: dict[str, Any] = {
            name: tensor for name, tensor in self._tensors() if name in self._changed
        }
        large = [name for name, tensor in values.items() if self._is_large_frozen(name, tensor)]
        problem = "and checkpoints leave it out for its size; list it in run.unchecked_tensors"
        self._warn(large, f"changes in training, {problem} to keep it")
        values |= {
            name: owner.get_extra_state() for name, owner in self._with_extra_state().items()
        }
        notes = {}
        unfit = []
        for name in (name for name in values if name not in large):
            try:
                described = writer.copy_of(values[name], name)
                # One entry must not fill the notes, which would make the whole checkpoint
                # unreadable.
                if len(pack(described)) > NOTES_BYTES_MAX // 16:
                    raise ValueError("too large")
                notes[name] = described
            except ModelUnfit, OverflowError, ValueError:
                unfit.append(name)
        self._warn(
            unfit, "is lost at a restart: a checkpoint holds tensors, numbers, lists and dicts"
        )
        if self.is_late and not self._is_restored:
            problem = "but no checkpoint of this learner had it: it began with the script's values"
            self._warn(newly_changed, f"changes in training, {problem}")
        self._warn(
            [
                name
                for name in newly_changed
                if name in notes and not is_unchecked(name, self._unchecked)
            ],
            "changes in training. Each learner keeps its own in its checkpoints; it is neither "
            "merged nor exported, so save it from your script",
        )
        return notes

    def build(self, reader: StateReader, notes: Notes) -> dict[str, Any]:
        """The values that the notes describe; `_INCOMPLETE` where a rank's part is missing."""
        tensors = dict(self._tensors())
        values = dict[str, Any]()
        for name, described in notes.items():
            like = tensors.get(name, torch.empty(0, device="cpu"))
            try:
                values[name] = reader.value(described, partial(empty_for, like, device="cpu"))
            except ValueError:
                values[name] = _INCOMPLETE
        return values

    def restore(self, values: Mapping[str, Any]) -> None:
        """Writes the values from `build` into the model, in place where the shape allows it."""
        tensors = dict(self._tensors())
        extra = self._with_extra_state()
        lost = []
        modules = dict(unwrapped_modules(self._model))
        for name, value in values.items():
            live = tensors.get(name)
            key = name.rpartition(".")[2]
            buffers = modules.get(name.removesuffix(key), nn.Module())._buffers
            if name in extra and value is not _INCOMPLETE:
                extra[name].set_extra_state(value)
            elif not isinstance(value, torch.Tensor) or local_tensor(value).isnan().any():
                lost.append(name)
            elif live is not None and live.shape == value.shape and not _is_promoted(live, value):
                local_tensor(live).copy_(local_tensor(value))
            elif key in buffers:  # it has grown or widened, or a step has created it
                buffers[key] = value.to(next(self._model.parameters()).device)
            else:
                lost.append(name)
        self._changed.update(values.keys() - lost)
        self._is_restored = True
        self._warn(lost, "of the checkpoint does not fit or is NaN, and keeps the script's values")

    def _differs(self, name: str, tensor: torch.Tensor) -> bool:
        """Whether the tensor has other values than at the join. A mere cast does not count."""
        now = fingerprint(tensor)
        dtype = self._joined[name][0] if name in self._joined else now[0]
        if dtype != now[0]:
            # A cast is no training. After one to a wider type, the narrower holds all values.
            values = local_tensor(tensor)
            if isinstance(tensor, nn.Parameter) or values.to(dtype).to(values).equal(values):
                self._joined[name] = now
        return self._joined.get(name) != now

    def _is_large_frozen(self, name: str, tensor: torch.Tensor) -> bool:
        """Whether this is a large frozen parameter, which checkpoints omit even if it changes.

        Merging an adapter in and out again rounds the whole base model, which must not be stored.
        """
        is_small = tensor.numel() <= SMALL_ELEMENTS or tensor.shape in self._trained.values()
        is_kept = is_small or is_unchecked(name, self._unchecked)
        return isinstance(tensor, nn.Parameter) and not is_kept

    def _watched(self) -> list[tuple[str, torch.Tensor]]:
        """The untrained tensors that are not yet known to have changed."""
        return [(name, tensor) for name, tensor in self._tensors() if name not in self._changed]

    def _tensors(self) -> Iterator[tuple[str, torch.Tensor]]:
        """The untrained tensors, tied ones once.

        Subclasses other than DTensor are skipped, since quantizers rearrange their own parameters.
        """
        reshard(self._model)
        seen = set(self._trained)
        for prefix, module in unwrapped_modules(self._model):
            caches = getattr(module, "_non_persistent_buffers_set", ())
            for key, tensor in (*module._parameters.items(), *module._buffers.items()):
                if tensor is None or id(tensor) in seen or key in caches:
                    continue
                seen.add(id(tensor))
                if type(tensor) in (torch.Tensor, nn.Parameter) or is_dtensor(tensor):
                    yield prefix + key, tensor

    def _with_extra_state(self) -> dict[str, Any]:
        """The registered state, and the modules that can both get and set extra state, by name."""
        return self._registered | {
            f"{prefix}get_extra_state()": module
            for prefix, module in unwrapped_modules(self._model)
            if type(module).get_extra_state is not nn.Module.get_extra_state
            and type(module).set_extra_state is not nn.Module.set_extra_state
        }

    def _warn(self, names: Sequence[str], problem: str) -> None:
        """Warns of each problem once, with the first of these names."""
        if names and problem not in self._warnings:
            self._warnings.add(problem)
            warn(f"{sanitize(names[0][:300])} ({len(names)} in all) {problem}")


def _is_promoted(live: torch.Tensor, stored: torch.Tensor) -> bool:
    """Whether training has widened a buffer's dtype, so that copying into it would truncate.

    For example, `x = 0.9 * x + loss` turns a buffer of integers into floats.
    """
    is_wider = torch.promote_types(live.dtype, stored.dtype) != live.dtype
    return is_wider and not isinstance(live, nn.Parameter)


def fingerprint(tensor: torch.Tensor) -> tuple[torch.dtype, bytes]:
    """The dtype, and a digest of this rank's part: of all values, or a sample of a large one."""
    local = local_tensor(tensor)
    if local.is_meta or local.is_nested or local.is_quantized or local.layout != torch.strided:
        return tensor.dtype, b"%d" % tensor._version
    flat = local.reshape(-1)
    if len(flat) > SMALL_ELEMENTS:
        # An odd stride meets every column of a matrix whose width is a power of two.
        flat = flat[:: len(flat) // SAMPLE_ELEMENTS | 1]
    host = torch.empty(len(flat), dtype=flat.dtype, device="cpu").copy_(flat)
    return tensor.dtype, blake3(host.view(torch.uint8).numpy().data).digest(16)
