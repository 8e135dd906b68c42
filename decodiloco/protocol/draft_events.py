"""Creates the events that the leader appends, from commands, their results and inbox messages.

Each `from_...` function makes the `EventDraft` for one kind of cause.

`plan_batch` turns drafts into a batch of records for the end of the tape. Each draft is decided
against the state after the previous record of the batch, so the result is the same as with one
append per event. The leader keeps the state after each record until the record is read back with
the expected digest, and folds it again only if the digest differs.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from decodiloco.merge.order import AbandonedMerge, StoredMerge
from decodiloco.protocol.admission import Admitted, InvalidMessage, admit
from decodiloco.protocol.commands import (
    BeginClosing,
    ChangeQuorum,
    ChangeSettings,
    CloseWindow,
    Command,
    DeclareLost,
    MergeFragment,
    OpenRound,
    RaiseHorizon,
    StoreVersion,
    SweepStore,
    pending_commands,
)
from decodiloco.protocol.machine import fold
from decodiloco.protocol.rounds import cycle_steps_of
from decodiloco.protocol.shares import shares_of
from decodiloco.protocol.snapshot import state_digest
from decodiloco.protocol.state import RunState
from decodiloco.protocol.stored_versions import stored_of, version_stored
from decodiloco.rules_versions import rules_of
from streams.chain import Chain
from streams.codec import make_envelope
from streams.envelope import Envelope, Source
from streams.events import (
    Event,
    FragmentMerged,
    HorizonRaised,
    LearnerLost,
    MergeAbandoned,
    MessageRefused,
    QuorumChanged,
    RoundOpened,
    RunClosed,
    RunClosing,
    SettingsChanged,
    SnapshotStored,
    StoreSwept,
    SyncerTookOver,
    WindowClosed,
)
from streams.inbox import InboxMessage
from streams.manifest import Manifest
from streams.tape import BATCH_MAX
from streams.value import Value

# More exclusions, with their reasons, would not fit into an event beside a thousand contributions.
LEFT_OUT_MAX = 24
# The most that one WindowClosed names, to bound its size. The others wait for the next window.
SUPERSEDED_MAX = 512

TimedCommand = OpenRound | CloseWindow | DeclareLost | ChangeQuorum | ChangeSettings | BeginClosing

DecideEvent = Callable[[RunState], Event | None]


class EventDraft(Value):
    """An event that is yet to be made, and the inbox message that it comes from, if any.

    `decide` is called with the state only when it is the draft's turn to be appended. It gives no
    event if the state has changed so that the event no longer applies.
    """

    decide: DecideEvent
    source: Source | None = None


class MeasuredWaits(Value):
    """Measured durations: from a round's start to its quorum, and how long a command waited."""

    quorum_seconds: float = 0.0
    waited_seconds: float = 0.0


def from_message(
    message: InboxMessage, on_invalid: Callable[[InboxMessage, InvalidMessage], None]
) -> EventDraft:
    """The event that admission makes of a message; calls `on_invalid` for an invalid one."""

    def decide(state: RunState) -> Event | None:
        result = admit(state, message)
        if isinstance(result, InvalidMessage):
            on_invalid(message, result)
        return result.event if isinstance(result, Admitted) else None

    return EventDraft(decide, message.source)


def from_invalid_messages(
    message: InboxMessage, reason: str, count: int, subject: str
) -> EventDraft:
    """Records the number of invalid messages on one subject, up to this message."""
    event = MessageRefused(source=subject, reason=reason, count=count)
    return EventDraft(lambda state: event, message.source)


def from_timed_command(command: TimedCommand, waited: MeasuredWaits, syncer: str) -> EventDraft:
    """The event of a due command, if it is still pending."""

    def decide(state: RunState) -> Event | None:
        for pending in pending_commands(state):
            # Compared by key: an earlier record of the batch may have changed the other fields,
            # such as the pace, and the event takes the current ones.
            if pending.key == command.key and isinstance(pending, type(command)):
                # It may also have put the command off: a closed window changes whom others await.
                is_due = pending.after_seconds <= max(command.after_seconds, waited.waited_seconds)
                return _timed_event(state, pending, waited, syncer) if is_due else None
        return None

    return EventDraft(decide)


def from_merge(
    command: MergeFragment, result: StoredMerge | AbandonedMerge, merge_seconds: float
) -> EventDraft:
    """The result of a merge, if the round's window has not been reopened since.

    If more deltas were left out than fit into one event, the merge is abandoned: the event names
    the first of them, and the round continues without these.
    """

    def decide(state: RunState) -> Event | None:
        round_ = state.rounds.get(command.round)
        if round_ is None or state.closed is not None:
            return None
        if round_.closed_at != command.closed_at:  # the result is of an earlier window
            return None
        if isinstance(result, AbandonedMerge) or len(result.left_out) > LEFT_OUT_MAX:
            return MergeAbandoned(round=command.round, left_out=result.left_out[:LEFT_OUT_MAX])
        has_stale_delta = any(map(state.versions_behind, result.contributions))
        return FragmentMerged(
            round=command.round,
            fragment=round_.fragment,
            version=round_.version,
            step=state.step + 1,
            contributions=result.contributions,
            doubted=result.doubted,
            left_out=result.left_out,
            parameters=result.parameters,
            momentum=result.momentum,
            report=result.report,
            patch=result.patch,
            residual=result.residual,
            stored="patch" if rules_of(state.rules).rebuilds_versions else "whole",
            weighting="staleness" if has_stale_delta else "tokens",
            cycle_steps=cycle_steps_of(state, round_),
            attendance=round_.attendance,
            clipped=result.clipped,
            outer_gradient_norm=result.outer_gradient_norm,
            merge_seconds=merge_seconds,
            state_digest=state_digest(state),
        )

    return EventDraft(decide)


def from_stored_version(command: StoreVersion) -> EventDraft:
    """The event for a version whose blobs are durable, if it is due or the newest stored."""

    def decide(state: RunState) -> Event | None:
        stored = stored_of(state, command.fragment)
        is_newer = stored.newest is None or stored.newest.version < command.version.version
        if not is_newer and stored.due != command.version:
            return None
        return version_stored(state, command.fragment, command.version)

    return EventDraft(decide)


def from_snapshot(position: int, manifest: Manifest) -> EventDraft:
    """The event for a stored snapshot of the state at `position`, unless the run is closed."""
    event = SnapshotStored(position=position, manifest=manifest)
    return EventDraft(lambda state: event if state.closed is None else None)


def from_horizon(command: RaiseHorizon, event: HorizonRaised) -> EventDraft:
    """The event for a new horizon, unless the command has changed since it was planned."""
    assert event.position == command.position
    return while_pending(command, EventDraft(lambda _: event))


def from_sweep(command: SweepStore, blobs: int, size_bytes: int) -> EventDraft:
    """The event for a finished sweep: how many blobs it deleted, and their size."""
    event = StoreSwept(position=command.position, blobs=blobs, bytes=size_bytes)
    return while_pending(command, EventDraft(lambda _: event))


def from_close(versions: tuple[int, ...], digest: bytes) -> EventDraft:
    """The event that closes the run, if the versions are still those of the model's digest."""

    def decide(state: RunState) -> Event | None:
        if state.closing is None or state.closed is not None:
            return None
        if state.versions != versions:  # a merge has finished while the digest was computed
            return None
        return RunClosed(
            reason=state.closing,
            step=state.step,
            tokens=state.tokens,
            versions=versions,
            digest=digest,
        )

    return EventDraft(decide)


def while_pending(command: Command, draft: EventDraft) -> EventDraft:
    """The same draft, if exactly this command is still pending."""
    return EventDraft(
        lambda state: draft.decide(state) if command in pending_commands(state) else None,
        draft.source,
    )


def _timed_event(
    state: RunState, command: object, waited: MeasuredWaits, syncer: str
) -> Event | None:
    """The event of a command that needs no work besides waiting until it is due."""
    match command:
        case OpenRound():
            return RoundOpened(
                round=command.round,
                fragment=command.fragment,
                version=command.version,
                pace_seconds=command.pace_seconds,
                grace_seconds_max=command.grace_seconds_max,
                tokens=state.tokens,
                shares=shares_of(state, command.fragment),
            )
        case CloseWindow():
            return _window_closed(state, command, waited)
        case DeclareLost():
            return LearnerLost(
                learner=command.learner,
                incarnation=command.incarnation,
                reason=command.reason,
                silent_seconds=waited.waited_seconds if command.reason == "silent" else 0.0,
                why=command.why,
            )
        case ChangeQuorum():
            return QuorumChanged(
                quorum=command.quorum,
                configured=state.config.quorum,
                reason="quarantine" if command.quorum < state.quorum else "recovered",
            )
        case ChangeSettings():
            return SettingsChanged(
                speaker=syncer, round=state.next_round, values=command.values, reason=command.reason
            )
        case BeginClosing():
            # Incarnation and sequence number 0 mark the event as the leader's own, not an
            # operator's.
            return RunClosing(speaker=syncer, life=0, said=0, reason=command.reason)
        case _:
            raise AssertionError(f"{command} is not a timed command")


def _window_closed(state: RunState, command: CloseWindow, waited: MeasuredWaits) -> WindowClosed:
    """The event that closes a window with all waiting deltas of its fragment."""
    round_ = state.rounds[command.round]
    superseded = [
        position for position, fragment in state.superseded if fragment == round_.fragment
    ]
    return WindowClosed(
        round=command.round,
        fragment=round_.fragment,
        version=round_.version,
        # Late deltas of earlier rounds are merged too, though they gave no quorum.
        offers=tuple(delta.position for delta in state.waiting_offers(round_.fragment)),
        superseded=tuple(superseded[-SUPERSEDED_MAX:]),
        reason=command.reason,
        quorum_seconds=waited.quorum_seconds,
        waited_seconds=waited.waited_seconds,
    )


class TapeWriter(Value):
    """The syncer that writes, and its fence."""

    writer: str
    fence: int


class PlannedRecord(Value):
    """A record to append, and the state after it."""

    envelope: Envelope
    state: RunState


def compose_batch(
    state: RunState, drafts: Sequence[EventDraft], writer: TapeWriter, time_seconds: float
) -> list[Envelope]:
    """The records for these drafts, at most BATCH_MAX; a draft may give no record."""
    return [record.envelope for record in plan_batch(state, drafts, writer, time_seconds)]


def plan_batch(
    state: RunState, drafts: Sequence[EventDraft], writer: TapeWriter, time_seconds: float
) -> list[PlannedRecord]:
    """Decides and folds the drafts in turn; returns each record with the state after it."""
    batch: list[PlannedRecord] = []
    for draft in drafts[:BATCH_MAX]:
        event = draft.decide(state)
        if event is None:
            continue
        chain = Chain(state.run, state.position, state.digest)
        # A takeover is the first record under its own, higher fence.
        fence = event.fence if isinstance(event, SyncerTookOver) else writer.fence
        envelope = make_envelope(
            state.position + 1, chain.tip, fence, writer.writer, draft.source, time_seconds, event
        )
        state = fold(state, envelope)
        batch.append(PlannedRecord(envelope, state))
    return batch
