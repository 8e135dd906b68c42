"""Finds in a tape what a fork takes over: the state at a merge, cursors, checkpoints and losses.

A fork is a new run that continues from a merge of its parent. Here `step` counts merges, as it does
in the events.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.snapshot import state_digest
from decodiloco.protocol.state import Learner, RunState
from decodiloco.retention.states import KeptStates
from decodiloco.store.run.opening import (
    LOSSES_MAX,
    Opening,
    Parent,
    ParentCheckpoint,
    ParentFragment,
    ParentLearner,
)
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

    The model comes from `state`. The cursors, each learner's position in its data, come from
    `data_state`, which is later if the fork skips data. `is_rollback` marks a fork from a chosen
    merge: learners may have trained beyond it, and nothing of that training may reach the fork.
    """

    state: RunState
    data_state: RunState
    opened_digest: bytes = b""  # of the parent's first record
    is_rollback: bool = False
    buffers: BuffersStored | None = None  # the running statistics that the fork starts with
    checkpoints: dict[str, list[FoundCheckpoint]] = field(default_factory=dict)
    # By merge: its number, its tokens and its validation loss.
    losses: dict[int, tuple[int, int, float]] = field(default_factory=dict)

    def past_checkpoints(self, learner: str) -> list[FoundCheckpoint]:
        """The learner's checkpoints that the fork may use, newest first.

        Of two equal ones, that in the store comes first. A fork from an earlier merge (a rollback)
        takes only checkpoints of merged steps, since later optimizer state may contain the very
        fault that it undoes.
        """
        usable = self.checkpoints.get(learner, [])
        if self.is_rollback:
            known = self.state.learners.get(learner)
            # It has an account for each fragment, with the last of its steps that was merged.
            merged_step = max(account.merged_step for account in known.accounts) if known else 0
            usable = [entry for entry in usable if entry.checkpoint.learner_step <= merged_step]
        usable = [entry for entry in usable if entry.checkpoint.step <= self.state.step]
        return sorted(usable, key=_newest_first)

    def cursor(self, learner: str) -> bytes:
        """The learner's position in its data (its cursor) with which it starts in the fork.

        It comes from `data_state`, which is later than the model's `state` if the fork skips data.
        A Lightning or transformers trainer also keeps its steps and schedules in the cursor. A
        rollback takes those from `state`, since only the data is to be skipped.
        """
        past = _learners(self.state).get(learner)
        later = _learners(self.data_state).get(learner)
        assert later is not None
        old = _trainer_cursor(past.cursor if past else b"")
        new = _trainer_cursor(later.cursor)
        if not (new and self.is_rollback):
            return later.cursor
        short = {"steps": old.get("steps", 0), "data": new["data"]}
        whole = pack(old | short)  # without room for the trainer's state, that starts over
        return whole if len(whole) <= CURSOR_BYTES_MAX else pack(short)

    def parent(self, source: str) -> Parent:
        """Describes the parent run for the fork's manifest, still without checkpoints.

        The model comes from `state`, and the learners' data positions from the later `data_state`.
        """
        state = self.state
        later = self.data_state
        known = _learners(later)
        grandparent = state.opening.parent
        losses = [self.losses[step] for step in sorted(self.losses) if step <= state.step]
        stride = max(1, math.ceil(len(losses) / LOSSES_MAX))
        skipped_before = grandparent.skipped_tokens if grandparent else 0
        return Parent(
            run=state.run,
            source=source,
            position=state.position,
            opened_digest=self.opened_digest,
            record_digest=state.digest,
            state_digest=state_digest(state),
            tokens=state.tokens,
            fragments=tuple(
                ParentFragment(
                    version=fragment.version,
                    momentum=fragment.momentum,
                    residual=fragment.residual,
                    steps=state.merged_steps.get(index, 0),
                )
                for index, fragment in enumerate(state.fragments)
            ),
            cursors_position=later.position,
            learners=tuple(
                ParentLearner(id=name, slot=known[name].slot, cursor=self.cursor(name))
                for name in sorted(known)
            ),
            # A long curve is thinned out from its end, so that the newest loss is always kept.
            losses=tuple(losses[::-stride][::-1]),
            is_rollback=self.is_rollback or bool(grandparent and grandparent.is_rollback),
            skipped_tokens=later.tokens - state.tokens + skipped_before,
            buffers=self.buffers,
        )


def find_fork_point(
    opening: Opening, envelopes: Iterable[Envelope], step: int, data_step: int
) -> ForkPoint:
    """Reads a run's tape, and collects what a fork takes over from it.

    The model is that after merge `step`, and the learners' positions in their data (cursors) are
    those after merge `data_step`. For the newest merge it takes the state at the end of the tape,
    which has the final cursors. Raises UsageError if a merge does not exist, or if retention has
    deleted its model.
    """
    state = initial_state(opening)
    kept = KeptStates(opening.step)  # follows which merges retention has not deleted
    point = _inherited_point(state)
    states: dict[int, RunState] = {}  # by merge
    for envelope in envelopes:
        state = fold(state, envelope)
        kept.add(envelope)
        _collect(point, envelope)
        if state.step in (step, data_step) and state.step not in states:
            states[state.step] = state
    states[state.step] = state
    states[NEWEST] = state
    if step not in states or not kept.has(states[step].step):
        why = "was deleted by retention" if step in states else "does not exist"
        raise UsageError(
            f"run {state.run}: the state at merge {step} {why}; kept are {kept.describe()}"
        )
    if data_step not in states or states[data_step].step < states[step].step:
        raise UsageError(
            f"run {state.run}: data can be skipped until a merge from {states[step].step} to "
            f"{state.step}, not {data_step}"
        )
    point.state = states[step]
    point.data_state = states[data_step]
    # In a rollback, learners have trained beyond the fork's merge, and that must not reach it.
    point.is_rollback = step != NEWEST and not point.state.closed
    # The newest running statistics, as of BatchNorm, from before the fork's merge.
    past_buffers = [
        buffers for position, buffers in kept.statistics.items() if position <= point.state.position
    ]
    point.buffers = max(past_buffers, key=lambda buffers: buffers.step, default=point.buffers)
    return point


def _inherited_point(initial: RunState) -> ForkPoint:
    """The fork point before a run's first event, to which its tape then adds.

    If that run is a fork itself, it begins with the losses and checkpoints of its own parent.
    """
    opening = initial.opening
    point = ForkPoint(initial, initial, buffers=opening.buffers)
    if opening.parent:
        point.losses = {step: (step, tokens, loss) for step, tokens, loss in opening.parent.losses}
    for name, learner in opening.inherited.items():
        # A fork made by release 0.3 may name a checkpoint from after its starting point.
        if learner.stored and learner.stored.step <= opening.step:
            inherited = learner.stored.model_copy(update={"learner_step": 0})
            point.checkpoints[name] = [FoundCheckpoint(inherited, is_on_disk=False)]
    return point


def _newest_first(entry: FoundCheckpoint) -> tuple[int, int, bool]:
    return -entry.checkpoint.step, -entry.checkpoint.learner_step, entry.is_on_disk


def _learners(state: RunState) -> dict[str, ParentLearner | Learner]:
    """All learners by id, including those of a parent run that have not joined this one."""
    return {**state.opening.inherited, **state.learners}


def _trainer_cursor(cursor: bytes) -> dict[str, Any]:
    """The fields of a trainer's cursor; empty for any other kind of cursor."""
    with suppress(Unreadable):
        value = unpack(cursor, CURSOR_BYTES_MAX)
        if isinstance(value, dict) and value.keys() - {"trainer"} == {"steps", "data"}:
            return value
    return {}


def _collect(point: ForkPoint, envelope: Envelope) -> None:
    """Adds to `point` the validation loss or checkpoint of a record, and the first digest."""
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
                known[:] = [entry for entry in known if not entry.is_on_disk]
            known.append(FoundCheckpoint(checkpoint, is_on_disk))
        case _:
            pass
