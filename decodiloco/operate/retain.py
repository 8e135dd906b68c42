"""`decodiloco retain`: shows what a run keeps, pins states, and changes how many merges are kept.

This command deletes nothing itself. It sends a message to an inbox; the leading syncer then raises
the horizon and deletes the blobs.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace
from typing import TypedDict

from decodiloco.connect.close import SENDER, random_incarnation, send_and_wait
from decodiloco.connect.run_connection import RunAddress, RunConnection, connect_run, read_events
from decodiloco.health.budget import StoreBudget
from decodiloco.operate.set_settings import change_settings, with_budget_values
from decodiloco.protocol.horizon import horizon_position
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.state import RunState
from decodiloco.protocol.steering import BUDGET, KEEP_MERGES, STATES_MB
from decodiloco.rules_versions import rules_of
from decodiloco.store.run.retention import (
    KeptStates,
    OlderStates,
    PositionedBlobEvent,
    RetainedVersions,
    deletable_blobs,
    describe_ranges,
    has_deletable_blobs,
    positions_kept,
    superseded_positions,
)
from decodiloco.syncer.command_runner import with_older_states
from decodiloco.syncer.leader_term import checkpoints_to_keep
from streams.errors import UsageError
from streams.events import RetentionAsked


class BestMerge(TypedDict):
    """The merge with the lowest validation loss, and whether its state is whole."""

    step: int
    loss: float
    kept: bool


@dataclass(frozen=True, slots=True)
class RetentionPlan:
    """What would be deleted if the last event became the horizon. The fields are `--json` keys.

    `blobs` and `bytes` count what is still retained, `going_blobs` and `going_bytes` the part that
    would be deleted. `states` are the stretches of whole states, as first and last merge.
    `bytes_max` is the store's peak under `keep_merges`, None if there is none. `asked` and `pinned`
    confirm `--apply` and a change of pins.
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
    states: list[tuple[int, int]]
    pins: list[int]
    best: BestMerge | None
    state_bytes: int
    states_bytes_max: int
    finished: bool
    bytes_max: int | None = None
    asked: str = ""
    pinned: str = ""

    def summary(self) -> Iterator[str]:
        """What the run keeps, as text."""
        before = _format_merges(self.keep_merges_before)
        yield (
            f"run {self.run} at merge {self.step}, position {self.position}: keeps {before}, "
            f"replayable from position {self.horizon or 1}; {self.blobs:,} blobs, "
            f"{_format_size(self.bytes)}"
        )
        yield f"states to fork or export, by merge: {describe_ranges(self.states)}"
        yield f"pins: {_format_pins(self.pins)}"
        if best := self.best:
            fate = "kept" if best["kept"] else "deleted"
            yield f"best: merge {best['step']}, validation loss {best['loss']:.4f}, {fate}"
        yield (
            f"a state takes {_format_size(self.state_bytes)}; older ones without a pin take at "
            f"most {_format_size(self.states_bytes_max)} (run.retention.states_mb)"
        )
        if self.bytes_max and not self.finished:
            yield (
                f"with {_format_merges(self.keep_merges)} and the learners so far, the store takes "
                f"up to {_format_size(self.bytes_max)}"
            )
        if self.finished:
            yield "the run is finished: it deletes nothing more, so these states need no pin"
        elif self.pinned:
            yield self.pinned

    def lines(self) -> Iterator[str]:
        """The summary and the effect of `keep_merges`, as text."""
        yield from self.summary()
        if self.keep_merges:
            yield (
                f"to keep {_format_merges(self.keep_merges)}: data before a snapshot is deleted "
                f"once {self.keep_merges} merges follow it, about every {self.keep_merges} merges"
            )
            yield (
                f"{self.going_blobs:,} of the current blobs would be deleted, "
                f"{_format_size(self.going_bytes)} of {_format_size(self.bytes)}"
            )
            yield (
                "kept: all events, counts and digests; merges, models and momentum from that "
                "snapshot on. Older merges cannot be recomputed"
            )
        else:
            yield "to keep everything: nothing more is deleted; deleted blobs are not restored"
        yield self.asked or "dry run: add --apply to apply this setting"


@dataclass(frozen=True, slots=True)
class StoredRun:
    """The current state of a run, the events whose blobs are retained, and its whole states."""

    state: RunState
    events: list[PositionedBlobEvent]
    kept: KeptStates


async def retain(
    address: RunAddress,
    keep_merges: int | None,
    apply: bool,
    pin: Collection[int] = (),
    unpin: Collection[int] = (),
    budget_mb: int | None = None,
) -> RetentionPlan:
    """Change the pins and compute what would be deleted; if `apply`, set `keep_merges` or a budget.

    Raises UsageError for a refused pin and for applying to a run that is closing or closed, and
    TransientError if no syncer records a change.
    """
    async with connect_run(address, SENDER) as connection:
        run, pinned = await _read_run(connection), ""
        if pin or unpin:
            run, pinned = await _change_pins(address, connection, run, pin, unpin)
        state, stated = run.state, {} if keep_merges is None else {KEEP_MERGES: keep_merges}
        if budget_mb is not None:
            stated = with_budget_values(state, {**stated, BUDGET: budget_mb})
            keep_merges = int(stated[KEEP_MERGES])
            steered = {**dict(state.steered), STATES_MB: str(stated[STATES_MB])}
            run = replace(run, state=replace(state, steered=tuple(steered.items())))
        plan = replace(plan_retention(run, keep_merges), pinned=pinned)
        if keep_merges is None or not apply:
            return plan
        if state.closing is not None:
            raise UsageError(
                f"run {state.run} is {'closed' if state.closed else 'closing'}, so its retention "
                "cannot change. `decodiloco retain RUN --shrink` frees most of a finished run "
                "folder; elsewhere, delete its whole prefix in the store when you no longer need it"
            )
        if budget_mb is not None:
            assignments = [f"{key}={value}" for key, value in stated.items()]
            at = (await change_settings(address, assignments, "decodiloco retain")).position
        else:
            message = RetentionAsked(
                speaker=SENDER, life=random_incarnation(), said=1, keep_merges=keep_merges
            )
            at = await send_and_wait(
                connection,
                message,
                lambda event, at: at if event == message else None,
                state.position,
            )
        return replace(plan, asked=f"applied: recorded on the tape at position {at}")


def plan_retention(run: StoredRun, keep_merges: int | None) -> RetentionPlan:
    """Count what is retained, and what `keep_merges` would delete; None proposes no change."""
    state, events, at = run.state, run.events, run.state.position
    needs = RetainedVersions(frozenset(state.offers), state.versions, state.versions)
    needed = positions_kept(events, at, needs)
    kept = with_older_states(needed, state, events, at, state.step + (keep_merges or 0))
    deletable = deletable_blobs(state.run, events, at, kept) if keep_merges else ()
    retained = deletable_blobs(state.run, events, at, ())
    older, best = OlderStates(events, at, state.opening.versions), state.retention.best
    keeps_states = rules_of(state.rules).can_be_steered
    keep = state.keep_merges if keep_merges is None else keep_merges
    budget = StoreBudget.of(state.config, state.layout, len(state.learners))
    peak_bytes = budget.peak_bytes(state.config.retention.model_copy(update={"keep_merges": keep}))
    return RetentionPlan(
        run=state.run,
        keep_merges_before=state.keep_merges,
        keep_merges=keep,
        horizon=horizon_position(state),
        position=at,
        step=state.step,
        blobs=len(retained),
        bytes=sum(manifest.bytes for _, manifest in retained),
        going_blobs=len(deletable),
        going_bytes=sum(manifest.bytes for _, manifest in deletable),
        states=run.kept.ranges(),
        pins=sorted(state.config.retention.pins),
        best=BestMerge(step=best[0], loss=best[1], kept=run.kept.has(best[0])) if best else None,
        state_bytes=older.state_bytes,
        states_bytes_max=older.room_bytes(state.config.retention) if keeps_states else 0,
        finished=state.closing is not None,
        bytes_max=round(peak_bytes) if keep else None,
    )


def pins_after(run: StoredRun, pin: Collection[int], unpin: Collection[int]) -> list[int]:
    """The run's pins after a request. Raises UsageError if it cannot be met."""
    state, before = run.state, set(run.state.config.retention.pins)
    if both := set(pin) & set(unpin):
        raise UsageError(f"merge {min(both)} is given for both --pin and --unpin")
    if unknown := set(unpin) - before:
        raise UsageError(f"merge {min(unknown)} is not pinned; pins: {_format_pins(before)}")
    for step in pin:
        if not run.kept.has(step) and (step <= state.step or state.closed is not None):
            raise _not_kept(run, step)
    after = sorted(before.union(pin).difference(unpin))
    if state.closing is not None or not pin:
        return after
    if not rules_of(state.rules).can_be_steered:
        raise UsageError(
            f"run {state.run} was created by an older release and has no pins. Export the merge, "
            "fork the run, or stop deleting with --keep-merges 0 --apply"
        )
    return after


async def _change_pins(
    address: RunAddress,
    connection: RunConnection,
    run: StoredRun,
    pin: Collection[int],
    unpin: Collection[int],
) -> tuple[StoredRun, str]:
    """The run after the change, and a confirmation."""
    pins = pins_after(run, pin, unpin)
    if run.state.closing is not None:
        return run, "the pins were not changed"
    if set(pins) == set(run.state.config.retention.pins):
        return run, "already pinned"
    report = await change_settings(address, [f"retention.pins={pins}"], "decodiloco retain")
    run = await _read_run(connection)
    # A horizon may have been recorded between the check and the pin.
    if gone := [step for step in pin if step <= run.state.step and not run.kept.has(step)]:
        pins = [step for step in run.state.config.retention.pins if step not in gone]
        await change_settings(address, [f"retention.pins={pins}"], "the pinned state is deleted")
        raise _not_kept(run, gone[0])
    return run, f"pins recorded on the tape at position {report.position}"


def _not_kept(run: StoredRun, step: int) -> UsageError:
    return UsageError(
        f"run {run.state.run} does not have the state at merge {step}, so it cannot be pinned. "
        f"Kept states: {run.kept.describe()}"
    )


async def _read_run(connection: RunConnection) -> StoredRun:
    state, events = initial_state(connection.opening), []
    states = KeptStates(connection.opening.step)
    last = await connection.tape.last()
    async for envelope in read_events(connection.tape, last):
        state = fold(state, envelope)
        states.add(envelope)
        if has_deletable_blobs(envelope.event):
            events.append(PositionedBlobEvent(envelope.position, envelope.event))
    horizon = state.retention.horizon
    if horizon is not None:
        kept = frozenset(horizon.kept)
        events = [each for each in events if each[0] > horizon.position or each[0] in kept]
    superseded = superseded_positions(events, checkpoints_to_keep(state))
    return StoredRun(state, [each for each in events if each.position not in superseded], states)


def _format_merges(keep_merges: int) -> str:
    return f"at least the newest {keep_merges} merges" if keep_merges else "everything"


def _format_pins(pins: Collection[int]) -> str:
    return ", ".join(map(str, sorted(pins))) or "none"


def _format_size(size_bytes: int) -> str:
    return f"{size_bytes / 1e6:,.1f} MB"
