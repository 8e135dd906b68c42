"""Reconstructs from a tape what each learner did at each step. Pure; reads no blobs.

The whole tape is read first, because a message can report an adoption long after it happened.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from decodiloco.config import RunConfig
from decodiloco.config.changes import with_change
from decodiloco.learner.machine.outbox import ADOPTIONS_MAX, split_journal_piece
from decodiloco.learner.machine.rounds import needs_healing
from decodiloco.learner.machine.state import MergeProgress
from decodiloco.merge.gates import NOT_FINITE
from decodiloco.store.run.opening import Opening
from replay.errors import Differs
from replay.retrain.history import (
    AdoptedVersion,
    IncarnationHistory,
    TapeCheckpoint,
    TrainingHistory,
    Version,
)
from replay.tape.synthetic_marker import SyntheticMarker
from streams.envelope import Envelope
from streams.errors import UsageError
from streams.event_parts import JOURNAL_BYTES_MAX, Adoption
from streams.events import (
    CheckpointStored,
    CheckpointWritten,
    DeltaOffered,
    DeltaRefused,
    FragmentMerged,
    LearnerJoined,
    LearnerLeft,
    MergeAbandoned,
    RoundOpened,
    RunOpened,
    SettingsChanged,
)


def read_history(
    envelopes: Iterable[Envelope], opening: Opening, learners: Sequence[str] = ()
) -> TrainingHistory:
    """The history of all learners, or only of `learners` if given.

    Raises Differs if the tape describes an impossible incarnation.
    """
    reader = _HistoryReader(opening)
    for envelope in envelopes:
        reader.read(envelope)
    return reader.finish(frozenset(learners))


def inherited_checkpoints(opening: Opening) -> dict[int, CheckpointStored]:
    """The checkpoints that a fork begins with, as if they were recorded at positions below 0."""
    stored = [(name, state.stored) for name, state in opening.inherited.items() if state.stored]
    return {
        -number: CheckpointStored(
            learner=name,
            incarnation=0,
            said=0,
            learner_step=0,
            step=opening.step,
            manifest=found.manifests[0],
        )
        for number, (name, found) in enumerate(stored, 1)
    }


def as_stored(event: CheckpointStored | CheckpointWritten) -> CheckpointStored:
    """The event that names this checkpoint in the store, should it be uploaded."""
    return CheckpointStored(
        **{name: getattr(event, name) for name in CheckpointStored.model_fields}
    )


class _Fault(NamedTuple):
    """A verdict on a delta after which its learner resets itself."""

    position: int
    learner_step: int  # of the delta


class _Merge(NamedTuple):
    """Where a merge is on the tape."""

    position: int
    number: int


@dataclass(slots=True)
class _IncarnationEvents:
    """One incarnation's adoptions, offers and verdicts that cause a reset, in tape order."""

    # By learner step, fragment and version.
    adoptions: dict[tuple[int, int, int], Adoption] = field(default_factory=dict)
    offers: dict[int, DeltaOffered] = field(default_factory=dict)  # by position
    faults: list[_Fault] = field(default_factory=list)


class _HistoryReader:
    """Collects events in one pass, then builds each incarnation's step boundaries."""

    def __init__(self, opening: Opening) -> None:
        self._run: RunConfig = opening.run
        self._fragments = opening.layout.fragments
        self._history = TrainingHistory(first_progress=MergeProgress(opening.step, opening.tokens))
        self._events: dict[int, _IncarnationEvents] = {}
        self._tokens: dict[int, int] = {}  # by round, the run's when it opened
        self._versions: dict[int, int] = {}  # offer position -> the version it was merged into
        self._offers: dict[int, DeltaOffered] = {}
        self._is_fork = opening.parent is not None
        self._inherited = inherited_checkpoints(opening)
        self._history.checkpoints |= self._inherited
        self._checkpoints = [TapeCheckpoint(*entry) for entry in self._inherited.items()]
        # By the position of each event that names a checkpoint, that checkpoint as first named.
        self._named: dict[int, TapeCheckpoint] = {}
        self._marker = SyntheticMarker()
        self._merges = [_Merge(0, opening.step)]

    def read(self, envelope: Envelope) -> None:
        """Takes the next record of the tape."""
        position = envelope.position
        event = envelope.event
        self._marker.observe(envelope)
        match event:
            case RunOpened():
                self._history.rules = event.rules
            case LearnerJoined():
                self._joined(position, event)
            case DeltaOffered():
                self._offered(position, event)
            case DeltaRefused():
                if event.reason.startswith(NOT_FINITE) and event.incarnation in self._events:
                    fault = _Fault(position, event.learner_step)
                    self._events[event.incarnation].faults.append(fault)
            case CheckpointStored():
                self._stored(position, event)
            case CheckpointWritten():
                self._written(position, event)
            case LearnerLeft():
                self._left(position, event)
            case RoundOpened():
                self._tokens[event.round] = event.tokens
            case SettingsChanged():
                self._history.changes = with_change(self._history.changes, event, oldest_round=0)
            case FragmentMerged():
                self._merged(position, event)
            case MergeAbandoned():
                self._left_out(position, event)
            case _:
                pass

    def finish(self, learners: frozenset[str]) -> TrainingHistory:
        """Completes the history after the last record; with `learners`, only theirs."""
        history = self._history
        if learners:
            history.incarnations = {
                position: incarnation
                for position, incarnation in history.incarnations.items()
                if incarnation.learner in learners
            }
        history.is_synthetic = self._marker.is_synthetic
        for position, incarnation in history.incarnations.items():
            self._add_adoptions(incarnation, self._events[position])
            self._count_uses(incarnation)
        return history

    def _joined(self, position: int, event: LearnerJoined) -> None:
        """Begins an incarnation, and finds the checkpoint that it started from."""
        incarnation = IncarnationHistory(
            position, event, last_step=event.learner_step, last_position=position
        )
        incarnation.tokens_by_step[event.learner_step] = event.tokens_trained
        incarnation.moments_position = self._checkpoint_of(event)
        self._history.incarnations[position] = incarnation
        self._events[position] = _IncarnationEvents()

    def _offered(self, position: int, event: DeltaOffered) -> None:
        """Adds a delta and what it reports to its incarnation. Raises Differs if impossible."""
        incarnation = self._incarnation_of(position, event)
        joined_step = incarnation.joined.learner_step
        if event.learner_step <= joined_step or min(event.tokens, event.inner_steps) < 1:
            raise Differs(
                f"{event.inner_steps} steps and {event.tokens} tokens, submitted at step "
                f"{event.learner_step} of an incarnation that joined at step {joined_step}",
                position,
            )
        events = self._events[event.incarnation]
        for residual in event.residuals:
            self._check_residual(position, event, residual)
        self._offers[position] = event
        events.offers[position] = event
        self._note_adoptions(incarnation, position, event)
        incarnation.tokens_by_step[event.learner_step] = event.tokens_trained
        incarnation.boundary_after(event.learner_step).offers[position] = event
        self._extend(incarnation, position, event)

    def _check_residual(self, position: int, event: DeltaOffered, residual: int) -> None:
        """Raises Differs unless the residual is of a merged delta of this learner and fragment."""
        offer = self._offers.get(residual)
        owner = None if offer is None else (offer.learner, offer.fragment)
        if owner != (event.learner, event.fragment) or residual not in self._history.merged_at:
            raise Differs(
                f"the delta includes the residual of {residual}, which is not a merged delta of "
                f"learner {event.learner} for fragment {event.fragment}",
                position,
            )

    def _stored(self, position: int, event: CheckpointStored) -> None:
        incarnation = self._incarnation_of(position, event)
        self._add_checkpoint(incarnation, position, event)
        self._checkpoints.append(TapeCheckpoint(position, event))

    def _written(self, position: int, event: CheckpointWritten) -> None:
        """Adds a checkpoint that is only on its learner's disk, with the adoptions it reports."""
        incarnation = self._incarnation_of(position, event)
        if event.learner_step <= incarnation.joined.learner_step:
            raise Differs(f"a checkpoint of step {event.learner_step}, before any step", position)
        incarnation.written.add(position)
        incarnation.tokens_by_step[event.learner_step] = event.tokens_trained
        if len(event.held) < ADOPTIONS_MAX:  # else there may be more
            incarnation.reported_step = max(incarnation.reported_step, event.learner_step)
        self._add_reported(incarnation, event.held)
        self._add_checkpoint(incarnation, position, as_stored(event))

    def _add_checkpoint(
        self, incarnation: IncarnationHistory, position: int, event: CheckpointStored
    ) -> None:
        """Adds a checkpoint to its step, once: its upload from the disk names it a second time."""
        boundary = incarnation.boundary_after(event.learner_step)
        if boundary.checkpoint is None or boundary.checkpoint.stored.manifest != event.manifest:
            boundary.checkpoint = TapeCheckpoint(position, event)
            self._history.checkpoints[position] = event
        self._named[position] = boundary.checkpoint
        self._extend(incarnation, position, event)

    def _left(self, position: int, event: LearnerLeft) -> None:
        incarnation = self._incarnation_of(position, event)
        incarnation.tokens_by_step[event.learner_step] = event.tokens_trained
        self._note_adoptions(incarnation, position, event)

    def _merged(self, position: int, event: FragmentMerged) -> None:
        """Notes how far the run was at a new version, and which deltas that contains."""
        history = self._history
        progress = MergeProgress(event.step, self._tokens.get(event.round, 0), event.round)
        history.progress[event.fragment, event.version] = progress
        for offer in event.contributions:
            history.merged_at[offer] = position
            self._versions[offer] = event.version
        self._merges.append(_Merge(position, event.step))
        self._left_out(position, event)

    def _left_out(self, position: int, event: FragmentMerged | MergeAbandoned) -> None:
        """Notes the deltas that a merge has left out, if that makes their learner reset."""
        rules = self._history.rules
        is_abandoned = isinstance(event, MergeAbandoned)
        for entry in event.left_out:
            offer = self._offers.get(entry.position)
            if offer is not None and needs_healing(rules, entry.reason, is_abandoned):
                self._events[offer.incarnation].faults.append(_Fault(position, offer.learner_step))

    def _incarnation_of(
        self,
        position: int,
        event: DeltaOffered | CheckpointStored | CheckpointWritten | LearnerLeft,
    ) -> IncarnationHistory:
        """The incarnation that has sent this event. Raises Differs if there is none."""
        incarnation = self._history.incarnations.get(event.incarnation)
        if incarnation is None or incarnation.learner != event.learner:
            raise Differs(
                f"learner {event.learner} has no incarnation {event.incarnation}", position
            )
        return incarnation

    def _extend(
        self, incarnation: IncarnationHistory, position: int, event: DeltaOffered | CheckpointStored
    ) -> None:
        """Makes this event the incarnation's last, and adds its piece of a script's journal."""
        incarnation.last_step = max(incarnation.last_step, event.learner_step)
        incarnation.last_position = position
        offset, piece = split_journal_piece(event.journal)
        if offset > len(incarnation.journal):
            raise Differs(f"the journal of learner {event.learner} has a gap", position)
        incarnation.journal[offset : offset + len(piece)] = piece
        incarnation.is_journal_cut = len(event.journal) == JOURNAL_BYTES_MAX

    def _note_adoptions(
        self,
        incarnation: IncarnationHistory,
        position: int,
        event: DeltaOffered | LearnerLeft,
    ) -> None:
        """Adds the adoptions of a message that reports all of them so far."""
        incarnation.reported_position = position
        incarnation.reported_step = max(incarnation.reported_step, event.learner_step)
        held = event.held if isinstance(event, DeltaOffered) else ()
        self._add_reported(incarnation, (*event.adopted, *held))

    def _add_reported(self, incarnation: IncarnationHistory, adoptions: Iterable[Adoption]) -> None:
        events = self._events[incarnation.incarnation]
        for adoption in adoptions:
            key = adoption.learner_step, adoption.fragment, adoption.version
            events.adoptions[key] = adoption
            incarnation.tokens_by_step[adoption.learner_step] = adoption.tokens_trained

    def _checkpoint_of(self, event: LearnerJoined) -> int:
        """The position of the checkpoint that supplied the optimizer state; 0 if it was fresh."""
        moments = event.moments
        if moments.source == "zero":
            return 0
        if moments.position == 1 and self._is_fork:  # the event that created the fork
            return self._inherited_checkpoint_of(event)
        if not moments.position:
            return self._unnamed_checkpoint_of(event)
        named = self._named.get(moments.position)
        claims_own = moments.source == "own"
        if named is None or (named.stored.learner == event.learner) != claims_own:
            raise Differs(
                f"learner {event.learner} loaded {moments.source} optimizer state from "
                f"position {moments.position}, which is no such checkpoint",
                event.seen,
            )
        return named.position

    def _unnamed_checkpoint_of(self, event: LearnerJoined) -> int:
        """Finds the checkpoint of a join that reports only its age.

        It applies the rule of `learner.joining.checkpoint_candidates` at the latest position up to
        `seen` that yields this age, ignoring checkpoints that the learner skipped.
        """
        seen = event.seen
        while seen > 0:
            known = [checkpoint for checkpoint in self._checkpoints if checkpoint.position <= seen]
            merge = next(merge for merge in reversed(self._merges) if merge.position <= seen)
            for position, stored in self._candidates(event, known, merge.number):
                if max(0, merge.number - stored.step) == event.moments.age_steps:
                    return position
            # Go back to before the last event that could change the choice.
            seen = max([merge.position, *(checkpoint.position for checkpoint in known)]) - 1
        raise Differs(
            f"learner {event.learner} loaded {event.moments.source} optimizer state that was "
            f"{event.moments.age_steps} steps old, but no checkpoint on the tape matches",
            event.seen,
        )

    def _inherited_checkpoint_of(self, event: LearnerJoined) -> int:
        """The position of the parent's checkpoint from which a learner of a fork has started."""
        inherited = [TapeCheckpoint(*entry) for entry in self._inherited.items()]
        found = self._candidates(event, inherited, 0)
        if event.moments.place == "disk" or not found:
            raise UsageError(
                f"learner {event.learner} took its optimizer state from the parent's checkpoint on "
                "its own disk, which retraining cannot read; `replay verify` checks the merges"
            )
        return found[0].position

    def _candidates(
        self, event: LearnerJoined, known: Sequence[TapeCheckpoint], merge: int
    ) -> list[TapeCheckpoint]:
        """The checkpoints that this join may have loaded at this merge, the preferred one first.

        Only each learner's newest counts, and another learner's only if it is recent.
        """
        passed_over = {(entry.learner, entry.learner_step) for entry in event.moments.passed_over}
        newest = {checkpoint.stored.learner: checkpoint for checkpoint in known}
        usable = {
            name: checkpoint
            for name, checkpoint in newest.items()
            if (name, checkpoint.stored.learner_step) not in passed_over
        }
        if event.moments.source == "own":
            return [usable[event.learner]] if event.learner in usable else []
        others = [usable[name] for name in sorted(usable) if name != event.learner]
        recent = [other for other in others if merge - other.stored.step <= self._run.inner_steps]
        return sorted(recent, key=lambda checkpoint: -checkpoint.stored.step)

    def _add_adoptions(self, incarnation: IncarnationHistory, events: _IncarnationEvents) -> None:
        """Adds the reported adoptions, and those implied by the base versions of offers."""
        adoptions = list(events.adoptions)
        steps = {(fragment, version): step for step, fragment, version in adoptions}
        if not self._run.adoption.carry:  # with carry, an offer's base step precedes the adoption
            for offer in events.offers.values():
                key = offer.fragment, offer.base_version
                is_after_join = offer.base_version > incarnation.joined.versions[offer.fragment]
                if is_after_join and key not in steps:
                    steps[key] = offer.learner_step - offer.inner_steps
                    adoptions.append((steps[key], *key))
        for step, fragment, version in sorted(adoptions):
            incarnation.boundary_after(step).adoptions.append(AdoptedVersion(fragment, version))
        for step in self._reset_steps(incarnation, events):
            incarnation.boundary_after(step).is_reset = True
        if self._run.adoption.carry:
            self._find_merged(incarnation, events)

    def _reset_steps(
        self, incarnation: IncarnationHistory, events: _IncarnationEvents
    ) -> list[int]:
        """The steps at which the learner reloaded all fragments and reset its optimizer.

        After a verdict that needs one, a learner copies nothing until the reset. The reset is
        therefore the first step that adopts every fragment, at or after the base of its next
        offers.
        """
        full_adoptions = [
            step
            for step, boundary in sorted(incarnation.boundaries.items())
            if len({adoption.fragment for adoption in boundary.adoptions}) == self._fragments
        ]
        resets: list[int] = []
        for position, fault_step in sorted(events.faults):
            if resets and fault_step <= resets[-1]:
                continue  # the last reset has dealt with this delta too
            later = [offer for offered, offer in events.offers.items() if offered > position]
            bases = [offer.learner_step - offer.inner_steps for offer in later]
            first = min((base for base in bases if base >= fault_step), default=fault_step)
            resets += [step for step in full_adoptions if step >= first][:1]
        return resets

    def _find_merged(self, incarnation: IncarnationHistory, events: _IncarnationEvents) -> None:
        """For carry: finds the learner's newest offer that each adopted version contains."""
        versions = list(incarnation.joined.versions)
        bases = [incarnation.joined.learner_step] * self._fragments
        merged_steps: dict[Version, int] = {}
        for position, offer in events.offers.items():
            key = offer.fragment, self._versions.get(position, -1)
            merged_steps[key] = max(merged_steps.get(key, 0), offer.learner_step)
        for step, boundary in sorted(incarnation.boundaries.items()):
            for index, adoption in enumerate(boundary.adoptions):
                fragment = adoption.fragment
                new_versions = range(versions[fragment] + 1, adoption.version + 1)
                offered_steps = (
                    merged_steps.get((fragment, version), 0) for version in new_versions
                )
                merged = [offered for offered in offered_steps if offered > bases[fragment]]
                merged_step = None if boundary.is_reset else max(merged, default=None)
                boundary.adoptions[index] = replace(adoption, merged_step=merged_step)
                versions[fragment] = adoption.version
                if boundary.is_reset:
                    bases[fragment] = step
                elif merged_step:
                    bases[fragment] = merged_step

    def _count_uses(self, incarnation: IncarnationHistory) -> None:
        """Computes the reference counts, without the adoptions after the last step to retrain."""
        history = self._history
        if incarnation.last_position == incarnation.incarnation:
            return  # no offers or checkpoints, so it is not retrained
        for fragment, version in enumerate(incarnation.joined.versions):
            history.version_uses[(fragment, version)] += 1
        if incarnation.moments_position:
            history.checkpoint_uses[incarnation.moments_position] += 1
        for step, boundary in sorted(incarnation.boundaries.items()):
            is_applied = step < incarnation.last_step or boundary.is_reset
            if is_applied:
                for adoption in boundary.adoptions:
                    history.version_uses[(adoption.fragment, adoption.version)] += 1
            # Of a synthetic tape, only the merged deltas are recomputed.
            for residual in boundary.residuals(history.merged_at if history.is_synthetic else None):
                history.residual_uses[residual] += 1
