"""Counts the bytes of blobs that a learner id moves, over all its incarnations."""

from __future__ import annotations

from decodiloco.config.times import UPLOAD_OVERHEAD_SECONDS
from decodiloco.learner.machine.state import LearnerState
from decodiloco.rules_versions import rules_of
from streams.event_parts import Traffic
from streams.fast_dataclass import replace


def add(state: LearnerState, **counts: int) -> LearnerState:
    """Counts bytes that this process has moved, by field of `Traffic`."""
    return replace(state, moved=plus(state.moved, **counts))


def total(state: LearnerState) -> Traffic:
    """Of earlier incarnations and this one."""
    return plus(state.moved_earlier, **state.moved.__dict__)


def to_report(state: LearnerState) -> Traffic | None:
    """What a message says. A checkpoint counts after its `CheckpointStored`.

    So the next incarnation can add those that follow the last report, and none counts twice.
    """
    if not rules_of(state.rules).spares_the_line:
        return None
    unsent_bytes = sum(
        manifest.bytes
        for draft in state.drafts
        if draft.copy is None and not draft.is_on_disk
        for manifest in (draft.manifest, *draft.parts)
    )
    return plus(total(state), checkpoints_up=-unsent_bytes)


def upload_seconds(state: LearnerState, size_bytes: int) -> float:
    """How long an upload takes at the rate of the last deltas; 0 if these do not tell.

    A checkpoint is as large as hundreds of deltas. If their round trips counted as the line's time,
    none would ever fit a notice, even on a fast line.
    """
    if not state.upload_bytes:
        return 0.0
    line_seconds = max(0.0, (state.upload_seconds or 0.0) - UPLOAD_OVERHEAD_SECONDS)
    return size_bytes * line_seconds / state.upload_bytes


def plus(traffic: Traffic, **counts: int) -> Traffic:
    """These counts added to their fields."""
    sums = {kind: getattr(traffic, kind) + count for kind, count in counts.items()}
    return traffic.model_copy(update=sums)
