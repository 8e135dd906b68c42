"""What each learner of a tape did at each step, as `history_reader` reconstructs it. Pure."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Container, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from decodiloco.config.changes import Changes
from decodiloco.learner.machine.state import RUN_START, MergeProgress
from streams.events import (
    CheckpointStored,
    DeltaOffered,
    LearnerJoined,
)

Version = tuple[int, int]  # a fragment and its version


class TapeCheckpoint(NamedTuple):
    """A checkpoint, and the position of an event that names it."""

    position: int
    stored: CheckpointStored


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
    checkpoint: TapeCheckpoint | None = None

    def residuals(self, only: Container[int] | None) -> Iterator[int]:
        """The residuals that this boundary uses; with `only`, just those of the given offers."""
        for position, offer in self.offers.items():
            if only is None or position in only:
                yield from offer.residuals
        if self.checkpoint is not None and only is None:
            yield from self.checkpoint.stored.residuals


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

    @property
    def has_output(self) -> bool:
        """Whether the tape has a delta or a checkpoint of it, without which it is not retrained."""
        return self.last_position != self.incarnation

    def is_fully_reported(self, position: int, step: int) -> bool:
        """Whether the tape has all adoptions before the checkpoint at this position and step.

        A killed incarnation never reports the adoptions after its last offer.
        """
        return position < self.reported_position or step <= self.reported_step

    @property
    def learner(self) -> str:
        return self.joined.learner

    def boundary_after(self, step: int) -> StepBoundary:
        """The actions after this step. Adds an empty boundary if there is none yet."""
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
        """Infers the batch size of a step, in sequences, from the learner's reported tokens.

        The tokens between the two reports around the step are spread evenly over their steps. After
        the last report, batches are full. Raises ValueError if no batch size fits the counts.
        """
        index = bisect_left(self._steps, step)
        assert index > 0, "the step must come after the join"
        if index == len(self._steps):
            return self._batch_sequences
        first = self._steps[index - 1]
        last = self._steps[index]
        tokens = self._tokens[index] - self._tokens[index - 1]
        if tokens < 0 or tokens % self._context:
            raise ValueError(
                f"between steps {first} and {last} it trained {tokens} tokens, which is not a "
                f"multiple of the context length {self._context}"
            )
        total = tokens // self._context
        steps = last - first
        up_to_step = total * (step - first) // steps
        before_step = total * (step - first - 1) // steps
        sequences = up_to_step - before_step
        if not 0 < sequences <= self._batch_sequences:
            raise ValueError(
                f"step {step} took {sequences} sequences; the batch size is {self._batch_sequences}"
            )
        return sequences


@dataclass(slots=True)
class TrainingHistory:
    """All incarnations, keyed by the position of their `LearnerJoined`, and the merges.

    `progress` has, for each version, its merge step and the token count when its round opened.
    `merged_at` maps the position of an offer to that of its merge. The `*_uses` fields are
    reference counts: loads of a version, incarnations that start from a checkpoint, and deltas and
    checkpoints that contain an offer's residual.
    """

    incarnations: dict[int, IncarnationHistory] = field(default_factory=dict)
    checkpoints: dict[int, CheckpointStored] = field(default_factory=dict)  # by position
    progress: dict[Version, MergeProgress] = field(default_factory=dict)
    merged_at: dict[int, int] = field(default_factory=dict)
    version_uses: Counter[Version] = field(default_factory=Counter)
    checkpoint_uses: Counter[int] = field(default_factory=Counter)
    residual_uses: Counter[int] = field(default_factory=Counter)
    is_synthetic: bool = False
    rules: int = 1
    changes: Changes = ()
    first_progress: MergeProgress = RUN_START

    def progress_at(self, fragment: int, version: int) -> MergeProgress:
        """The run's progress at a version."""
        return self.progress.get((fragment, version), self.first_progress)
