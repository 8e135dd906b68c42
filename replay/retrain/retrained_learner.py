"""Retrains one incarnation with the production training code, and yields the recomputed blobs.

Tape order and comparisons are the caller's concern.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass

import torch

from decodiloco.config.changes import settings_at
from decodiloco.config.rate_schedule import learning_rate
from decodiloco.fragments.part import local_piece
from decodiloco.fragments.trained_tensors import layout_difference, trained_tensors
from decodiloco.learner.checkpoint.format import RawArrays
from decodiloco.learner.checkpoint.inner_state import InnerState
from decodiloco.learner.device_link import DeviceLink, HostTensors, formats_of
from decodiloco.learner.machine.residuals import residuals_to_arrays
from decodiloco.learner.machine.state import MergeProgress
from decodiloco.learner.tensors.anchors import Anchors, Arrays
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.formats.tensors import PreparedBlob, encode_raw, read_raw
from decodiloco.store.run.opening import Opening
from decodiloco.training.text.shards import Cursor
from decodiloco.training.trainer import seed_random_states
from replay.retrain.delta_encoder import DeltaEncoder
from replay.retrain.history import BatchSizes, IncarnationHistory, StepBoundary, TrainingHistory
from replay.retrain.workload import InnerLoop, Workload
from streams.codec import unpack
from streams.errors import Unreadable, UsageError
from streams.event_parts import CURSOR_BYTES_MAX
from streams.events import CheckpointStored, DeltaOffered

_KEY = "checkpoint"

TakeVersion = Callable[[int, int], Arrays]
"""Returns the tensors of (fragment, version) and consumes one use of them."""


@dataclass(frozen=True, slots=True)
class RunContext:
    """State shared by all incarnations."""

    opening: Opening
    workload: Workload
    history: TrainingHistory
    take_version: TakeVersion
    encoder: DeltaEncoder

    def __post_init__(self) -> None:
        """Raises UsageError if the run does not train the workload's model."""
        run = self.opening.run
        built_in = trained_tensors(self.workload.model())
        difference = layout_difference(built_in.layout(run), self.opening.layout)
        if difference is not None:
            raise UsageError(
                f"run {run.name} trains a custom model ({difference}); pass its script after `--`"
            )


@dataclass(frozen=True, slots=True)
class RecomputedDelta:
    """The delta for the offer at `position`."""

    position: int
    offer: DeltaOffered
    encoded: PreparedBlob
    cursor: Cursor


@dataclass(frozen=True, slots=True)
class RecomputedCheckpoint:
    """The checkpoint at `position`. `is_fully_reported`: the tape has all earlier adoptions."""

    position: int
    stored: CheckpointStored
    encoded: PreparedBlob
    arrays: RawArrays
    is_fully_reported: bool


RecomputedBlob = RecomputedDelta | RecomputedCheckpoint


class RetrainedLearner:
    """The model, optimizer and data cursor of one incarnation."""

    def __init__(
        self, incarnation: IncarnationHistory, context: RunContext, moments: RawArrays | None
    ) -> None:
        """Rebuilds a learner as it was when it joined: its model, optimizer and data position.

        `moments` is the optimizer state from its checkpoint; None for a fresh optimizer.
        """
        run = context.opening.run
        joined = incarnation.joined
        self.incarnation = incarnation
        self.step = joined.learner_step
        self.adoptions = 0
        self._context = context
        self._loop = _resumed_loop(incarnation, context)
        parameters = trained_tensors(self._loop.model).tensors
        self._inner = InnerState([self._loop.optimizer], parameters)
        layout = context.opening.layout
        self._live = [  # the parameters of each fragment
            {piece.name: local_piece(parameters[piece.model_name], piece) for piece in tensors}
            for tensors in map(layout.tensors_of, range(layout.fragments))
        ]
        # Holds each fragment's last merged version, from which its deltas are measured.
        self._anchors = Anchors(run.adoption, DeviceLink(torch.device("cpu")))
        self._batch_sizes = BatchSizes(
            incarnation.tokens_by_step, run.model.context, run.training.batch_sequences
        )
        self._progress = MergeProgress()
        for fragment, version in enumerate(joined.versions):
            self._anchors.load(self._live[fragment], fragment, self._version(fragment, version))
            self._progress = self._progress.later(context.history.progress_at(fragment, version))
        if moments is not None:
            self.load_moments(moments)

    def load_moments(self, moments: RawArrays) -> None:
        """Loads optimizer state. Raises BlobCorrupt if it belongs to another optimizer."""
        store = MemoryStore(_KEY)
        encoded = encode_raw(moments)
        store.put(_KEY, encoded.parts)
        self._inner.restore(self._inner.read(store, [(_KEY, encoded.manifest)], is_own=False))

    def resume(self, cursor: Cursor) -> None:
        """Continues reading at the cursor of an earlier incarnation."""
        self._loop.resume(cursor)

    def train_to(self, step: int) -> Iterator[RecomputedBlob]:
        """Trains through `step`, and yields the deltas and checkpoints that the learner made.

        A step's `boundary` has what the learner did after it. Merges that it applied after the last
        step wait for the next call, since they may not be recomputed yet.
        """
        while self.step < step:
            self._adopt(self.incarnation.boundaries.get(self.step))
            self._train()
            boundary = self.incarnation.boundaries.get(self.step)
            if boundary is not None:
                yield from self._make_blobs(boundary)

    def _make_blobs(self, boundary: StepBoundary) -> Iterator[RecomputedBlob]:
        """Yields the deltas that the learner made after this step, and then its checkpoint.

        If it reset itself to the merged model at this step, that came between the two. Of a
        synthetic tape, only what is merged or loaded later is computed.
        """
        history = self._context.history
        for position, offer in boundary.offers.items():
            if history.is_synthetic and position not in history.merged_at:
                continue
            copy = self._anchors.copy(self._live[offer.fragment], offer.fragment, self.step)
            encoded = self._context.encoder.encode(copy, position, offer)
            yield RecomputedDelta(position, offer, encoded, self._loop.cursor)
        if boundary.is_reset:
            self._adopt(boundary)
            boundary.adoptions = []  # so that the next step does not apply them again
        if boundary.checkpoint is not None:
            position, stored = boundary.checkpoint
            if not history.is_synthetic or position in history.checkpoint_uses:
                yield self._make_checkpoint(position, stored)

    def _make_checkpoint(self, position: int, stored: CheckpointStored) -> RecomputedCheckpoint:
        """Recomputes the checkpoint that the event `stored` names.

        It has the optimizer's and the random state, and the quantization errors (residuals) that
        the learner had yet to send.
        """
        context = self._context
        seed_random_states(context.opening.run, self.incarnation.learner)
        arrays = self._capture()
        if not context.history.is_synthetic:
            take = context.encoder.take_residual
            arrays |= residuals_to_arrays({offer: take(offer) for offer in stored.residuals})
        is_reported = self.incarnation.is_fully_reported(position, self.step)
        return RecomputedCheckpoint(position, stored, encode_raw(arrays), arrays, is_reported)

    def _capture(self) -> RawArrays:
        store = MemoryStore(_KEY)
        return read_raw(store, _KEY, self._inner.capture().store(store, lambda _: _KEY, {}))

    def _adopt(self, boundary: StepBoundary | None) -> None:
        """Applies the merged versions that the learner applied after a step.

        Normally its unmerged work is kept as the run's settings say. If it reset itself at this
        step, the versions overwrite its parameters and its optimizer is cleared.
        """
        if boundary is None or not boundary.adoptions:
            return
        context = self._context
        for adoption in boundary.adoptions:
            fragment = adoption.fragment
            version = adoption.version
            live = self._live[fragment]
            merged = self._version(fragment, version)
            if boundary.is_reset:
                self._anchors.load(live, fragment, merged)
            else:
                self._anchors.adopt(live, fragment, merged, adoption.merged_step)
            self._progress = self._progress.later(context.history.progress_at(fragment, version))
        self.adoptions += len(boundary.adoptions)
        if boundary.is_reset:
            self._inner.reset()

    def _version(self, fragment: int, version: int) -> HostTensors:
        arrays = dict(self._context.take_version(fragment, version))
        return self._anchors.stage(arrays, formats_of(self._live[fragment]))

    def _train(self) -> None:
        context = self._context
        run = settings_at(context.opening.run, context.history.changes, self._progress.round)
        rate = learning_rate(run, self._progress.step, self._progress.tokens)
        self._loop.step(self._sequences(self.step + 1), rate)
        self.step += 1

    def _sequences(self, step: int) -> int:
        try:
            return self._batch_sizes.sequences(step)
        except ValueError as error:
            raise _unsupported(self.incarnation, str(error)) from None


def _resumed_loop(incarnation: IncarnationHistory, context: RunContext) -> InnerLoop:
    """Creates a learner's training loop, at the place in the data where it joined."""
    joined = incarnation.joined
    loop = context.workload.loop(joined.slot)
    if joined.cursor:
        try:
            loop.resume(unpack(joined.cursor, CURSOR_BYTES_MAX))
        except (UsageError, Unreadable) as error:
            raise _unsupported(incarnation, str(error)) from None
    return loop


def _unsupported(incarnation: IncarnationHistory, reason: str) -> UsageError:
    return UsageError(
        f"learner {incarnation.learner}, which joined at position {incarnation.incarnation}, did "
        f"not train as the built-in trainer does on this text: {reason}"
    )
