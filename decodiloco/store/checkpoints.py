"""Decides which checkpoints are superseded by newer ones of the same learner. Pure.

No separate event announces their deletion: it follows from `run.retention` in the opening and from
the CheckpointStored events of their successors.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from decodiloco.store.keys import blobs_named_by
from decodiloco.store.retention import PositionedBlobEvent
from streams.events import CheckpointStored


def split_superseded(
    checkpoints: Sequence[CheckpointStored], keep: int, next_step_min: int
) -> tuple[list[CheckpointStored], list[CheckpointStored]]:
    """One learner's checkpoints, given in tape order, as those to delete and those to keep.

    A restarted learner repeats steps, and may store the same bytes under the same key again. So
    only steps below all kept ones are deleted, and below `next_step_min`, the lowest step that a
    future checkpoint can have.
    """
    assert keep >= 1
    limit = min([next_step_min, *(each.learner_step for each in checkpoints[-keep:])])
    return (
        [each for each in checkpoints if each.learner_step < limit],
        [each for each in checkpoints if each.learner_step >= limit],
    )


def checkpoint_keys(run: str, checkpoints: Iterable[CheckpointStored]) -> list[str]:
    """The keys of these checkpoints, with the blobs of all ranks."""
    return [key for each in checkpoints for key, _ in blobs_named_by(run, each)]


def superseded_positions(events: Iterable[PositionedBlobEvent], keep: int) -> frozenset[int]:
    """The positions of the checkpoints that `keep` newer ones follow; none if `keep` is 0."""
    by_learner: dict[str, list[int]] = {}
    for position, event in events:
        if keep and isinstance(event, CheckpointStored):
            by_learner.setdefault(event.learner, []).append(position)
    return frozenset(each for positions in by_learner.values() for each in positions[:-keep])
