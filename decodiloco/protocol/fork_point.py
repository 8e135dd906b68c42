"""Finds in a tape what a fork takes over: the state at a merge, cursors, checkpoints and losses."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.snapshot import state_digest
from decodiloco.protocol.state import Learner, RunState
from decodiloco.store.run.opening import (
    LOSSES_MAX,
    Opening,
    Parent,
    ParentCheckpoint,
    ParentFragment,
    ParentLearner,
)
from decodiloco.store.run.retention import KeptStates
from streams.codec import pack, unpack
from streams.envelope import Envelope
from streams.errors import Unreadable, UsageError
from streams.event_parts import CURSOR_BYTES_MAX
from streams.events import BuffersStored, CheckpointStored, CheckpointWritten, EvaluationReported

# Passed as a merge number, it selects the end of the tape. No run has this many merges.
NEWEST = 2**53


class FoundCheckpoint(NamedTuple):
    """A checkpoint that the tape names. It may have been deleted since."""

    checkpoint: ParentCheckpoint
    is_on_disk: bool


@dataclass
class ForkPoint:
    """The states of the parent run that a fork starts from.

    The model comes from `state`. The data cursors come from `data_state`, which is later if the
    fork skips data. With `is_rollback`, learners may have trained beyond the chosen merge, and
    nothing of that training may reach the fork.
    """

    state: RunState
    data_state: RunState
    opened_digest: bytes = b""
    is_rollback: bool = False
    buffers: BuffersStored | None = None
    checkpoints: dict[str, list[FoundCheckpoint]] = field(default_factory=dict)
    losses: dict[int, tuple[int, int, float]] = field(default_factory=dict)

    def past_checkpoints(self, learner: str) -> list[FoundCheckpoint]:
        """A learner's checkpoints, newest first; of two equal ones, the one in the store first.

        A rollback takes only checkpoints of merged steps, since later optimizer state may contain
        the very fault that it undoes.
        """
        found, own = self.checkpoints.get(learner, []), self.state.learners.get(learner)
        if self.is_rollback:
            merged = max(each.merged_step for each in own.accounts) if own else 0
            found = [each for each in found if each.checkpoint.learner_step <= merged]
        found = [each for each in found if each.checkpoint.step <= self.state.step]
        return sorted(found, key=lambda x: (-x[0].step, -x[0].learner_step, x.is_on_disk))

    def cursor(self, learner: str) -> bytes:
        """The learner's data cursor in `data_state`.

        A trainer's cursor (`decodiloco.integrations.progress`) also holds its step count and
        schedules. A rollback takes those from `state`, since only the data is to be skipped.
        """
        past, later = (_learners(each).get(learner) for each in (self.state, self.data_state))
        assert later is not None
        old, new = _trainer_cursor(past.cursor if past else b""), _trainer_cursor(later.cursor)
        if not (new and self.is_rollback):
            return later.cursor
        short = {"steps": old.get("steps", 0), "data": new["data"]}
        whole = pack(old | short)
        return whole if len(whole) <= CURSOR_BYTES_MAX else pack(short)

    def parent(self, source: str) -> Parent:
        """The parent as the fork's manifest describes it, still without checkpoints."""
        state, later, known = self.state, self.data_state, _learners(self.data_state)
        before = state.opening.parent
        losses = [self.losses[step] for step in sorted(self.losses) if step <= state.step]
        stride = max(1, -(-len(losses) // LOSSES_MAX))
        return Parent(
            run=state.run,
            source=source,
            position=state.position,
            opened_digest=self.opened_digest,
            record_digest=state.digest,
            state_digest=state_digest(state),
            tokens=state.tokens,
            fragments=tuple(
                ParentFragment(version=each.version, momentum=each.momentum, residual=each.residual)
                for each in state.fragments
            ),
            cursors_position=later.position,
            learners=tuple(
                ParentLearner(id=name, slot=known[name].slot, cursor=self.cursor(name))
                for name in sorted(known)
            ),
            # A long curve is thinned out from its end, so that the newest loss is always kept.
            losses=tuple(losses[::-stride][::-1]),
            is_rollback=self.is_rollback or bool(before and before.is_rollback),
            skipped_tokens=later.tokens - state.tokens + (before.skipped_tokens if before else 0),
            buffers=self.buffers,
        )


def find_fork_point(
    opening: Opening, envelopes: Iterable[Envelope], step: int, data_step: int
) -> ForkPoint:
    """The states right after these merges. Raises UsageError unless the first one is kept.

    For the newest merge it is the state at the end of the tape, which has the final data cursors.
    """
    state, kept = initial_state(opening), KeptStates(opening.step)
    point, found = ForkPoint(state, state, buffers=opening.buffers), {}
    point.losses = {each[0]: each for each in opening.parent.losses} if opening.parent else {}
    for name, each in opening.inherited.items():
        # A fork made by release 0.3 may name a checkpoint from after its starting point.
        if each.stored and each.stored.step <= opening.step:
            inherited = each.stored.model_copy(update={"learner_step": 0})
            point.checkpoints[name] = [FoundCheckpoint(inherited, False)]
    for envelope in envelopes:
        state = fold(state, envelope)
        kept.add(envelope)
        _note(point, envelope)
        if state.step in (step, data_step) and state.step not in found:
            found[state.step] = state
    found[NEWEST] = found[state.step] = state
    if step not in found or not kept.has(found[step].step):
        why = "was deleted by retention" if step in found else "does not exist"
        raise UsageError(
            f"run {state.run}: the state at merge {step} {why}; kept are {kept.describe()}"
        )
    if data_step not in found or found[data_step].step < found[step].step:
        raise UsageError(
            f"run {state.run}: data can be skipped until a merge from {found[step].step} to "
            f"{state.step}, not {data_step}"
        )
    point.state, point.data_state = found[step], found[data_step]
    point.is_rollback = step != NEWEST and not point.state.closed
    past = [each for position, each in kept.statistics.items() if position <= point.state.position]
    point.buffers = max(past, key=lambda each: each.step, default=point.buffers)
    return point


def _learners(state: RunState) -> dict[str, ParentLearner | Learner]:
    return {**state.opening.inherited, **state.learners}


def _trainer_cursor(cursor: bytes) -> dict[str, Any]:
    """The fields of a trainer's cursor; empty for any other kind of cursor."""
    with suppress(Unreadable):
        value = unpack(cursor, CURSOR_BYTES_MAX)
        if isinstance(value, dict) and value.keys() - {"trainer"} == {"steps", "data"}:
            return value
    return {}


def _note(point: ForkPoint, envelope: Envelope) -> None:
    point.opened_digest = point.opened_digest or envelope.digest
    match event := envelope.event:
        case EvaluationReported():
            point.losses[event.step] = event.step, event.tokens, event.loss
        case CheckpointStored() | CheckpointWritten():
            checkpoint = ParentCheckpoint(
                learner_step=event.learner_step,
                step=event.step,
                manifests=(event.manifest, *event.parts),
            )
            known = point.checkpoints.setdefault(event.learner, [])
            is_on_disk = isinstance(event, CheckpointWritten)
            if is_on_disk:  # a disk keeps only the newest
                known[:] = [each for each in known if not each.is_on_disk]
            known.append(FoundCheckpoint(checkpoint, is_on_disk))
        case _:
            pass
