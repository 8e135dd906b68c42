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
    """Reconstructs from a tape what each learner did at each step; or only `learners`.

    Raises Differs if the tape describes something that no learner's process can have done.
    """
    reader = _HistoryReader(opening)
    for envelope in envelopes:
        reader.read(envelope)
    return reader.finish(frozenset(learners))


def inherited_checkpoints(opening: Opening) -> dict[int, CheckpointStored]:
    """The checkpoints that a fork takes over from its parent, by made-up tape positions.

    They have no events on the fork's tape, so they get the positions -1, -2 and so on, and are
    described as if they had been stored before the first step.
    """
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
        """Starts an empty history, which in a fork already has the parent's checkpoints."""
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
        self._marker = SyntheticMarker()  # tells a tape of `replay goodput` from a real one
        self._merges = [_Merge(position=0, number=opening.step)]

    def read(self, envelope: Envelope) -> None:
        """Adds what the next record says about the learners' training to the history."""
        position = envelope.position
        event = envelope.event
        self._marker.observe(envelope)
        match event:
            case RunOpened():
                self._history.rules = event.rules
            case LearnerJoined():
                self._on_join(position, event)
            case DeltaOffered():
                self._on_delta(position, event)
            case DeltaRefused():
                # A learner whose delta is refused as not finite reloads the model.
                if event.reason.startswith(NOT_FINITE) and event.incarnation in self._events:
                    fault = _Fault(position, event.learner_step)
                    self._events[event.incarnation].faults.append(fault)
            case CheckpointStored():
                self._on_stored_checkpoint(position, event)
            case CheckpointWritten():
                self._on_disk_checkpoint(position, event)
            case LearnerLeft():
                self._on_leave(position, event)
            case RoundOpened():
                self._tokens[event.round] = event.tokens
            case SettingsChanged():
                self._history.changes = with_change(self._history.changes, event, oldest_round=0)
            case FragmentMerged():
                self._on_merge(position, event)
            case MergeAbandoned():
                self._note_resets(position, event)
            case _:
                pass

    def finish(self, learners: frozenset[str]) -> TrainingHistory:
        """Completes and returns the history after the last record; with `learners`, only theirs.

        Only now are all the merges known that each learner applied, and how often each blob is
        needed.
        """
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

    def _on_join(self, position: int, event: LearnerJoined) -> None:
        """Begins the history of a learner's new process, and finds the checkpoint it loaded."""
        incarnation = IncarnationHistory(
            position, event, last_step=event.learner_step, last_position=position
        )
        incarnation.tokens_by_step[event.learner_step] = event.tokens_trained
        incarnation.moments_position = self._checkpoint_of(event)
        self._history.incarnations[position] = incarnation
        self._events[position] = _IncarnationEvents()

    def _on_delta(self, position: int, event: DeltaOffered) -> None:
        """Adds a submitted delta to the history of its learner's process, at its step.

        The message also reports the learner's tokens and the merges that it has applied. Raises
        Differs if its counts are impossible.
        """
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
        self._note_last_output(incarnation, position, event)

    def _check_residual(self, position: int, event: DeltaOffered, residual: int) -> None:
        """Raises Differs if a delta claims to carry a quantization error that it cannot have.

        `residual` is the tape position of the delta that left this error. It must be a merged delta
        of the same learner and fragment.
        """
        offer = self._offers.get(residual)
        owner = None if offer is None else (offer.learner, offer.fragment)
        if owner != (event.learner, event.fragment) or residual not in self._history.merged_at:
            raise Differs(
                f"the delta includes the residual of {residual}, which is not a merged delta of "
                f"learner {event.learner} for fragment {event.fragment}",
                position,
            )

    def _on_stored_checkpoint(self, position: int, event: CheckpointStored) -> None:
        incarnation = self._incarnation_of(position, event)
        self._add_checkpoint(incarnation, position, event)
        self._checkpoints.append(TapeCheckpoint(position, event))

    def _on_disk_checkpoint(self, position: int, event: CheckpointWritten) -> None:
        """Adds a checkpoint that is only on its learner's disk to that learner's history.

        Its event lists in `held` the merges that the learner has applied and not yet reported.
        """
        incarnation = self._incarnation_of(position, event)
        if event.learner_step <= incarnation.joined.learner_step:
            raise Differs(f"a checkpoint of step {event.learner_step}, before any step", position)
        incarnation.written.add(position)
        incarnation.tokens_by_step[event.learner_step] = event.tokens_trained
        if len(event.held) < ADOPTIONS_MAX:  # a full list may have been cut off
            incarnation.reported_step = max(incarnation.reported_step, event.learner_step)
        self._add_reported_adoptions(incarnation, event.held)
        self._add_checkpoint(incarnation, position, as_stored(event))

    def _add_checkpoint(
        self, incarnation: IncarnationHistory, position: int, event: CheckpointStored
    ) -> None:
        """Attaches a checkpoint to the step after which it was made.

        The tape can name it twice, when it is written to a disk and when it is uploaded. It keeps
        the position of the first event.
        """
        boundary = incarnation.boundary_after(event.learner_step)
        if boundary.checkpoint is None or boundary.checkpoint.stored.manifest != event.manifest:
            boundary.checkpoint = TapeCheckpoint(position, event)
            self._history.checkpoints[position] = event
        self._named[position] = boundary.checkpoint
        self._note_last_output(incarnation, position, event)

    def _on_leave(self, position: int, event: LearnerLeft) -> None:
        incarnation = self._incarnation_of(position, event)
        incarnation.tokens_by_step[event.learner_step] = event.tokens_trained
        self._note_adoptions(incarnation, position, event)

    def _on_merge(self, position: int, event: FragmentMerged) -> None:
        """Notes how far the run was at a new version, and which deltas that contains."""
        history = self._history
        progress = MergeProgress(event.step, self._tokens.get(event.round, 0), event.round)
        history.progress[event.fragment, event.version] = progress
        for offer in event.contributions:
            history.merged_at[offer] = position
            self._versions[offer] = event.version
        self._merges.append(_Merge(position, event.step))
        self._note_resets(position, event)

    def _note_resets(self, position: int, event: FragmentMerged | MergeAbandoned) -> None:
        """Notes each delta that a merge has left out for a reason that makes its learner reset.

        The learner then reloads the merged model and clears its optimizer.
        """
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

    def _note_last_output(
        self, incarnation: IncarnationHistory, position: int, event: DeltaOffered | CheckpointStored
    ) -> None:
        """Makes this the last delta or checkpoint of a learner's process, and reads its journal.

        A script's journal records what timing decided for it. Each message has a piece of it.
        """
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
        """Adds the merges that a learner reports as applied, in a message that lists them all.

        The history is then complete up to this message. `held` are applied merges that a later
        message will repeat in `adopted`.
        """
        incarnation.reported_position = position
        incarnation.reported_step = max(incarnation.reported_step, event.learner_step)
        held = event.held if isinstance(event, DeltaOffered) else ()
        self._add_reported_adoptions(incarnation, (*event.adopted, *held))

    def _add_reported_adoptions(
        self, incarnation: IncarnationHistory, adoptions: Iterable[Adoption]
    ) -> None:
        events = self._events[incarnation.incarnation]
        for adoption in adoptions:
            key = adoption.learner_step, adoption.fragment, adoption.version
            events.adoptions[key] = adoption
            incarnation.tokens_by_step[adoption.learner_step] = adoption.tokens_trained

    def _checkpoint_of(self, event: LearnerJoined) -> int:
        """The tape position of the checkpoint from which a joining learner took its optimizer.

        It is 0 for a fresh optimizer. The event's `moments` say whether the checkpoint was the
        learner's own and, in newer runs, give its position. Raises Differs if there is no such one.
        """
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
        """Finds the checkpoint that a joining learner loaded, if the event gives only its age.

        The learner chose it at some position up to `event.seen`, the last record that it had read.
        So this repeats the choice of `learner.joining.checkpoint_candidates` at ever earlier
        positions, until a candidate has the reported age in merges. Raises Differs if none has.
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
        """The position of the parent run's checkpoint that a learner of a fork has loaded."""
        inherited = [TapeCheckpoint(*entry) for entry in self._inherited.items()]
        found = self._candidates(event, inherited, merge=0)  # so that none is too old
        if event.moments.place == "disk" or not found:
            raise UsageError(
                f"learner {event.learner} took its optimizer state from the parent's checkpoint on "
                "its own disk, which retraining cannot read; `replay verify` checks the merges"
            )
        return found[0].position

    def _candidates(
        self, event: LearnerJoined, known: Sequence[TapeCheckpoint], merge: int
    ) -> list[TapeCheckpoint]:
        """The checkpoints that a joining learner may have loaded, the preferred one first.

        Only each learner's newest counts, unless the join says that it was unusable
        (`passed_over`). That of another learner must be at most `inner_steps` merges older than
        `merge`.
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
        """Attaches to each step of a learner the merged versions that it applied then.

        Most are reported. Others follow from a delta: it starts where its base version was applied.
        That does not hold in runs that `carry` unmerged work over to the next version.
        """
        adoptions = list(events.adoptions)
        steps = {(fragment, version): step for step, fragment, version in adoptions}
        if not self._run.adoption.carry:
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
            self._set_merged_steps(incarnation, events)

    def _reset_steps(
        self, incarnation: IncarnationHistory, events: _IncarnationEvents
    ) -> list[int]:
        """Infers the steps at which a learner reloaded all fragments and reset its optimizer.

        It does so after a bad delta (`faults`), and the tape does not record when. But it makes no
        delta in between. So the reset is the first step that applies a version of every fragment,
        and is not before the start of its next deltas.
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
            start_steps = [offer.learner_step - offer.inner_steps for offer in later]
            first = min((start for start in start_steps if start >= fault_step), default=fault_step)
            resets += [step for step in full_adoptions if step >= first][:1]
        return resets

    def _set_merged_steps(
        self, incarnation: IncarnationHistory, events: _IncarnationEvents
    ) -> None:
        """Finds, for each version that a learner applied, up to which step it has its work.

        A run with `carry` keeps the learner's work after that step, on top of the version. The step
        is that of the learner's newest delta in the versions since the last applied one. It is None
        if there is no such delta, or if the learner resets.
        """
        versions = list(incarnation.joined.versions)
        # By fragment, the step at which the learner's unmerged work begins.
        bases = [incarnation.joined.learner_step] * self._fragments
        merged_steps: dict[Version, int] = {}
        for position, offer in events.offers.items():
            key = offer.fragment, self._versions.get(position, -1)  # -1 if it was never merged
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
        """Counts how often retraining this process needs each version, checkpoint and residual.

        Each is freed after its last use. Merges that it applied after its last output do not count.
        """
        history = self._history
        if not incarnation.has_output:
            return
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
