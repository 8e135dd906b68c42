"""`decodiloco retain`: shows which blobs a retention setting would delete, and applies it.

This command deletes nothing itself. It sends a message to an inbox; the leading syncer then raises
the horizon and deletes the blobs.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from typing import Any

from decodiloco.connect.close import SENDER, random_incarnation, send_and_wait
from decodiloco.connect.run_connection import RunAddress, RunConnection, connect_run, read_events
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.state import RunState
from decodiloco.store.run.retention import (
    PositionedBlobEvent,
    RetainedVersions,
    deletable_blobs,
    has_deletable_blobs,
    positions_kept,
    superseded_positions,
)
from decodiloco.syncer.checkpoint_pruner import checkpoints_to_keep
from streams.errors import AskedWrongly
from streams.events import RetentionAsked


@dataclass(frozen=True, slots=True)
class RetentionPlan:
    """What would be deleted if the last event became the horizon. The fields are `--json` keys.

    `blobs` and `bytes` count what is still retained, `going_blobs` and `going_bytes` the part that
    would be deleted. `asked` is the confirmation of `--apply`, else empty.
    """

    run: str
    keep_merges_before: int
    keep_merges: int
    horizon: int
    position: int
    step: int
    blobs: int
    bytes: int
    going_blobs: int
    going_bytes: int
    asked: str = ""

    def as_plain(self) -> dict[str, Any]:
        """The fields that --json prints."""
        return asdict(self)

    def lines(self) -> Iterator[str]:
        """The plan as text."""
        before = _format_merges(self.keep_merges_before)
        yield (
            f"run {self.run} at merge {self.step}, position {self.position}: keeps {before}, "
            f"replayable from position {self.horizon or 1}; {self.blobs:,} blobs, "
            f"{_format_size(self.bytes)}"
        )
        if self.keep_merges:
            yield (
                f"to keep {_format_merges(self.keep_merges)}: a snapshot becomes the horizon once "
                f"{self.keep_merges} merges follow it, about every {self.keep_merges} merges"
            )
            yield (
                f"{self.going_blobs:,} of the current blobs would be deleted, "
                f"{_format_size(self.going_bytes)} of {_format_size(self.bytes)}"
            )
            yield (
                "kept: all events, counts and digests; merges, models and momentum from the "
                "horizon on. Older ones cannot be recomputed"
            )
        else:
            yield "to keep everything: the horizon stops moving; deleted blobs are not restored"
        yield self.asked or "dry run: add --apply to apply this setting"


async def retain(address: RunAddress, keep_merges: int, apply: bool) -> RetentionPlan:
    """Compute what would be deleted; if `apply`, send the setting to the syncer.

    Applying raises AskedWrongly if the run is closing or closed, Trouble if no syncer records it.
    """
    async with connect_run(address, SENDER) as connection:
        state, events = await _read_run(connection)
        plan = plan_retention(state, events, keep_merges)
        if not apply:
            return plan
        if state.closing is not None:
            raise AskedWrongly(
                f"run {state.run} is {'closed' if state.closed else 'closing'}, so its retention "
                "cannot change. Delete its whole prefix in the store when you no longer need it"
            )
        message = RetentionAsked(
            speaker=SENDER, life=random_incarnation(), said=1, keep_merges=keep_merges
        )
        asked = await send_and_wait(
            connection, message, lambda *record: _recorded_message(message, *record), state.position
        )
        return replace(plan, asked=asked)


def plan_retention(
    state: RunState, events: list[PositionedBlobEvent], keep_merges: int
) -> RetentionPlan:
    """Count the retained and the deletable blobs of `events`, which must not be deleted yet."""
    needs = RetainedVersions(frozenset(state.offers), state.versions, state.versions)
    deletable = deletable_blobs(
        state.run, events, state.position, positions_kept(events, state.position, needs)
    )
    retained = deletable_blobs(state.run, events, state.position, ())
    horizon = state.retention.horizon
    return RetentionPlan(
        run=state.run,
        keep_merges_before=state.keep_merges,
        keep_merges=keep_merges,
        horizon=horizon.position if horizon else 0,
        position=state.position,
        step=state.step,
        blobs=len(retained),
        bytes=sum(manifest.bytes for _, manifest in retained),
        going_blobs=len(deletable) if keep_merges else 0,
        going_bytes=sum(manifest.bytes for _, manifest in deletable) if keep_merges else 0,
    )


async def _read_run(connection: RunConnection) -> tuple[RunState, list[PositionedBlobEvent]]:
    """The current state of the run, and the events whose blobs are still retained."""
    state, events = initial_state(connection.opening), []
    last = await connection.tape.last()
    async for envelope in read_events(connection.tape, last):
        state = fold(state, envelope)
        if has_deletable_blobs(envelope.event):
            events.append(PositionedBlobEvent(envelope.position, envelope.event))
    horizon = state.retention.horizon
    if horizon is not None:
        kept = frozenset(horizon.kept)
        events = [each for each in events if each[0] > horizon.position or each[0] in kept]
    superseded = superseded_positions(events, checkpoints_to_keep(state))
    return state, [each for each in events if each.position not in superseded]


def _recorded_message(message: RetentionAsked, event: object, position: int) -> str | None:
    return f"applied: recorded on the tape at position {position}" if event == message else None


def _format_merges(keep_merges: int) -> str:
    return f"at least the newest {keep_merges} merges" if keep_merges else "everything"


def _format_size(size_bytes: int) -> str:
    return f"{size_bytes / 1e6:,.1f} MB"
