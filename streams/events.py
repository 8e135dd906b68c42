"""All events of a run, as frozen models in one closed union.

Learners, evaluators, fault injectors and operators send messages to an inbox. The syncer admits a
message, which records it as the event of the same kind, or refuses it. All other events are written
by the syncer itself. Counts are integers, durations are seconds, digests are blake3.
"""

from __future__ import annotations

from typing import Annotated, Literal, get_args

from pydantic import Field, StringConstraints

from streams.event_parts import (
    FRAGMENTS_MAX,
    KEPT_MAX,
    Count,
    Duration,
    Finite,
    LeftOut,
    Name,
    Reason,
)
from streams.event_parts import EventBase as EventBase
from streams.learner_events import CheckpointStored as CheckpointStored
from streams.learner_events import DeltaOffered as DeltaOffered
from streams.learner_events import DeltaRefused as DeltaRefused
from streams.learner_events import LearnerJoined as LearnerJoined
from streams.learner_events import LearnerLeft as LearnerLeft
from streams.learner_events import LearnerLost as LearnerLost
from streams.manifest import Digest, Manifest

Fact = EventBase  # old public name


class RunOpened(EventBase):
    """The first event of a run. It names the stored opening: config, layout, first fragments."""

    kind = "run_opened"
    run: Name
    config_digest: Digest
    layout_digest: Digest
    store: Annotated[str, StringConstraints(min_length=1, max_length=1000)]
    opening: Manifest
    rules: Count


class RoundOpened(EventBase):
    """A round begins: deltas of one fragment are collected for this version."""

    kind = "round_opened"
    round: Count
    fragment: Count
    version: Count
    pace_seconds: Duration
    grace_seconds_max: Duration
    tokens: Count


class MessageRefused(EventBase):
    """Counts messages of one inbox subject that were unreadable or not allowed."""

    kind = "message_refused"
    source: Annotated[str, StringConstraints(min_length=1, max_length=300)]
    reason: Reason
    count: Count


class WindowClosed(EventBase):
    """A merge begins: `offers` are the positions of the offers in it. None is added later."""

    kind = "window_closed"
    round: Count
    fragment: Count
    version: Count
    offers: Annotated[tuple[Count, ...], Field(max_length=1024)]
    superseded: Annotated[tuple[Count, ...], Field(max_length=1024)]
    reason: Reason
    quorum_seconds: Duration
    waited_seconds: Duration


class FragmentMerged(EventBase):
    """A new version of a fragment: its parameters, momentum and merge report are stored.

    `doubted` are contributions that agree with the others no more than by chance.
    """

    kind = "fragment_merged"
    round: Count
    fragment: Count
    version: Count
    step: Count
    contributions: Annotated[tuple[Count, ...], Field(max_length=1024)]
    doubted: Annotated[tuple[Count, ...], Field(max_length=1024)] = ()
    left_out: Annotated[tuple[LeftOut, ...], Field(max_length=64)]
    parameters: Manifest
    momentum: Manifest
    report: Manifest
    outer_gradient_norm: Finite
    merge_seconds: Duration
    state_digest: Digest


class MergeAbandoned(EventBase):
    """Fewer contributions than a quorum passed the merge. The round is open again."""

    kind = "merge_abandoned"
    round: Count
    left_out: Annotated[tuple[LeftOut, ...], Field(max_length=64)]


class QuorumChanged(EventBase):
    """Windows that close from now on need this quorum. Never written under rules 1.

    It falls when quarantines leave fewer live learners, and rises to at most the `configured` one
    when more learners have had a delta merged.
    """

    kind = "quorum_changed"
    quorum: Count
    configured: Count
    reason: Literal["quarantine", "recovered"]


class EvaluationReported(EventBase):
    """The loss, in nats per token, of the merged model at these versions on held-out text."""

    kind = "evaluation_reported"
    speaker: Name
    life: Count
    said: Count
    step: Count
    versions: Annotated[tuple[Count, ...], Field(max_length=FRAGMENTS_MAX)]
    tokens: Count
    loss: Finite
    dataset_digest: Digest


class SnapshotStored(EventBase):
    """The syncer's state after the event at this position is durable in the store."""

    kind = "snapshot_stored"
    position: Count
    manifest: Manifest


class HorizonRaised(EventBase):
    """Blobs named by events up to this position may be deleted, except those of `kept` events.

    `snapshot` is the stored state at the position, from which merges can be recomputed. Blobs that
    RunOpened names are always kept.
    """

    kind = "horizon_raised"
    position: Count
    snapshot: Manifest
    kept: Annotated[tuple[Count, ...], Field(max_length=KEPT_MAX)]


class StoreSwept(EventBase):
    """The blobs that the horizon at this position released are deleted: their number and size."""

    kind = "store_swept"
    position: Count
    blobs: Count
    bytes: Count


class RetentionAsked(EventBase):
    """Keep the blobs of at least this many newest merges from now on; 0 keeps all."""

    kind = "retention_asked"
    speaker: Name
    life: Count
    said: Count
    keep_merges: Count


class SyncerTookOver(EventBase):
    """A syncer becomes the leader. Later events with a lower fence are refused."""

    kind = "syncer_took_over"
    syncer: Name
    fence: Count
    rules: Count
    self_test: Digest
    fingerprint: Annotated[str, StringConstraints(max_length=400)]


class EventsGivenUp(EventBase):
    """The operator continued from an old copy of the tape, which ended at `position`.

    The store proved that the lost tape had reached `lost_position` and merged `lost_round`; each is
    0 if it proved nothing beyond this tape.
    """

    kind = "events_given_up"
    position: Count
    lost_position: Count
    lost_round: Count


class HardshipInjected(EventBase):
    """A fault is about to be injected into the run on purpose."""

    kind = "hardship_injected"
    speaker: Name
    life: Count
    said: Count
    hardship: Annotated[str, StringConstraints(min_length=1, max_length=64)]
    target: Annotated[str, StringConstraints(min_length=1, max_length=64)]
    seed: Count


class RunClosing(EventBase):
    """No new paced rounds: each fragment gets one more round, then the run is closed."""

    kind = "run_closing"
    speaker: Name
    life: Count
    said: Count
    reason: Literal["steps", "tokens", "asked"]


class RunClosed(EventBase):
    """The last event: the final versions, which every learner takes over, and their digest."""

    kind = "run_closed"
    reason: Literal["steps", "tokens", "asked"]
    step: Count
    tokens: Count
    versions: Annotated[tuple[Count, ...], Field(max_length=FRAGMENTS_MAX)]
    digest: Digest


LearnerEvent = LearnerJoined | LearnerLeft | LearnerLost | DeltaOffered | DeltaRefused
RunEvent = (
    RunOpened
    | RoundOpened
    | MessageRefused
    | WindowClosed
    | FragmentMerged
    | MergeAbandoned
    | QuorumChanged
    | EvaluationReported
    | CheckpointStored
    | SnapshotStored
    | HorizonRaised
    | StoreSwept
    | RetentionAsked
    | SyncerTookOver
    | EventsGivenUp
    | HardshipInjected
    | RunClosing
    | RunClosed
)
Event = LearnerEvent | RunEvent
LearnerMessage = (
    LearnerJoined
    | LearnerLeft
    | DeltaOffered
    | CheckpointStored
    | EvaluationReported
    | HardshipInjected
    | RetentionAsked
    | RunClosing
)

EVENTS: tuple[type[EventBase], ...] = get_args(Event)
LEARNER_MESSAGES: tuple[type[EventBase], ...] = get_args(LearnerMessage)
LEARNER_EVENTS: tuple[type[EventBase], ...] = get_args(LearnerEvent)
EVENT_BY_KIND: dict[str, type[EventBase]] = {event.kind: event for event in EVENTS}

for _event in (EventBase, *EVENTS):
    _event.__module__ = __name__  # their public name, wherever they are defined


def learner_of(event: Event) -> str | None:
    """The learner that an event concerns; None for events that the whole run needs."""
    match event:
        case LearnerJoined() | LearnerLeft() | LearnerLost() | DeltaOffered() | DeltaRefused():
            return event.learner
        case _:
            return None


def sender_of(message: LearnerMessage) -> str:
    """The sender of a message. It must equal the id in the subject that the message came in on."""
    match message:
        case EvaluationReported() | HardshipInjected() | RetentionAsked() | RunClosing():
            return message.speaker
        case LearnerJoined() | LearnerLeft() | DeltaOffered() | CheckpointStored():
            return message.learner
