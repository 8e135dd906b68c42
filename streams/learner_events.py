"""The events of one learner. Import them from `streams.events`."""

from __future__ import annotations

import math
from typing import Annotated, Literal

from pydantic import Field, StringConstraints

from streams.event_parts import (
    FRAGMENTS_MAX,
    KEPT_MAX,
    PARTS_MAX,
    RESIDUALS_MAX,
    Adoption,
    Count,
    Cursor,
    Duration,
    EventBase,
    Integer,
    Moments,
    Name,
    Reason,
)
from streams.manifest import Digest, Manifest


class LearnerJoined(EventBase):
    """A learner joined. The position of this event is the learner's incarnation.

    `slot` counts the learners that joined before this learner's first join; it selects the data
    shard. Admission sets it, and sets `learner_step`, `tokens_trained` and `cursor` to the values
    in the last admitted message of this learner id.
    """

    kind = "learner_joined"
    learner: Name
    slot: Count
    nonce: Annotated[bytes, Field(min_length=16, max_length=16)]
    seen: Count
    region: Name
    layout_digest: Digest
    fingerprint: Annotated[str, StringConstraints(max_length=400)]
    cursor: Cursor
    learner_step: Count
    tokens_trained: Count
    versions: Annotated[tuple[Count, ...], Field(max_length=FRAGMENTS_MAX)]
    moments: Moments


class LearnerLeft(EventBase):
    """A learner stops: the reason, and its progress."""

    kind = "learner_left"
    learner: Name
    incarnation: Count
    said: Count
    seen: Count
    reason: Literal["finished", "asked", "preempted", "failed"]
    learner_step: Count
    tokens_trained: Count
    cursor: Cursor
    adopted: Annotated[tuple[Adoption, ...], Field(max_length=64)]
    digest: Annotated[bytes, Field(max_length=32)]


class LearnerLost(EventBase):
    """A learner was silent for too long, or was quarantined for too many unfit deltas.

    This ends the incarnation; the learner may join again. `why` is the reason of its last penalty
    point.
    """

    kind = "learner_lost"
    learner: Name
    incarnation: Count
    reason: Literal["silent", "quarantined"]
    silent_seconds: Duration
    why: Annotated[str, StringConstraints(max_length=200)] = ""


class DeltaOffered(EventBase):
    """A learner's delta is durable in the store. It covers the learner's last `inner_steps`.

    `adopted` lists adoptions that count from here on. `held` lists adoptions that were made, but
    are reported in the `adopted` of a later message, once an older offer of their fragment is sent;
    `replay retrain` needs them if the learner dies before that. `residuals` are positions of merged
    offers of this learner and fragment: this delta contains their encoding error. `loss` is what
    the training loop reported; it may be NaN or infinite.
    """

    kind = "delta_offered"
    learner: Name
    incarnation: Count
    said: Count
    seen: Count
    round: Count
    fragment: Count
    base_version: Count
    learner_step: Integer
    inner_steps: Integer
    tokens: Integer
    tokens_trained: Integer
    step_seconds: Duration
    upload_seconds: Duration
    loss: float
    cursor: Cursor
    adopted: Annotated[tuple[Adoption, ...], Field(max_length=64)]
    held: Annotated[tuple[Adoption, ...], Field(max_length=64)] = ()
    residuals: Annotated[tuple[Count, ...], Field(max_length=RESIDUALS_MAX)] = ()
    manifest: Manifest

    def __eq__(self, other: object) -> bool:
        """Two copies of an offer are equal even if its loss is NaN."""
        if not isinstance(other, DeltaOffered):
            return NotImplemented
        if math.isnan(self.loss) and math.isnan(other.loss):
            return self.__dict__ | {"loss": None} == other.__dict__ | {"loss": None}
        return self.__dict__ == other.__dict__

    def __hash__(self) -> int:
        return self.incarnation << 24 ^ self.said


class DeltaRefused(EventBase):
    """An offer that admission refused, and why."""

    kind = "delta_refused"
    learner: Name
    incarnation: Count
    said: Count
    round: Count
    fragment: Count
    learner_step: Integer
    inner_steps: Integer
    tokens: Integer
    tokens_trained: Integer
    reason: Reason


class CheckpointStored(EventBase):
    """A learner's inner optimizer moments and random states are durable in the store.

    `residuals` are positions of offers whose encoding error is stored too, because no merged delta
    contains it yet. For a learner of several ranks, `manifest` is the blob of rank 0 and `parts`
    are those of the other ranks, in rank order.
    """

    kind = "checkpoint_stored"
    learner: Name
    incarnation: Count
    said: Count
    learner_step: Count
    step: Count
    residuals: Annotated[tuple[Count, ...], Field(max_length=KEPT_MAX)] = ()
    manifest: Manifest
    parts: Annotated[tuple[Manifest, ...], Field(max_length=PARTS_MAX)] = ()
