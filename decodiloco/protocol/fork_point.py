"""Finds in a tape what a fork takes over: the state at a merge, cursors, checkpoints and losses."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.snapshot import state_digest
from decodiloco.protocol.state import Learner, RunState
from decodiloco.store.run.kept_states import KeptStates
from decodiloco.store.run.opening import Opening
from decodiloco.store.run.parent import (
    LOSSES_MAX,
    Parent,
    ParentCheckpoint,
    ParentFragment,
    ParentLearner,
)
from streams.envelope import Envelope
from streams.errors import AskedWrongly
from streams.events import CheckpointStored, CheckpointWritten, EvaluationReported

NEWEST = 2**53  # as a merge number: the end of the tape


class FoundCheckpoint(NamedTuple):
    """A checkpoint that the tape names. It may have been deleted since."""

    checkpoint: ParentCheckpoint
    is_on_disk: bool


@dataclass
class ForkPoint:
    """`state` is the one to continue from, and `data_state` the one whose cursors are taken."""

    state: RunState
    data_state: RunState
    opened_digest: bytes = b""
    checkpoints: dict[str, list[FoundCheckpoint]] = field(default_factory=dict)
    losses: dict[int, tuple[int, int, float]] = field(default_factory=dict)

    def nearest_checkpoints(self, learner: str) -> list[FoundCheckpoint]:
        """Nearest to the state's merge first; of two such, the later one, then the stored one."""

        def distance(found: FoundCheckpoint) -> tuple[int, int, bool]:
            at = found.checkpoint
            return abs(at.step - self.state.step), -at.learner_step, found.is_on_disk

        return sorted(self.checkpoints.get(learner, ()), key=distance)

    def parent(self, source: str) -> Parent:
        """What the fork's opening says of it, still without checkpoints."""
        state, later = self.state, self.data_state
        known: dict[str, ParentLearner | Learner] = {**later.opening.inherited, **later.learners}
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
                ParentLearner(id=name, slot=known[name].slot, cursor=known[name].cursor)
                for name in sorted(known)
            ),
            losses=tuple(losses[::-stride][::-1]),
        )


def find_fork_point(
    opening: Opening, envelopes: Iterable[Envelope], step: int, data_step: int
) -> ForkPoint:
    """The states right after these merges. Raises AskedWrongly unless the first one is kept.

    For the newest merge it is the state at the end of the tape, which has the learners' last words.
    """
    state, kept = initial_state(opening), KeptStates(opening.step)
    point, found = ForkPoint(state, state), {}
    point.losses = {each[0]: each for each in opening.parent.losses} if opening.parent else {}
    for name, each in opening.inherited.items():
        if each.stored is not None:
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
        raise AskedWrongly(
            f"run {state.run}: the state at merge {step} {why}; kept are {kept.describe()}"
        )
    if data_step not in found or found[data_step].step < found[step].step:
        raise AskedWrongly(
            f"run {state.run}: data can be skipped until a merge from {found[step].step} to "
            f"{state.step}, not {data_step}"
        )
    point.state, point.data_state = found[step], found[data_step]
    return point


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
