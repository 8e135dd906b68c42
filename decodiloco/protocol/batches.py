"""Turns drafts into a batch of records for the end of the tape.

Each draft is decided against the state after the previous record of the batch, so the result is
the same as with one append per event. The leader keeps the state after each record until the record
is read back with the expected digest, and folds it again only if the digest differs.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from decodiloco.protocol.machine import apply_event, fold
from decodiloco.protocol.state import RunState
from streams.chain import Chain
from streams.codec import make_envelope
from streams.envelope import Envelope, Source
from streams.events import Event, SyncerTookOver
from streams.fast_dataclass import replace
from streams.tape import BATCH_MAX

DecideEvent = Callable[[RunState], Event | None]


@dataclass(frozen=True, slots=True)
class EventDraft:
    """An event that is decided when it is its turn, and the inbox message it comes from, if any."""

    decide: DecideEvent
    source: Source | None = None


@dataclass(frozen=True, slots=True)
class TapeWriter:
    """The syncer that writes, and its fence."""

    writer: str
    fence: int


@dataclass(frozen=True, slots=True)
class PlannedRecord:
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
    """Like `compose_batch`, with the state after each record."""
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


def state_after(state: RunState, event: Event) -> RunState:
    """The state if this event were next on the tape, without checking chain and source."""
    return apply_event(replace(state, position=state.position + 1), event)
