"""A run's state at one position, whose tensors are rebuilt from the store on first use."""

from __future__ import annotations

import math
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from functools import lru_cache, partial
from pathlib import Path
from typing import Literal

import numpy as np
import numpy.typing as npt

from decodiloco.errors import BlobMissing, VersionLost
from decodiloco.merge.model_digest import model_digest
from decodiloco.merge.outer_steps.interface import STATE_PREFIX
from decodiloco.merge.versions import VersionReader, rebuilding_threads
from decodiloco.process.progress import Notify, ReportProgress, ignore_progress
from decodiloco.protocol.inputs_from_tape import InputsFromTape
from decodiloco.protocol.snapshot import state_digest
from decodiloco.protocol.state import RunState
from decodiloco.retention.lost_states import describe_lost_states
from decodiloco.retention.states import KeptStates
from decodiloco.store.blobs import BlobReader, BlobStore
from decodiloco.store.formats.tensors import TensorBlob, open_tensors, read_tensors
from decodiloco.store.keys import (
    AVERAGE_PREFIX,
    global_key,
    key_of_buffers,
    outer_key,
    residual_key,
)
from decodiloco.store.run.model_files import ModelFiles
from decodiloco.store.run.opening import Opening
from decodiloco.training.export.model import LazyTensor
from replay.state.blob_checks import CHUNK_ELEMENTS, check_layout
from replay.state.weights_file import save_weights
from replay.tape.horizon import NO_HORIZON
from replay.tape.source import TapeSource
from streams.events import (
    BuffersStored,
    EvaluationReported,
    RunClosed,
)
from streams.manifest import Manifest

Array = npt.NDArray[np.float32]

Kind = Literal["parameters", "momentum", "residual"]

_KEY_OF = {"parameters": global_key, "momentum": outer_key, "residual": residual_key}


@dataclass(frozen=True, slots=True)
class FoldStart:
    """Where a fold started: the position of its `snapshot`, or 0 for the first event.

    `named_at` is the event that names the snapshot. `agreed_at` is the newest merge whose state
    digest confirmed the fold, or 0.
    """

    snapshot: int = 0
    named_at: int = 0
    agreed_at: int = 0

    @property
    def description(self) -> str:
        if not self.snapshot:
            return "replayed from the first event; the whole chain is checked"
        agreed = (
            f"the merge at position {self.agreed_at} agrees"
            if self.agreed_at
            else "no later merge confirms it"
        )
        return (
            f"replayed from the snapshot of position {self.snapshot}, named at position "
            f"{self.named_at}; {agreed}"
        )

    told = description  # public under this name too, through `state_at(...).begun`


class StateAt:
    """A run after one position: the syncer's state, and its tensors, rebuilt on first use.

    `begun` is where the fold started. `source` is read again for the running statistics, and when a
    blob is missing.
    """

    def __init__(
        self,
        state: RunState,
        store: BlobStore,
        source: TapeSource,
        begun: FoldStart,
    ) -> None:
        """Wraps a replayed `state`; its tensors are read from `store` only when they are used."""
        self.begun = begun
        self._state = state
        self._store = store
        self._source = source
        self._versions = VersionReader(
            store, find_inputs=InputsFromTape(state.opening, source.envelopes)
        )
        self._fragments: list[BlobReader] = []  # the blobs of each, once rebuilt
        self._has_outer_state = False  # whether they include momentum and residual

    @property
    def run_state(self) -> RunState:
        """The folded events. Its fields are internal; `replay state --json` has stable names."""
        return self._state

    @property
    def run(self) -> str:
        """The run's name."""
        return self._state.run

    @property
    def position(self) -> int:
        """The last position that is in this state."""
        return self._state.position

    @property
    def step(self) -> int:
        """Merges so far."""
        return self._state.step

    @property
    def tokens(self) -> int:
        """Tokens trained so far, as reported by all learners."""
        return self._state.tokens

    @property
    def versions(self) -> tuple[int, ...]:
        """How many merges each fragment has had."""
        return self._state.versions

    @property
    def digest(self) -> str:
        """State digest v1 in hex: what a merge recorded next would carry as `state_digest`."""
        return state_digest(self._state).hex()

    @property
    def opening(self) -> Opening:
        """The run's settings and layout."""
        return self._state.opening

    @property
    def origin(self) -> dict[str, object]:
        """Run, position and step, as in the metadata of a model file."""
        return {"run": self.run, "position": self.position, "step": self.step}

    def model_files(self) -> ModelFiles:
        """The config, tokenizer and untrained tensors that are stored with the run."""
        return ModelFiles(self._store, self.opening.run)

    def model_digest(self) -> str:
        """The digest of the model in hex, as RunClosed and leaving learners carry it."""
        return model_digest(self._state.layout, self._tensors("parameters")).hex()

    def parameters(self) -> dict[str, Array]:
        """Every trained tensor by name: float32, shaped.

        Raises BlobMissing or BlobCorrupt, and BeyondHorizon if retention deleted the blobs.
        """
        return self._state.layout.join(self._tensors("parameters"))

    def momentum(self) -> dict[str, Array]:
        """The outer optimizer's momentum by tensor name: float32, shaped, zeros at version 0."""
        return self._state.layout.join(self._tensors("momentum"))

    def residual(self) -> dict[str, Array]:
        """What the patches so far lack of the outer steps, like `momentum`; zeros without any."""
        return self._state.layout.join(self._tensors("residual"))

    def rebuild(
        self, with_outer_state: bool = False, report_progress: ReportProgress = ignore_progress
    ) -> None:
        """Rebuilds the weights now, and perhaps momentum and residual, which takes longer."""
        has_enough = self._has_outer_state or not with_outer_state
        if self._fragments and has_enough:
            return
        names = [self._state.version_name(index) for index in range(len(self.versions))]
        read = self._versions.whole if with_outer_state else self._versions.weights
        fragments: list[BlobReader] = []
        pool = ThreadPoolExecutor(rebuilding_threads(), "rebuild")
        try:
            with self._explain_missing():
                for blobs in pool.map(read, names):
                    fragments.append(blobs)
                    report_progress(len(fragments), len(names))
        finally:
            pool.shutdown(wait=False, cancel_futures=True)
        self._fragments = fragments
        self._has_outer_state = with_outer_state

    def lazy_parameters(self) -> list[LazyTensor]:
        """The trained tensors in stored order, read on demand; a tied one under each name."""
        return self.lazy_tensors("parameters")

    def lazy_tensors(self, kind: Kind) -> list[LazyTensor]:
        """The tensors of one kind, read on demand; a tied one under each name.

        The momentum comes with the outer optimizer's further state.
        """
        layout = self._state.layout

        @lru_cache(maxsize=1)  # an open blob holds a chunk in memory
        def blob_of(fragment: int) -> TensorBlob | None:
            blob = self._open_blob(fragment, kind)
            if not blob:
                return None
            return blob.with_chunk_source(blob.read_chunk)  # its chunk is freed with it

        def elements(name: str) -> Iterator[Array]:
            for piece in layout.pieces_of(name):
                blob = blob_of(piece.fragment)
                if blob is None:
                    yield np.zeros(piece.elements, np.float32)
                    continue
                with self._explain_missing():  # a live run may delete the blob meanwhile
                    yield from blob.iter_elements(piece.name, CHUNK_ELEMENTS)

        tensors = [
            LazyTensor(name, tensor.shape, partial(elements, tensor.name))
            for tensor in sorted(layout.model_tensors, key=lambda tensor: tensor.fragment)
            for name in (tensor.name, *tensor.aliases)
        ]
        return [*tensors, *self._further_state()] if kind == "momentum" else tensors

    def running_statistics(self) -> tuple[int, dict[str, Array]]:
        """The stored running statistics (BatchNorm's, say) nearest to this merge, and their merge.

        The values are flat. Of several that are equally near, it takes those with the lowest
        validation loss. Evaluations after the run's close do not count, so the final model gets the
        first that were stored.
        """
        inherited = self._state.opening.buffers
        kept = KeptStates()
        losses = {}
        is_closed = False
        for envelope in self._source.envelopes():
            event = envelope.event
            is_closed |= isinstance(event, RunClosed)
            kept.add(envelope)
            if isinstance(event, EvaluationReported) and not is_closed:
                losses[event.speaker, event.step] = event.loss

        def distance_and_loss(buffers: BuffersStored) -> tuple[int, float]:
            loss = losses.get((buffers.speaker, buffers.step), math.inf)
            return abs(buffers.step - self.step), loss

        stored = [inherited] if inherited else []
        stored.extend(kept.statistics.values())
        nearest = min(stored, key=distance_and_loss, default=None)
        if nearest is None:
            return self.step, {}
        key = key_of_buffers(self.run, nearest)
        arrays = read_tensors(self._store, key, nearest.manifest)
        # The blob may also have arrays that are no part of the model.
        return nearest.step, {
            name: arrays[name] for name in arrays if not name.startswith(AVERAGE_PREFIX)
        }

    def lazy_statistics(self, note: Notify) -> list[LazyTensor]:
        """The running statistics as a state dict has them."""
        step, arrays = self.running_statistics()
        if arrays and step != self.step:
            note(
                f"the running statistics are those of merge {step}, the nearest that has any, and "
                "may not fit these weights"
            )
        tensors = []
        for name, flat in arrays.items():
            is_count = name.endswith("num_batches_tracked")  # stored as floats, like the rest
            array = flat.astype("int64").reshape(()) if is_count else flat
            tensors.append(LazyTensor(name, array.shape, partial(list, [array]), str(array.dtype)))
        return tensors

    def save(self, path: Path, note: Notify = lambda _: None) -> None:
        """Writes the parameters and running statistics to a safetensors file, atomically.

        A tied tensor is written under each name. `note` hears of another merge's statistics.
        """
        state = self._state
        # Looking for statistics reads the whole tape, and the built-in trainer stores none.
        # `speakers` are the senders of results, such as evaluations.
        has_evaluating_learner = bool(state.speakers.keys() & state.learners.keys())
        may_have_any = state.config.is_scripted or state.opening.buffers or has_evaluating_learner
        statistics = self.lazy_statistics(note) if may_have_any else []
        save_weights(path, [*self.lazy_parameters(), *statistics], self.origin)

    def close(self) -> None:
        """Closes the store."""
        self._versions.close()
        self._store.close()

    def _further_state(self) -> Iterator[LazyTensor]:
        """Yields the tensors that the outer optimizer keeps besides its momentum, read on demand.

        They are in the momentum's blobs, under names with STATE_PREFIX.
        """
        blobs = (self._open_blob(index, "momentum") for index in range(len(self.versions)))
        for blob in filter(None, blobs):
            for name in blob.names:
                if name.startswith(STATE_PREFIX):
                    elements = partial(blob.iter_elements, name, CHUNK_ELEMENTS)
                    yield LazyTensor(name, blob.shape(name), elements)

    def _tensors(self, kind: Kind) -> Iterator[tuple[str, Array]]:
        """Yields the name and values of each tensor piece, fragment by fragment."""
        layout = self._state.layout
        for fragment in range(layout.fragments):
            blob = self._open_blob(fragment, kind)
            for tensor in layout.tensors_of(fragment):
                if blob is None:
                    yield tensor.name, np.zeros(tensor.shape, np.float32)
                else:
                    yield tensor.name, blob.read(tensor.name)

    def _open_blob(self, fragment: int, kind: Kind) -> TensorBlob | None:
        """Opens a fragment's blob of one kind, rebuilding it if needed. None stands for zeros."""
        version = self._state.fragments[fragment]
        manifest: Manifest | None = getattr(version, kind)
        if manifest is None:
            return None
        self.rebuild(with_outer_state=kind != "parameters")
        key = _KEY_OF[kind](self.run, fragment, version.version, manifest)
        with self._explain_missing():
            blob = open_tensors(self._fragments[fragment], key, manifest)
        check_layout(blob, self._state.layout.tensors_of(fragment))
        return blob

    @contextmanager
    def _explain_missing(self) -> Iterator[None]:
        """Turns BlobMissing into an error that says whether retention deleted it or it was lost.

        For a loss, it also says which states of the model can no longer be rebuilt.
        """
        try:
            yield
        except BlobMissing as error:
            horizon = NO_HORIZON
            kept = KeptStates(self.opening.step)
            for envelope in self._source.envelopes():
                horizon = horizon.after(envelope)
                kept.add(envelope)
            if not kept.has(self.step):
                what = f"the model at position {self.position} (merge {self.step})"
                raise horizon.beyond_horizon(self.run, what, kept.describe()) from None
            if not isinstance(error, VersionLost):
                raise
            cost = describe_lost_states(
                self._store, self.run, self._source.envelopes(), error.fragment, error.version
            )
            raise BlobMissing(
                f"{error}. {cost}; copy the blob back, or use another merge"
            ) from None
