"""The result of retraining a tape. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from replay.retrain.compare import DeltaDistance, RetrainDifference
from replay.tape.horizon import NO_HORIZON, BlobHorizon


@dataclass(slots=True)
class ComparisonCount:
    """`unread` counts the blobs that differ and whose stored copy could not be read."""

    compared: int = 0
    identical: int = 0
    unread: int = 0

    @property
    def differing(self) -> int:
        return self.compared - self.identical


@dataclass(slots=True)
class IncarnationResult:
    """The comparisons for one retrained incarnation.

    `random_only` counts checkpoints that differ only in RNG state. `unexplained` counts differing
    checkpoints that may follow an unreported adoption.
    """

    learner: str
    incarnation: int
    fingerprint_differences: tuple[str, ...] = ()
    steps: int = 0
    adoptions: int = 0
    deltas: ComparisonCount = field(default_factory=ComparisonCount)
    checkpoints: ComparisonCount = field(default_factory=ComparisonCount)
    random_only: int = 0
    unexplained: int = 0
    distances: list[DeltaDistance] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class HeldOutLoss:
    """The held-out loss (nats per token) of the merged model after `step` merges."""

    step: int
    tokens: int
    loss: float


@dataclass(slots=True)
class RetrainResult:
    """The comparisons and losses for a whole tape."""

    run: str
    synthetic: bool = False
    tape_events: int = 0
    events: int = 0  # how many of `tape_events` were processed
    learners: tuple[str, ...] = ()  # empty if all were retrained
    is_text_checked: bool = False  # an evaluation on the tape confirmed the text's digest
    incarnations: dict[int, IncarnationResult] = field(default_factory=dict)
    merges_made: int = 0
    merges: ComparisonCount = field(default_factory=ComparisonCount)
    models: ComparisonCount = field(default_factory=ComparisonCount)
    stored_deltas: int = 0  # deltas of learners that were not retrained
    replaced_by_stored: int = 0
    checkpoints_deleted: int = 0  # of another digest than the recomputed ones
    losses: list[HeldOutLoss] = field(default_factory=list)
    horizon: BlobHorizon = NO_HORIZON
    first_difference: RetrainDifference | None = None
    first_failure: RetrainDifference | None = None  # the first difference where a match is required

    def add_difference(self, difference: RetrainDifference, is_failure: bool) -> None:
        """Keeps the difference and the failure with the lowest tape positions."""
        if _precedes(difference, self.first_difference):
            self.first_difference = difference
        if is_failure and _precedes(difference, self.first_failure):
            self.first_failure = difference

    @property
    def deltas(self) -> ComparisonCount:
        return _sum(row.deltas for row in self.incarnations.values())

    @property
    def checkpoints(self) -> ComparisonCount:
        return _sum(row.checkpoints for row in self.incarnations.values())

    @property
    def fingerprint_differences(self) -> tuple[str, ...]:
        """The fields in which this machine differs from any recorded one."""
        rows = self.incarnations.values()
        return tuple(sorted({name for row in rows for name in row.fingerprint_differences}))

    @property
    def unread(self) -> int:
        """The number of differing blobs whose stored copy could not be read."""
        return self.deltas.unread + self.checkpoints.unread + self.merges.unread

    @property
    def ok(self) -> bool:
        """Whether everything that must match does, and every required blob was readable."""
        return self.first_failure is None and not self.unread


def _precedes(difference: RetrainDifference, other: RetrainDifference | None) -> bool:
    return other is None or difference.position < other.position


def _sum(counts: Iterable[ComparisonCount]) -> ComparisonCount:
    items = list(counts)
    return ComparisonCount(
        sum(count.compared for count in items),
        sum(count.identical for count in items),
        sum(count.unread for count in items),
    )
