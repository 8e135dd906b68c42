"""The result of retraining as text and as JSON."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import asdict

from replay.retrain.result import (
    ComparisonCount,
    DeltaDistance,
    IncarnationResult,
    RetrainDifference,
    RetrainResult,
)
from replay.tape.checkpoints import describe_deleted

SYNTHETIC_VERDICT = "a synthetic tape has no stored deltas: nothing was compared or proved"


def verdict(result: RetrainResult) -> str:
    """Says in one sentence whether retraining has reproduced the run, or why it proves nothing."""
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
            "train with --set deterministic=true"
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
    steps = sum(row.steps for row in rows)
    adoptions = sum(row.adoptions for row in rows)
    totals = IncarnationResult("all", incarnation=0, steps=steps, adoptions=adoptions)
    totals.deltas = result.deltas
    totals.checkpoints = result.checkpoints
    yield _format_row(totals)
    yield ""
    if not (result.synthetic or result.is_script):
        merges = result.merges
        yield f"merges     {merges.compared:,} recomputed, {merges.identical:,} identical"
        if result.models.compared:
            yield f"last model {'identical' if result.models.identical else 'DIFFERS'}"
    yield from _notes(result)
    for row in rows:
        if row.distances:
            yield _format_distances(row)
    for point in result.losses:
        yield (f"validation loss {point.loss:.4f} at merge {point.step:,}, {point.tokens:,} tokens")
    if result.first_difference is not None and result.first_failure is None:
        yield f"first difference: {format_difference(result.first_difference)}"
    may_be_other_text = not (result.is_text_checked or result.is_script)
    if result.is_script and result.first_failure is not None:
        yield "possible causes: another script, other arguments or other data; a checkpoint of its"
        yield "own that it loads (move that away); a generator without a seed; or kernels that are"
        yield "not deterministic (train with --set deterministic=true)"
    elif may_be_other_text and not result.ok:
        yield "the tape has no digest of the training text; check that it is the right one (--data)"
    yield verdict(result)


def _notes(result: RetrainResult) -> Iterator[str]:
    """Yields the report's footnotes: differences that prove nothing, and stored blobs used."""
    rows = result.incarnations.values()
    if random_only := sum(row.random_only for row in rows):
        yield f"{random_only} checkpoints differ only in RNG state, which training does not use"
    if unexplained := sum(row.unexplained for row in rows):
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
        },
        "varying_kernels": result.has_varying_kernels,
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


def _format_row(counts: IncarnationResult) -> str:
    """Formats the counts of one learner's process as a line of the report's table."""
    deltas = counts.deltas
    checkpoints = counts.checkpoints
    return (
        f"{counts.learner:<12}{counts.incarnation or '':>12}"
        f"{counts.steps:>9,}{counts.adoptions:>16,}"
        f"{deltas.compared:>9,}{deltas.identical:>11,}{deltas.differing:>11,}"
        f"{checkpoints.compared:>13,}{checkpoints.identical:>11,}"
    )


def _format_distances(counts: IncarnationResult) -> str:
    """The median and the largest error of an incarnation's differing deltas."""
    median = median_distance(counts.distances)
    largest = max(counts.distances, key=lambda distance: distance.relative)
    return (
        f"learner {counts.learner}, incarnation {counts.incarnation}: relative error of differing "
        f"deltas: median {median.relative:.2e} (cosine {median.cosine:.6f}), "
        f"max {largest.relative:.2e} ({largest.cosine:.6f})"
    )


def median_distance(distances: list[DeltaDistance]) -> DeltaDistance:
    """The upper median by relative error."""
    return sorted(distances, key=lambda distance: distance.relative)[len(distances) // 2]


def _row_json(counts: IncarnationResult) -> Mapping[str, object]:
    """The counts of one learner's process for `--json`, without infinite errors."""
    distances = [distance for distance in counts.distances if math.isfinite(distance.relative)]
    return {
        "learner": counts.learner,
        "incarnation": counts.incarnation,
        "steps": counts.steps,
        "adoptions": counts.adoptions,
        "untold": counts.unexplained,  # differing checkpoints after merges that went unreported
        "deltas": _count_json(counts.deltas),
        "checkpoints": _count_json(counts.checkpoints),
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
