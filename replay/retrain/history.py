"""Reconstructs from a tape what each learner did at each step. Pure; reads no blobs.

The whole tape is read first, because a message can report an adoption long after it happened.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from decodiloco.config import RunConfig
from decodiloco.config.changes import Changes, with_change
from decodiloco.learner.machine.outbox import ADOPTIONS_MAX, split_journal_piece
from decodiloco.learner.machine.rounds import needs_healing
from decodiloco.learner.machine.state import RUN_START, RunClock
from decodiloco.merge.gates import NOT_FINITE
from decodiloco.store.run.opening import Opening
from replay.errors import Differs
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

Version = tuple[int, int]  # a fragment and its version


@dataclass(frozen=True, slots=True)
class AdoptedVersion:
    """A version loaded into the live parameters.

    `merged_step` is the step of this incarnation's newest offer that was merged between the
    previous anchor and this version, if any.
    """

    fragment: int
    version: int
    merged_step: int | None = None


@dataclass(slots=True)
class StepBoundary:
    """The actions after one step, in order: offers (by position), adoptions, checkpoint.

    With `is_reset`, the adoptions overwrite the parameters and the optimizer state is cleared.
    A checkpoint has the position of the first event that names it.
    """

    offers: dict[int, DeltaOffered] = field(default_factory=dict)
    adoptions: list[AdoptedVersion] = field(default_factory=list)
    is_reset: bool = False
    checkpoint: tuple[int, CheckpointStored] | None = None

    def residuals(self, only: Container[int] | None) -> Iterator[int]:
        """The residuals that this boundary uses; with `only`, just those of the given offers."""
        for position, offer in self.offers.items():
            if only is None or position in only:
                yield from offer.residuals
        if self.checkpoint is not None and only is None:
            yield from self.checkpoint[1].residuals


@dataclass(slots=True)
class IncarnationHistory:
    """An incarnation from its `LearnerJoined` to its last offer or checkpoint.

    `moments_position` is the checkpoint that supplied the optimizer state, or 0. `tokens_by_step`
    has the reported cumulative token counts. `reported_step` and `reported_position` identify the
    last message that could report adoptions. `written` has the positions of `CheckpointWritten`.
    """

    incarnation: int
    joined: LearnerJoined
    moments_position: int = 0
    boundaries: dict[int, StepBoundary] = field(default_factory=dict)
    tokens_by_step: dict[int, int] = field(default_factory=dict)
    last_step: int = 0
    last_position: int = 0
    reported_step: int = 0
    reported_position: int = 0
    written: set[int] = field(default_factory=set)
    journal: bytearray = field(default_factory=bytearray)  # of a script
    is_journal_cut: bool = False  # its last message had no room for the rest

    def is_fully_reported(self, position: int, step: int) -> bool:
        """Whether the tape has all adoptions before the checkpoint at this position and step.

        A killed incarnation never reports the adoptions after its last offer.
        """
        return position < self.reported_position or step <= self.reported_step

    @property
    def learner(self) -> str:
        return self.joined.learner

    def boundary_after(self, step: int) -> StepBoundary:
        """Creates the boundary if it does not exist yet."""
        return self.boundaries.setdefault(step, StepBoundary())


class BatchSizes:
    """Infers the batch size of each step from the reported token counts.

    Sequences are spread as evenly as possible between two reports, which recovers a constant batch
    size exactly. Steps after the last report use the full batch.
    """

    def __init__(
        self, tokens_by_step: Mapping[int, int], context: int, batch_sequences: int
    ) -> None:
        self._batch_sequences = batch_sequences
        self._steps = sorted(tokens_by_step)
        self._tokens = [tokens_by_step[step] for step in self._steps]
        self._context = context

    def sequences(self, step: int) -> int:
        """The batch size of a step. Raises ValueError if the token counts allow none."""
        index = bisect_left(self._steps, step)
        assert index > 0, "the step must come after the join"
        if index == len(self._steps):
            return self._batch_sequences
        first, last = self._steps[index - 1], self._steps[index]
        tokens = self._tokens[index] - self._tokens[index - 1]
        if tokens < 0 or tokens % self._context:
            raise ValueError(
                f"between steps {first} and {last} it trained {tokens} tokens, which is not a "
                f"multiple of the context length {self._context}"
            )
        total, steps = tokens // self._context, last - first
        sequences = total * (step - first) // steps - total * (step - first - 1) // steps
        if not 0 < sequences <= self._batch_sequences:
            raise ValueError(
                f"step {step} took {sequences} sequences; the batch size is {self._batch_sequences}"
            )
        return sequences


@dataclass(slots=True)
class TrainingHistory:
    """All incarnations, keyed by the position of their `LearnerJoined`, and the merges.

    `clocks` has, for each version, its merge step and the token count when its round opened.
    `merged_at` maps the position of an offer to that of its merge. The `*_uses` fields are
    reference counts: loads of a version, incarnations that start from a checkpoint, and deltas and
    checkpoints that contain an offer's residual.
    """

    incarnations: dict[int, IncarnationHistory] = field(default_factory=dict)
    checkpoints: dict[int, CheckpointStored] = field(default_factory=dict)  # by position
    clocks: dict[Version, RunClock] = field(default_factory=dict)
    merged_at: dict[int, int] = field(default_factory=dict)
    version_uses: Counter[Version] = field(default_factory=Counter)
    checkpoint_uses: Counter[int] = field(default_factory=Counter)
    residual_uses: Counter[int] = field(default_factory=Counter)
    is_synthetic: bool = False
    rules: int = 1
    changes: Changes = ()
    first_clock: RunClock = RUN_START

    def clock(self, fragment: int, version: int) -> RunClock:
        """The run's clock at a version."""
        return self.clocks.get((fragment, version), self.first_clock)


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
    """Those that a fork begins with, as if they had been recorded at positions below 0."""
    stored = [(name, each.stored) for name, each in opening.inherited.items() if each.stored]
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


@dataclass(slots=True)
class _IncarnationEvents:
    """One incarnation's adoptions, offers and verdicts that cause a reset, in tape order."""

    adoptions: dict[tuple[int, int, int], Adoption] = field(default_factory=dict)
    offers: list[tuple[int, DeltaOffered]] = field(default_factory=list)
    faults: list[tuple[int, int]] = field(default_factory=list)  # position, learner step


class _HistoryReader:
    """Collects events in one pass, then builds each incarnation's step boundaries."""

    def __init__(self, opening: Opening) -> None:
        self._run: RunConfig = opening.run
        self._fragments = opening.layout.fragments
        self._history = TrainingHistory(first_clock=RunClock(opening.step, opening.tokens))
        self._events: dict[int, _IncarnationEvents] = {}
        self._tokens: dict[int, int] = {}
        self._versions: dict[int, int] = {}  # offer position -> the version it was merged into
        self._offers: dict[int, DeltaOffered] = {}
        self._is_fork = opening.parent is not None
        self._inherited = inherited_checkpoints(opening)
        self._history.checkpoints |= self._inherited
        self._checkpoints: list[tuple[int, CheckpointStored]] = list(self._inherited.items())
        # By the position of each event that names a checkpoint: that of the first, and its learner.
        self._named: dict[int, tuple[int, str]] = {}
        self._marker = SyntheticMarker()
        self._steps: list[tuple[int, int]] = [(0, opening.step)]  # position and step of each merge

    def read(self, envelope: Envelope) -> None:
        position, event = envelope.position, envelope.event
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
                    fault = position, event.learner_step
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
        """Call after the last record."""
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
        incarnation = IncarnationHistory(
            position, event, last_step=event.learner_step, last_position=position
        )
        incarnation.tokens_by_step[event.learner_step] = event.tokens_trained
        incarnation.moments_position = self._checkpoint_of(event)
        self._history.incarnations[position] = incarnation
        self._events[position] = _IncarnationEvents()

    def _offered(self, position: int, event: DeltaOffered) -> None:
        incarnation = self._incarnation_of(position, event)
        joined_step = incarnation.joined.learner_step
        if event.learner_step <= joined_step or min(event.tokens, event.inner_steps) < 1:
            raise Differs(
                f"{event.inner_steps} steps and {event.tokens} tokens, submitted at step "
                f"{event.learner_step} of an incarnation that joined at step {joined_step}",
                position,
            )
        events = self._events[event.incarnation]
        for at in event.residuals:
            self._check_residual(position, event, at)
        self._offers[position] = event
        events.offers.append((position, event))
        self._note_adoptions(incarnation, position, event)
        incarnation.tokens_by_step[event.learner_step] = event.tokens_trained
        incarnation.boundary_after(event.learner_step).offers[position] = event
        self._extend(incarnation, position, event)

    def _check_residual(self, position: int, event: DeltaOffered, at: int) -> None:
        """A residual must come from a merged offer of the same learner and fragment."""
        offer = self._offers.get(at)
        owner = None if offer is None else (offer.learner, offer.fragment)
        if owner != (event.learner, event.fragment) or at not in self._history.merged_at:
            raise Differs(
                f"the delta includes the residual of {at}, which is not a merged delta of learner "
                f"{event.learner} for fragment {event.fragment}",
                position,
            )

    def _stored(self, position: int, event: CheckpointStored) -> None:
        incarnation = self._incarnation_of(position, event)
        self._add_checkpoint(incarnation, position, event)
        self._checkpoints.append((position, event))

    def _written(self, position: int, event: CheckpointWritten) -> None:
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
        """The upload of a checkpoint from the disk names it a second time."""
        boundary = incarnation.boundary_after(event.learner_step)
        if boundary.checkpoint is None or boundary.checkpoint[1].manifest != event.manifest:
            boundary.checkpoint = position, event
            self._history.checkpoints[position] = event
        self._named[position] = boundary.checkpoint[0], event.learner
        self._extend(incarnation, position, event)

    def _left(self, position: int, event: LearnerLeft) -> None:
        incarnation = self._incarnation_of(position, event)
        incarnation.tokens_by_step[event.learner_step] = event.tokens_trained
        self._note_adoptions(incarnation, position, event)

    def _merged(self, position: int, event: FragmentMerged) -> None:
        history = self._history
        clock = RunClock(event.step, self._tokens.get(event.round, 0), event.round)
        history.clocks[event.fragment, event.version] = clock
        for offer in event.contributions:
            history.merged_at[offer] = position
            self._versions[offer] = event.version
        self._steps.append((position, event.step))
        self._left_out(position, event)

    def _left_out(self, position: int, event: FragmentMerged | MergeAbandoned) -> None:
        rules, is_abandoned = self._history.rules, isinstance(event, MergeAbandoned)
        for entry in event.left_out:
            offer = self._offers.get(entry.position)
            if offer is not None and needs_healing(rules, entry.reason, is_abandoned):
                self._events[offer.incarnation].faults.append((position, offer.learner_step))

    def _incarnation_of(
        self,
        position: int,
        event: DeltaOffered | CheckpointStored | CheckpointWritten | LearnerLeft,
    ) -> IncarnationHistory:
        incarnation = self._history.incarnations.get(event.incarnation)
        if incarnation is None or incarnation.learner != event.learner:
            raise Differs(
                f"learner {event.learner} has no incarnation {event.incarnation}", position
            )
        return incarnation

    def _extend(
        self, incarnation: IncarnationHistory, position: int, event: DeltaOffered | CheckpointStored
    ) -> None:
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
        """The position of the checkpoint that supplied the optimizer state; 0 if it was fresh.

        If the event does not name it, applies the rule of `learner.joining.checkpoint_candidates`
        at the latest position up to `seen` that yields the reported age, ignoring checkpoints that
        the learner skipped.
        """
        if event.moments.source == "zero":
            return 0
        if event.moments.position == 1 and self._is_fork:
            return self._inherited_checkpoint_of(event)
        if event.moments.position:
            first, owner = self._named.get(event.moments.position, (0, ""))
            if not first or (owner == event.learner) != (event.moments.source == "own"):
                raise Differs(
                    f"learner {event.learner} loaded {event.moments.source} optimizer state from "
                    f"position {event.moments.position}, which is no such checkpoint",
                    event.seen,
                )
            return first
        seen = event.seen
        while seen > 0:
            known = [entry for entry in self._checkpoints if entry[0] <= seen]
            at, step = next(entry for entry in reversed(self._steps) if entry[0] <= seen)
            newest = {stored.learner: (position, stored) for position, stored in known}
            for position, stored in self._candidates(event, newest, step):
                if max(0, step - stored.step) == event.moments.age_steps:
                    return position
            seen = max([at, *(position for position, _ in known)]) - 1
        raise Differs(
            f"learner {event.learner} loaded {event.moments.source} optimizer state that was "
            f"{event.moments.age_steps} steps old, but no checkpoint on the tape matches",
            event.seen,
        )

    def _inherited_checkpoint_of(self, event: LearnerJoined) -> int:
        newest = {stored.learner: (at, stored) for at, stored in self._inherited.items()}
        found = self._candidates(event, newest, 0)
        if event.moments.place == "disk" or not found:
            raise UsageError(
                f"learner {event.learner} took its optimizer state from the parent's checkpoint on "
                "its own disk, which retraining cannot read; `replay verify` checks the merges"
            )
        return found[0][0]

    def _candidates(
        self, event: LearnerJoined, newest: dict[str, tuple[int, CheckpointStored]], step: int
    ) -> list[tuple[int, CheckpointStored]]:
        passed = {(entry.learner, entry.learner_step) for entry in event.moments.passed_over}
        newest = {
            name: entry
            for name, entry in newest.items()
            if (name, entry[1].learner_step) not in passed
        }
        if event.moments.source == "own":
            return [newest[event.learner]] if event.learner in newest else []
        others = [newest[name] for name in sorted(newest) if name != event.learner]
        fresh = [entry for entry in others if step - entry[1].step <= self._run.inner_steps]
        return sorted(fresh, key=lambda entry: -entry[1].step)

    def _add_adoptions(self, incarnation: IncarnationHistory, events: _IncarnationEvents) -> None:
        """Adds the reported adoptions, and those implied by the base versions of offers."""
        adoptions = list(events.adoptions)
        steps = {(fragment, version): step for step, fragment, version in adoptions}
        if not self._run.adoption.carry:  # with carry, an offer's base step precedes the adoption
            for _, offer in events.offers:
                key = offer.fragment, offer.base_version
                if (
                    key not in steps
                    and offer.base_version > incarnation.joined.versions[offer.fragment]
                ):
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
                continue
            later = [offer for at, offer in events.offers if at > position]
            bases = [offer.learner_step - offer.inner_steps for offer in later]
            first = min((base for base in bases if base >= fault_step), default=fault_step)
            resets += [step for step in full_adoptions if step >= first][:1]
        return resets

    def _find_merged(self, incarnation: IncarnationHistory, events: _IncarnationEvents) -> None:
        """For carry: finds the learner's newest offer that each adopted version contains."""
        versions = list(incarnation.joined.versions)
        bases = [incarnation.joined.learner_step] * self._fragments
        merged_steps: dict[Version, int] = {}
        for position, offer in events.offers:
            key = offer.fragment, self._versions.get(position, -1)
            merged_steps[key] = max(merged_steps.get(key, 0), offer.learner_step)
        for step, boundary in sorted(incarnation.boundaries.items()):
            for index, adoption in enumerate(boundary.adoptions):
                fragment = adoption.fragment
                new_versions = range(versions[fragment] + 1, adoption.version + 1)
                steps = (merged_steps.get((fragment, version), 0) for version in new_versions)
                merged = [each for each in steps if each > bases[fragment]]
                merged_step = None if boundary.is_reset else max(merged, default=None)
                boundary.adoptions[index] = replace(adoption, merged_step=merged_step)
                versions[fragment] = adoption.version
                bases[fragment] = step if boundary.is_reset else merged_step or bases[fragment]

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
            for adoption in boundary.adoptions if is_applied else ():
                history.version_uses[(adoption.fragment, adoption.version)] += 1
            for at in boundary.residuals(history.merged_at if history.is_synthetic else None):
                history.residual_uses[at] += 1
