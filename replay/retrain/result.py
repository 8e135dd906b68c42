"""The result of retraining a tape, with the differences between deltas and between machines."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

import numpy as np
import numpy.typing as npt

from decodiloco.exact import square_sum
from replay.tape.horizon import NO_HORIZON, BlobHorizon

Arrays = Mapping[str, npt.NDArray[np.float32]]


@dataclass(frozen=True, slots=True)
class DeltaDistance:
    """|actual - recorded| / |recorded|, and the cosine similarity of the two deltas."""

    relative: float
    cosine: float


@dataclass(frozen=True, slots=True)
class RetrainDifference:
    """A recomputed value that does not match the tape."""

    position: int
    description: str
    learner: str = ""
    learner_step: int | None = None
    fragment: int | None = None


def delta_distance(actual: Arrays, recorded: Arrays) -> DeltaDistance:
    """The distance of two deltas of one fragment, in float64 over all their tensors."""
    squares_error = 0.0
    squares_actual = 0.0
    squares_recorded = 0.0
    product = 0.0
    for name, reference in recorded.items():
        tensor = actual[name]
        with np.errstate(all="ignore"):
            squares_error += square_sum((tensor - reference).reshape(-1))
            product += float(np.dot(tensor.reshape(-1).astype(np.float64), reference.reshape(-1)))
        squares_actual += square_sum(tensor.reshape(-1))
        squares_recorded += square_sum(reference.reshape(-1))
    norm = math.sqrt(squares_recorded)
    norms = math.sqrt(squares_actual) * norm
    cosine = product / norms if norms else float("nan")
    if not norm:  # the recorded delta is zero
        return DeltaDistance(math.inf if squares_error else 0.0, cosine)
    return DeltaDistance(math.sqrt(squares_error) / norm, cosine)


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
    checkpoints that may follow an unreported adoption. `has_varying_kernels` is set if it trained
    on a GPU without deterministic kernels.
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
    has_varying_kernels: bool = False

    @property
    def must_match(self) -> bool:
        """Whether a correct run gives the same bits here, so that a difference is a failure."""
        return not (self.fingerprint_differences or self.has_varying_kernels)


@dataclass(frozen=True, slots=True)
class ValidationLoss:
    """The validation loss (nats per token) of the merged model after `step` merges."""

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
    checkpoints_on_disks: int = 0  # likewise
    losses: list[ValidationLoss] = field(default_factory=list)
    horizon: BlobHorizon = NO_HORIZON
    first_difference: RetrainDifference | None = None
    first_failure: RetrainDifference | None = None  # the first difference where a match is required
    is_script: bool = False  # then the merges are the stored ones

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
    def has_varying_kernels(self) -> bool:
        """Whether any incarnation trained on a GPU without deterministic kernels."""
        return any(row.has_varying_kernels for row in self.incarnations.values())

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
