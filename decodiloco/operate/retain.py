"""`decodiloco retain`: shows what a run keeps, pins states, and changes how many merges are kept.

This command deletes nothing itself. It sends a message to an inbox; the leading syncer then raises
the horizon, the tape position before which data may go, and deletes the blobs. A finished run has
no syncer, so its pins go right to the tape.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import NotRequired, TypedDict

from decodiloco.config.changes import as_text
from decodiloco.connect.close import SENDER, random_incarnation, send_and_wait
from decodiloco.connect.run_connection import RunAddress, RunConnection, connect_run, read_events
from decodiloco.launch.replay_tools import ReplayTools
from decodiloco.monitor.status.describe import validation_text
from decodiloco.operate.last_writer import LastWriter, finished_config, with_last_writer
from decodiloco.operate.set_settings import change_settings, with_budget_values
from decodiloco.protocol.horizon import FILE_BYTES, HISTORY_MB, horizon_position
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.state import RunState
from decodiloco.protocol.steering import (
    BUDGET,
    KEEP_MERGES,
    PINS,
    STATES_MB,
    check_final_change,
    with_implied_values,
)
from decodiloco.retention.budget import StoreBudget
from decodiloco.retention.inventory import Inventory, StoredBlob
from decodiloco.retention.jobs import RetentionJobs
from decodiloco.retention.plan import (
    older_states_bytes_max,
    plan_horizon,
    wanted_retention,
    whole_state_bytes,
)
from decodiloco.retention.states import describe_ranges
from decodiloco.retention.store_size import MB
from decodiloco.rules_versions import rules_of
from decodiloco.store.run.opening import Opening
from streams.envelope import Envelope
from streams.errors import TransientError, UsageError
from streams.event_parts import ChangedSetting
from streams.events import RetentionAsked, SettingsChanged


class BestMerge(TypedDict):
    """The merge with the lowest validation loss, and whether its state is whole."""

    step: int
    loss: float
    kept: bool
    score: NotRequired[float]  # if the loss is a negated one


@dataclass(frozen=True, slots=True)
class RetentionPlan:
    """What would be deleted if the last event became the horizon. The fields are `--json` keys.

    `blobs` and `bytes` count what is still retained, `going_blobs` and `going_bytes` the part that
    would be deleted. `states` are the stretches of whole states, as first and last merge.
    `bytes_max` is the store's peak under `keep_merges`, None if there is none. `asked` and `pinned`
    confirm `--apply` and a change of pins. No merge is deleted below `history_bytes_max`.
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
    history_bytes_max_before: int = 0
    history_bytes_max: int = 0
    asked: str = ""
    pinned: str = ""

    def summary(self) -> Iterator[str]:
        """What the run keeps, as text."""
        before = _format_merges(self.keep_merges_before, self.history_bytes_max_before)
        yield (
            f"run {self.run} at merge {self.step}, position {self.position}: keeps {before}, "
            f"replayable from position {self.horizon or 1}; {self.blobs:,} blobs, "
            f"{_format_size(self.bytes)}"
        )
        yield f"states to fork or export, by merge: {describe_ranges(self.states)}"
        yield "that list is from the tape; `decodiloco verify` checks the stored files"
        yield f"pins: {_format_pins(self.pins)}"
        if best := self.best:
            outcome = "kept" if best["kept"] else "deleted"
            result = validation_text(best["loss"], is_score="score" in best)
            yield f"best: merge {best['step']}, {result}, {outcome}"
        yield (
            f"a state takes up to {_format_size(self.state_bytes)}; older ones without a pin "
            f"take at most {_format_size(self.states_bytes_max)} (run.retention.states_mb)"
        )
        if self.bytes_max and not self.finished:
            kept = _format_merges(self.keep_merges, self.history_bytes_max)
            yield (
                f"with {kept} and the learners so far, the store takes up to "
                f"{_format_size(self.bytes_max)}"
            )
        if self.finished:
            yield "the run is finished; only --shrink deletes more, and it keeps the pinned states"
        if self.pinned:
            yield self.pinned

    def lines(self) -> Iterator[str]:
        """The summary and the effect of `keep_merges`, as text."""
        yield from self.summary()
        if self.keep_merges and self.history_bytes_max:
            yield (
                f"to keep {_format_merges(self.keep_merges, self.history_bytes_max)}: the oldest "
                f"merges are deleted beyond that, {_format_size(self.going_bytes)} of the current "
                f"{_format_size(self.bytes)}"
            )
        elif self.keep_merges:
            yield (
                f"to keep {_format_merges(self.keep_merges)}: data before a snapshot is deleted "
                f"once {self.keep_merges} merges follow it"
            )
            yield (
                f"{self.going_blobs:,} of the current blobs would be deleted by then, "
                f"{_format_size(self.going_bytes)} of {_format_size(self.bytes)}"
            )
            yield (
                "kept: all events, counts and digests; merges, models and momentum from that "
                "snapshot on. Older merges cannot be recomputed"
            )
        else:
            yield "to keep everything: nothing more is deleted; deleted blobs are not restored"
        yield self.asked or "dry run: add --apply to apply this setting"


@dataclass(slots=True)
class StoredRun:
    """The current state of a run, and what its store has."""

    state: RunState
    inventory: Inventory

    @staticmethod
    def of(opening: Opening, envelopes: Iterable[Envelope] = ()) -> StoredRun:
        """The run after these records of its tape."""
        checkpoints_kept = opening.run.retention.checkpoints_kept
        inventory = Inventory(opening.run.name, checkpoints_kept, opening.step)
        run = StoredRun(initial_state(opening), inventory)
        for envelope in envelopes:
            run.add(envelope)
        return run

    def add(self, envelope: Envelope) -> None:
        """Takes the next record of the tape."""
        self.state = fold(self.state, envelope)
        self.inventory.add(envelope)


async def retain(
    address: RunAddress,
    keep_merges: int | None,
    apply: bool,
    pin: Collection[int] = (),
    unpin: Collection[int] = (),
    budget_mb: int | None = None,
) -> RetentionPlan:
    """Carries out `decodiloco retain` on a live run, and returns what the run keeps and deletes.

    Pins, which protect the state at a merge, change at once. A new `keep_merges` or budget is only
    previewed, unless `apply` is set.

    Raises UsageError for a refused pin and for applying to a run that is closing or closed, and
    TransientError if no syncer records a change.
    """
    async with connect_run(address, SENDER) as connection:
        run = await _read_run(connection)
        pinned = ""
        if pin or unpin:
            run, pinned = await _change_pins(address, connection, run, pin, unpin)
        state = run.state
        plan, stated = propose(run, keep_merges, budget_mb, apply)
        plan = replace(plan, pinned=pinned)
        if not (stated and apply):
            return plan
        if budget_mb is not None:
            assignments = [f"{key}={value}" for key, value in stated.items()]
            report = await change_settings(address, assignments, "decodiloco retain")
            recorded_at = report.position
        else:
            message = RetentionAsked(
                speaker=SENDER, life=random_incarnation(), said=1, keep_merges=plan.keep_merges
            )
            recorded_at = await send_and_wait(
                connection,
                message,
                lambda event, position: position if event == message else None,
                state.position,
            )
        return replace(plan, asked=f"applied: recorded on the tape at position {recorded_at}")


def retain_stopped(
    run: StoredRun,
    keep_merges: int | None,
    apply: bool,
    pin: Collection[int] = (),
    unpin: Collection[int] = (),
    budget_mb: int | None = None,
) -> RetentionPlan:
    """Previews what a run without a server keeps and would delete, from its recorded tape.

    It changes nothing, and raises if a change is asked for.
    """
    _refuse_pins_while_ending(run, pins_after(run, pin, unpin))
    plan, _ = propose(run, keep_merges, budget_mb, apply)
    asks_for_change = apply or pin or unpin
    if run.state.closing is None and asks_for_change:
        raise TransientError(
            f"run {run.state.run} is stopped, and only its syncer can record a change; continue "
            "it with `decodiloco up`, then repeat this command"
        )
    return plan


def pin_finished_folder(
    folder: Path, pin: Collection[int], unpin: Collection[int], replay: ReplayTools
) -> str:
    """Pins or unpins merges of the finished run in this folder, and returns a confirmation.

    It is empty if there is nothing to change, or `up` has not finished this run.
    """
    config = finished_config(folder) if pin or unpin else None
    if config is None:
        return ""
    return with_last_writer(folder, config, replay, partial(pin_finished, pin=pin, unpin=unpin))


async def pin_finished(writer: LastWriter, pin: Collection[int], unpin: Collection[int]) -> str:
    """Records a change of pins on the open tape of a finished run, and confirms it."""
    state = writer.state
    inventory = await RetentionJobs(writer.backends).inventory_at(state)
    pins = pins_after(StoredRun(state, inventory), pin, unpin)
    if set(pins) == set(state.config.retention.pins):
        return "already pinned"
    change = SettingsChanged(
        speaker=SENDER,
        round=state.next_round,
        values=(ChangedSetting(key=PINS, value=as_text(pins)),),
        reason="decodiloco retain",
        life=random_incarnation(),
        said=1,
    )
    check_final_change(state, change)
    await writer.append(change)
    return f"pins recorded on the tape at position {writer.state.position}"


def propose(
    run: StoredRun, keep_merges: int | None, budget_mb: int | None, apply: bool
) -> tuple[RetentionPlan, dict[str, object]]:
    """Previews a new `keep_merges` or storage budget for a run.

    Returns what would be kept and deleted, and the settings that would have to change. Raises
    UsageError if they are to `apply` to a run that is ending.
    """
    state = run.state
    options = {KEEP_MERGES: keep_merges, BUDGET: budget_mb}
    stated = {key: value for key, value in options.items() if value is not None}
    if stated and apply and state.closing is not None:
        raise UsageError(
            f"run {state.run} is {'closed' if state.closed else 'closing'}, so its retention "
            "cannot change. `decodiloco retain RUN --shrink` frees most of a finished run "
            "folder; elsewhere, delete its whole prefix in the store when you no longer need it"
        )
    if not stated:
        return plan_retention(run, None), {}
    values = with_budget_values(state, stated)
    values = with_implied_values(state.config, values, state.step, state.tokens)
    limits = {key: str(values[key]) for key in (STATES_MB, HISTORY_MB) if key in values}
    # `steered` has the settings that were changed while the run ran; pretend that these were.
    proposed = replace(state, steered=tuple((dict(state.steered) | limits).items()))
    plan = plan_retention(replace(run, state=proposed), int(values[KEEP_MERGES]))
    return replace(plan, history_bytes_max_before=MB * state.config.retention.history_mb), values


def plan_retention(run: StoredRun, keep_merges: int | None) -> RetentionPlan:
    """Count what is retained, and what `keep_merges` would delete; None proposes no change."""
    state = run.state
    deletable = _deletable(run, keep_merges) if keep_merges else []
    retained = run.inventory.blobs_outside(())
    keep = state.keep_merges if keep_merges is None else keep_merges
    retention = state.config.retention.model_copy(update={"keep_merges": keep})
    budget = StoreBudget.of(state.config, state.layout, len(state.learners), state.rules)
    if budget.rebuilds:  # the run stores few versions whole, and rebuilds the others from deltas
        state_bytes = round(budget.older_state_bytes(retention))
    else:
        state_bytes = whole_state_bytes(run.inventory)
    return RetentionPlan(
        run=state.run,
        keep_merges_before=state.keep_merges,
        keep_merges=keep,
        horizon=horizon_position(state),
        position=state.position,
        step=state.step,
        blobs=len(retained),
        bytes=sum(blob.bytes for blob in retained),
        going_blobs=len(deletable),
        going_bytes=sum(blob.bytes for blob in deletable),
        states=run.inventory.states.ranges(),
        pins=sorted(state.config.retention.pins),
        best=_best_merge(run.inventory, state.config.evaluates_reward),
        state_bytes=state_bytes,
        states_bytes_max=older_states_bytes_max(wanted_retention(state), state_bytes),
        finished=state.closing is not None,
        bytes_max=round(budget.peak_bytes(retention)) if keep else None,
        history_bytes_max_before=MB * retention.history_mb,
        history_bytes_max=MB * retention.history_mb,
    )


def _best_merge(inventory: Inventory, is_score: bool) -> BestMerge | None:
    """The merge with the lowest validation loss; None before the first evaluation.

    `is_score` says that the losses are negated scores. `kept` tells whether the store still has
    that merge's model.
    """
    best = inventory.best()
    if best.overall is None:
        return None
    merge = BestMerge(
        step=best.overall.step, loss=best.overall.loss, kept=best.kept == best.overall
    )
    if is_score:
        merge["score"] = -best.overall.loss
    return merge


def _deletable(run: StoredRun, keep_merges: int) -> list[StoredBlob]:
    """The present blobs that would be deleted once `keep_merges` further merges have been made.

    Those that current, pinned or otherwise retained states need are not among them. Under a size
    limit for the history, only the oldest are deleted, until the rest fits.
    """
    state = run.state
    retention = wanted_retention(state)
    fragments = len(state.fragments)
    deletion_merge = state.step + keep_merges
    kept_positions = plan_horizon(
        run.inventory, state.position, state.offers, retention, fragments, deletion_merge
    )
    blobs = run.inventory.blobs_outside(kept_positions)
    if not state.config.retention.history_mb:
        return blobs
    excess_bytes = state.retention.history_bytes - MB * state.config.retention.history_mb
    oldest = []
    for blob in blobs:
        if excess_bytes <= 0:
            break
        oldest.append(blob)
        excess_bytes -= FILE_BYTES + blob.bytes  # the budget also counts an overhead per file
    return oldest


def pins_after(run: StoredRun, pin: Collection[int], unpin: Collection[int]) -> list[int]:
    """The run's pins after a request. Raises UsageError if it cannot be met."""
    state = run.state
    before = set(run.state.config.retention.pins)
    if both := set(pin) & set(unpin):
        raise UsageError(f"merge {min(both)} is given for both --pin and --unpin")
    if unknown := set(unpin) - before:
        raise UsageError(f"merge {min(unknown)} is not pinned; pins: {_format_pins(before)}")
    for merge in pin:
        is_still_to_come = merge > state.step and state.closed is None
        if not run.inventory.states.has(merge) and not is_still_to_come:
            raise _not_kept(run, merge)
    after = sorted(before.union(pin).difference(unpin))
    if pin and not rules_of(state.rules).can_be_steered:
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
    """Has the syncer record new pins. Returns the run after the change, and a confirmation."""
    pins = pins_after(run, pin, unpin)
    _refuse_pins_while_ending(run, pins)
    if set(pins) == set(run.state.config.retention.pins):
        return run, "already pinned"
    report = await change_settings(address, [f"{PINS}={pins}"], "decodiloco retain")
    run = await _read_run(connection)
    # The syncer may have deleted a state between our check and the pin; then unpin it again.
    states = run.inventory.states
    if gone := [merge for merge in pin if merge <= run.state.step and not states.has(merge)]:
        pins = [merge for merge in run.state.config.retention.pins if merge not in gone]
        await change_settings(address, [f"{PINS}={pins}"], "the pinned state is deleted")
        raise _not_kept(run, gone[0])
    return run, f"pins recorded on the tape at position {report.position}"


def _refuse_pins_while_ending(run: StoredRun, pins: Collection[int]) -> None:
    """Raises UsageError for new pins once the run closes, since no syncer would record them."""
    state = run.state
    if state.closing is not None and set(pins) != set(state.config.retention.pins):
        raise UsageError(
            f"run {state.run} is {'closed' if state.closed else 'closing'}, and gives up no "
            "further state by itself. To pin one before --shrink, give the run's folder once `up` "
            "has finished it"
        )


def _not_kept(run: StoredRun, merge: int) -> UsageError:
    return UsageError(
        f"run {run.state.run} does not have the state at merge {merge}, so it cannot be pinned. "
        f"Kept states: {run.inventory.states.describe()}"
    )


async def _read_run(connection: RunConnection) -> StoredRun:
    run = StoredRun.of(connection.opening)
    async for envelope in read_events(connection.tape, await connection.tape.last()):
        run.add(envelope)
    return run


def _format_merges(keep_merges: int, history_bytes_max: int = 0) -> str:
    if keep_merges and history_bytes_max:
        return f"all merges that fit into {_format_size(history_bytes_max)}"
    return f"at least the newest {keep_merges} merges" if keep_merges else "everything"


def _format_pins(pins: Collection[int]) -> str:
    return ", ".join(map(str, sorted(pins))) or "none"


def _format_size(size_bytes: int) -> str:
    return f"{size_bytes / 1e6:,.1f} MB"
