"""Decides which blobs are kept and which may be deleted.

Three kinds may go: blobs of events below the horizon, deltas that no event names or will name, and
checkpoints that newer ones supersede. No event announces the last: it follows from `run.retention`
and from the CheckpointStored events of their successors.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, TypeGuard

from decodiloco.store.keys import blobs_named_by, key_of_offer, origin_of_delta
from streams.events import (
    BuffersStored,
    CheckpointStored,
    DeltaOffered,
    DeltaRefused,
    Event,
    FragmentMerged,
    SnapshotStored,
)
from streams.manifest import Manifest

BlobEvent = (
    DeltaOffered | DeltaRefused | FragmentMerged | CheckpointStored | SnapshotStored | BuffersStored
)

_WRONG_STEP_REASONS = ("counters", "unknown incarnation")  # such a refusal proves no step


class PositionedBlobEvent(NamedTuple):
    """An event whose blobs are subject to retention, and its position."""

    position: int
    event: BlobEvent


@dataclass(frozen=True, slots=True)
class RetainedVersions:
    """What a run needs below its horizon, besides its opening.

    `open_offers` are the positions of offers still undecided at the horizon. Per fragment,
    `at_horizon` is the version from which merges are recomputed, and `newest` the latest version.
    """

    open_offers: Collection[int]
    at_horizon: Sequence[int]
    newest: Sequence[int]


def has_deletable_blobs(event: Event) -> TypeGuard[BlobEvent]:
    """Whether retention applies to an event's blobs. Openings and archives are never deleted."""
    return isinstance(event, BlobEvent)


def positions_kept(
    events: Iterable[PositionedBlobEvent], horizon: int, needs: RetainedVersions
) -> tuple[int, ...]:
    """The sorted positions of the events up to the horizon whose blobs are kept.

    These are the open offers; each fragment's version at the horizon and its newest two; and each
    learner's newest checkpoint, which its next incarnation or another learner may load.
    """
    kept: list[int] = []
    checkpoints: dict[str, int] = {}
    for position, event in events:
        if position > horizon:
            continue
        match event:
            case DeltaOffered() if position in needs.open_offers:
                kept.append(position)
            case FragmentMerged(fragment=fragment, version=version):
                if version == needs.at_horizon[fragment] or version >= needs.newest[fragment] - 1:
                    kept.append(position)
            case CheckpointStored(learner=learner):
                checkpoints[learner] = max(position, checkpoints.get(learner, 0))
            case _:
                pass
    return tuple(sorted((*kept, *checkpoints.values())))


def deletable_blobs(
    run: str, events: Iterable[PositionedBlobEvent], horizon: int, kept: Collection[int]
) -> tuple[tuple[str, Manifest], ...]:
    """Key and manifest of each blob that may be deleted, sorted by key.

    Two events can share a blob, as when a delta is offered twice or a snapshot is recorded twice.
    The blob stays if either event is kept or above the horizon.
    """
    deletable: dict[str, Manifest] = {}
    needed: list[str] = []
    kept_positions = frozenset(kept)
    for position, event in events:
        blobs = blobs_named_by(run, event)
        if position > horizon or position in kept_positions:
            needed.extend(key for key, _ in blobs)
        else:
            deletable.update(blobs)
    for key in needed:
        deletable.pop(key, None)
    return tuple(sorted(deletable.items()))


def abandoned_deltas(
    run: str,
    listed: Iterable[str],
    events: Iterable[PositionedBlobEvent],
    horizon: int,
    ended: Mapping[str, int],
) -> list[str]:
    """The `listed` deltas that were refused or never offered, and that no offer can name any more.

    Age proves nothing: a refused delta may be offered again, and a message may be under way for any
    time. But admission refuses an incarnation that has ended, and a learner offers the copies of a
    fragment in the order of their steps. `ended` is, by learner, the position up to which its
    incarnations have ended; `events` must reach as far as the state from which that was taken.
    """
    named: list[str] = []
    passed_steps: dict[tuple[str, int, int], int] = {}
    for position, event in events:
        if isinstance(event, DeltaOffered):
            named.append(key_of_offer(run, event))
        elif not isinstance(event, DeltaRefused) or event.reason.startswith(_WRONG_STEP_REASONS):
            continue
        if position <= horizon:
            passed_steps[event.learner, event.incarnation, event.fragment] = event.learner_step

    def is_abandoned(key: str) -> bool:
        origin = origin_of_delta(run, key)
        return origin is not None and (
            origin.incarnation <= ended.get(origin.learner, 0)
            or origin.learner_step < passed_steps.get(origin[:3], 0)
        )

    return sorted(filter(is_abandoned, frozenset(listed).difference(named)))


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
