"""Tracks a learner's residuals for error feedback, and which deltas include them.

A residual is the quantization error of a delta, identified by the delta's position on the tape. It
exists from the merge of that delta until a delta that includes it is merged. `state.earlier` has
the deltas of earlier incarnations that may still be merged.

`ResidualStore` has the tensors, encoded (`residual_codec`) to keep memory and checkpoints small.
The functions on the state decide which residual is added to which later delta.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from decodiloco.errors import BlobCorrupt
from decodiloco.fragments.layout import Layout
from decodiloco.learner.machine.state import FragmentCopy, LearnerState, Residual, SentDelta
from decodiloco.store.formats.codecs import decode, encoded_bytes, encoded_view, tensor_codec
from decodiloco.store.formats.quantization import Floats, pad_to_blocks
from decodiloco.store.formats.rotated import BLOCK, SIGNS
from streams.event_parts import KEPT_MAX, RESIDUALS_MAX
from streams.events import DeltaOffered, FragmentMerged
from streams.value import replace

EncodedResidual = Mapping[str, bytes | memoryview]  # the encoded elements of each tensor

RESIDUAL_PREFIX = "residual/"  # of the arrays that hold residuals in a checkpoint


def to_add(state: LearnerState, copy: FragmentCopy) -> tuple[int, ...]:
    """The positions of the residuals to add to this copy's delta.

    These are all of its fragment, except those in a pending delta of earlier steps, since both
    deltas could be merged. At most one of two overlapping deltas is merged, so they may share one.
    """
    reserved = [
        delta.residuals
        for delta in (*state.earlier, *state.deltas_under_way)
        if delta.fragment == copy.fragment and delta.learner_step <= copy.base.learner_step
    ]
    available = [
        entry.position
        for entry in state.residuals
        if entry.fragment == copy.fragment
        and not any(entry.position in positions for positions in reserved)
    ]
    return tuple(sorted(available)[:RESIDUALS_MAX])


def at_positions(state: LearnerState, positions: Collection[int]) -> tuple[Residual, ...]:
    """The existing residuals among these positions, sorted by position."""
    existing = [entry for entry in state.residuals if entry.position in positions]
    return tuple(sorted(existing, key=lambda entry: entry.position))


def to_store(state: LearnerState) -> tuple[Residual, ...]:
    """The residuals that go into a checkpoint, in the order of their positions."""
    return tuple(sorted(state.residuals, key=lambda entry: entry.position)[-KEPT_MAX:])


def in_use(state: LearnerState) -> tuple[frozenset[int], ...]:
    """Per fragment, the steps of deltas that have a residual or may still get one."""
    steps: list[set[int]] = [set() for _ in state.fragments]
    for entry in (*state.earlier, *state.deltas_under_way, *state.residuals):
        steps[entry.fragment].add(entry.learner_step)
    return tuple(map(frozenset, steps))


def add_earlier_delta(state: LearnerState, event: DeltaOffered) -> LearnerState:
    """Tracks a delta that an earlier incarnation left on the tape, if the run keeps residuals."""
    if not state.opening.run.codecs.feeds_back:
        return state
    return replace(state, earlier=(*state.earlier, sent_delta(state.position, event)))


def sent_delta(position: int, event: DeltaOffered) -> SentDelta:
    """What the learner remembers of its delta at this position of the tape."""
    return SentDelta(
        position,
        event.fragment,
        event.round,
        event.base_version,
        event.learner_step,
        event.tokens_trained,
        event.residuals,
    )


def apply_merge(state: LearnerState, event: FragmentMerged) -> LearnerState:
    """Replaces the residuals that merged deltas included with the residuals of those deltas.

    After the join, an earlier incarnation's delta adds none: its tensors can no longer be restored.
    Nor does one that was two versions behind. The model has little of its error, so the residual
    would be noise, at the full weight of a later delta that may be far shorter.
    """
    if not state.opening.run.codecs.feeds_back:
        return state
    contributions = event.contributions
    earlier = [entry for entry in state.earlier if entry.position in contributions]
    ours = [entry for entry in state.sent if entry.position in contributions]
    applied = [position for entry in (*earlier, *ours) for position in entry.residuals]
    merged = [*ours, *(() if state.incarnation else earlier)]
    # A delta that is merged alone has the full weight, however stale it is.
    if event.weighting == "staleness" and len(contributions) > 1:
        merged = [entry for entry in merged if event.version - 1 - entry.base_version < 2]
    pending = [entry for entry in state.residuals if entry.position not in applied]
    pending += [Residual(entry.position, entry.fragment, entry.learner_step) for entry in merged]
    return replace(forget_earlier_deltas(state, contributions), residuals=tuple(pending))


def restore(state: LearnerState, positions: Collection[int]) -> LearnerState:
    """Keeps only the residuals that the restored checkpoint contains."""
    held = tuple(entry for entry in state.residuals if entry.position in positions)
    return replace(state, residuals=held, restored=tuple(entry.position for entry in held))


def forget_earlier_deltas(state: LearnerState, positions: Collection[int]) -> LearnerState:
    """Forgets these deltas of earlier incarnations, which frees the residuals that they include."""
    earlier = tuple(entry for entry in state.earlier if entry.position not in positions)
    return replace(state, earlier=earlier)


def residual_codec(codec: str) -> str:
    """The codec that holds the residual of a tensor in `codec`; q2 would lose a third of it."""
    return "q4" if codec == "q2" else codec


def encode_residual(error: Floats, codec: str) -> memoryview:
    """Encodes what `codec` lost of some elements that start at a block."""
    return encoded_view(_flip_signs(error, codec), residual_codec(codec))


def decode_residual(payload: bytes | memoryview, codec: str, elements: int) -> Floats:
    """The inverse of `encode_residual`."""
    return _flip_signs(decode(payload, residual_codec(codec), elements), codec)


def _flip_signs(values: Floats, codec: str) -> Floats:
    """Flips fixed signs, so that q4 rotates a residual differently from its delta.

    Under the delta's own rotation the errors have heavy tails, which q4 would cut off.
    """
    if residual_codec(codec) != "q4":
        return values
    rows = pad_to_blocks(values, BLOCK)
    return np.multiply(rows, SIGNS.astype(np.float32)).reshape(-1)[: values.size]


class ResidualStore:
    """Residuals of one incarnation, by the fragment and the learner step of their deltas."""

    def __init__(self) -> None:
        self._residuals: dict[tuple[int, int], EncodedResidual] = {}

    def put(self, fragment: int, learner_step: int, residual: EncodedResidual) -> None:
        """Stores the residual of a delta."""
        self._residuals[fragment, learner_step] = residual

    def get(self, residuals: Sequence[Residual]) -> tuple[EncodedResidual, ...]:
        """The encoded tensors of these residuals, in the same order."""
        return tuple(self._residuals[entry.fragment, entry.learner_step] for entry in residuals)

    def retain(self, steps: Sequence[Collection[int]]) -> None:
        """Drops every residual whose step is not in `steps[fragment]`."""
        self._residuals = {
            (fragment, step): residual
            for (fragment, step), residual in self._residuals.items()
            if step in steps[fragment]
        }


def residuals_to_arrays(
    held: Mapping[int, EncodedResidual],
) -> Iterator[tuple[str, npt.NDArray[np.uint8]]]:
    """Yields residuals, by the positions of their deltas, as the arrays of a checkpoint."""
    for position, residual in held.items():
        for name, payload in residual.items():
            yield f"{RESIDUAL_PREFIX}{position}/{name}", np.frombuffer(payload, np.uint8)


def residuals_from_arrays(
    arrays: Mapping[str, npt.NDArray[Any]], wanted: Sequence[Residual], layout: Layout, codec: str
) -> dict[int, EncodedResidual]:
    """The wanted residuals in a checkpoint's arrays, by position.

    Raises BlobCorrupt if one is missing or invalid; its text is recorded in `LearnerJoined`.
    """
    by_position: dict[int, EncodedResidual] = {}
    for entry in wanted:
        residual = {}
        for tensor in layout.tensors_of(entry.fragment):
            array_name = f"{RESIDUAL_PREFIX}{entry.position}/{tensor.name}"
            payload: bytes | memoryview = b""
            if array_name in arrays:
                payload = arrays[array_name].reshape(-1).view(np.uint8).data
            stored_codec = residual_codec(tensor_codec(codec, tensor.shape))
            if not _is_valid(payload, stored_codec, tensor.elements):
                raise BlobCorrupt(f"a checkpoint without a sound {array_name}")
            residual[tensor.name] = payload
        by_position[entry.position] = residual
    return by_position


def _is_valid(payload: bytes | memoryview, codec: str, elements: int) -> bool:
    """Whether the payload decodes to this many finite values."""
    if len(payload) != encoded_bytes(elements, codec):
        return False
    try:
        return bool(np.isfinite(decode(payload, codec, elements)).all())
    except ValueError:
        return False
