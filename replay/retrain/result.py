"""The result of retraining a tape, with the differences between deltas and between machines.

`report_lines` formats it as text, and `result_as_json` as JSON.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass, field

import numpy as np
import numpy.typing as npt

from decodiloco.exact import square_sum
from replay.tape.checkpoints import describe_deleted
from replay.tape.horizon import NO_HORIZON, BlobHorizon

Arrays = Mapping[str, npt.NDArray[np.float32]]

SYNTHETIC_VERDICT = "a synthetic tape has no stored deltas: nothing was compared or proved"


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
    squares_error = squares_actual = squares_recorded = product = 0.0
    for name, reference in recorded.items():
        tensor = actual[name]
        with np.errstate(all="ignore"):
            squares_error += square_sum((tensor - reference).reshape(-1))
            product += float(np.dot(tensor.reshape(-1).astype(np.float64), reference.reshape(-1)))
        squares_actual += square_sum(tensor.reshape(-1))
        squares_recorded += square_sum(reference.reshape(-1))
    norm = math.sqrt(squares_recorded)
    norms = math.sqrt(squares_actual) * norm
    return DeltaDistance(
        math.sqrt(squares_error) / norm if norm else math.inf if squares_error else 0.0,
        product / norms if norms else float("nan"),
    )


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


def verdict(result: RetrainResult) -> str:
    """The result in one sentence."""
    deltas = result.deltas
    if result.synthetic:
        return SYNTHETIC_VERDICT
    if result.first_failure is not None:
        return f"DIFFERS: {format_difference(result.first_failure)}"
    if result.unread:
        return f"DIFFERS, and {result.unread} of the tape's blobs could not be read"
    identical = f"{deltas.identical:,} of {deltas.compared:,} deltas are identical"
    if result.fingerprint_differences:
        return (
            "NOT A PROOF: this machine is not the one that was recorded "
            f"({'; '.join(result.fingerprint_differences)}); {identical}"
        )
    if result.has_varying_kernels:
        return (
            f"NOT A PROOF: the run's GPU kernels were not deterministic; {identical}. For a proof, "
            "train with --set here.deterministic=true"
        )
    scope = _format_scope(result)
    if not deltas.compared:
        return "NOTHING PROVED: no delta was compared" + (f" ({scope})" if scope else "")
    qualifier = f" for {scope}" if result.learners else f" {scope}".rstrip()
    return f"PROVED{qualifier}: all {deltas.compared:,} deltas are identical, bit for bit"


def _format_scope(result: RetrainResult) -> str:
    """Describes the retrained part of the tape; empty for the whole tape."""
    parts = [f"learner {name}" for name in result.learners]
    if result.events < result.tape_events:
        parts.append(f"up to position {result.events:,} of {result.tape_events:,}")
    return ", ".join(parts)


def format_difference(difference: RetrainDifference) -> str:
    """How a retrained value differs from the recorded one, as text."""
    where = [f"position {difference.position}"]
    if difference.learner:
        where.append(f"learner {difference.learner}")
    if difference.learner_step is not None:
        where.append(f"its step {difference.learner_step}")
    if difference.fragment is not None:
        where.append(f"fragment {difference.fragment}")
    return f"{', '.join(where)}: {difference.description}"


def report_lines(result: RetrainResult) -> Iterator[str]:
    """A table of incarnations, followed by totals, notes and the verdict."""
    yield (
        f"{'learner':<12}{'joined at':>12}{'steps':>9}{'merges applied':>16}{'deltas':>9}"
        f"{'identical':>11}{'differing':>11}{'checkpoints':>13}{'identical':>11}"
    )
    rows = [result.incarnations[position] for position in sorted(result.incarnations)]
    for row in rows:
        yield _format_row(row)
    steps, adoptions = sum(row.steps for row in rows), sum(row.adoptions for row in rows)
    yield _format_row(
        IncarnationResult("all", 0, (), steps, adoptions, result.deltas, result.checkpoints)
    )
    yield ""
    if not (result.synthetic or result.is_script):
        merges = result.merges
        yield f"merges     {merges.compared:,} recomputed, {merges.identical:,} identical"
        if result.models.compared:
            yield f"last model {'identical' if result.models.identical else 'DIFFERS'}"
    random_only = sum(row.random_only for row in rows)
    if random_only:
        yield f"{random_only} checkpoints differ only in RNG state, which training does not use"
    unexplained = sum(row.unexplained for row in rows)
    if unexplained:
        yield f"{unexplained} of the differing checkpoints follow the last delta of a killed"
        yield "incarnation; the tape does not say which merges it applied later"
    if result.checkpoints_deleted:
        yield f"{describe_deleted(result.checkpoints_deleted)}; their recomputed digests differ"
    if count := result.checkpoints_on_disks:
        yield f"{count:,} checkpoints were only on learners' disks; their recomputed digests differ"
    if result.stored_deltas:
        yield f"used {result.stored_deltas:,} stored deltas of learners that were not retrained"
    if result.replaced_by_stored:
        yield f"replaced {result.replaced_by_stored:,} differing results with the stored ones"
    for row in rows:
        if row.distances:
            yield _format_distances(row)
    for point in result.losses:
        yield (f"validation loss {point.loss:.4f} at merge {point.step:,}, {point.tokens:,} tokens")
    if result.first_difference is not None and result.first_failure is None:
        yield f"first difference: {format_difference(result.first_difference)}"
    if result.is_script and result.first_failure is not None:
        yield "possible causes: another script, other arguments or other data; a checkpoint of its"
        yield "own that it loads (move that away); a generator without a seed; or kernels that are"
        yield "not deterministic (train with --set here.deterministic=true)"
    elif not (result.ok or result.is_text_checked or result.is_script):
        yield "the tape has no digest of the training text; check that it is the right one (--data)"
    yield verdict(result)


def result_as_json(result: RetrainResult, seconds: float) -> Mapping[str, object]:
    """The fields that `replay retrain --json` prints."""
    first = result.first_failure or result.first_difference
    return {
        "ok": result.ok,
        "run": result.run,
        "verdict": verdict(result),
        "synthetic": result.synthetic,
        "fingerprint": {
            "same": not result.fingerprint_differences and not result.synthetic,
            "differs": list(result.fingerprint_differences),
            "varying_kernels": result.has_varying_kernels,
        },
        "events": result.events,
        "learners": [
            _row_json(result.incarnations[position]) for position in sorted(result.incarnations)
        ],
        "deltas": result.deltas.compared,
        "identical": result.deltas.identical,
        "merges": {"made": result.merges_made, **_count_json(result.merges)},
        "checkpoints": _count_json(result.checkpoints),
        "first_difference": None if first is None else _difference_json(first),
        "stored_taken": result.replaced_by_stored,
        "losses": [asdict(point) for point in result.losses],
        "loss_first": result.losses[0].loss if result.losses else None,
        "loss_last": result.losses[-1].loss if result.losses else None,
        "seconds": round(seconds, 3),
    }


def _format_row(row: IncarnationResult) -> str:
    deltas, checkpoints = row.deltas, row.checkpoints
    return (
        f"{row.learner:<12}{row.incarnation or '':>12}{row.steps:>9,}{row.adoptions:>16,}"
        f"{deltas.compared:>9,}{deltas.identical:>11,}{deltas.differing:>11,}"
        f"{checkpoints.compared:>13,}{checkpoints.identical:>11,}"
    )


def _format_distances(row: IncarnationResult) -> str:
    median, largest = median_distance(row.distances), max(row.distances, key=lambda d: d.relative)
    return (
        f"learner {row.learner}, incarnation {row.incarnation}: relative error of differing "
        f"deltas: median {median.relative:.2e} (cosine {median.cosine:.6f}), "
        f"max {largest.relative:.2e} ({largest.cosine:.6f})"
    )


def median_distance(distances: list[DeltaDistance]) -> DeltaDistance:
    """The upper median by relative error."""
    return sorted(distances, key=lambda distance: distance.relative)[len(distances) // 2]


def _row_json(row: IncarnationResult) -> Mapping[str, object]:
    distances = [distance for distance in row.distances if math.isfinite(distance.relative)]
    return {
        "learner": row.learner,
        "incarnation": row.incarnation,
        "steps": row.steps,
        "adoptions": row.adoptions,
        "untold": row.unexplained,
        "deltas": _count_json(row.deltas),
        "checkpoints": _count_json(row.checkpoints),
        "relative_median": median_distance(distances).relative if distances else None,
        "relative_max": max((distance.relative for distance in distances), default=None),
        "cosine_min": min((distance.cosine for distance in distances), default=None),
    }


def _count_json(count: ComparisonCount) -> Mapping[str, int]:
    return {
        "compared": count.compared,
        "identical": count.identical,
        "differing": count.differing,
        "unread": count.unread,
    }


def _difference_json(difference: RetrainDifference) -> Mapping[str, object]:
    return {
        "position": difference.position,
        "learner": difference.learner or None,
        "learner_step": difference.learner_step,
        "fragment": difference.fragment,
        "what": difference.description,
    }
