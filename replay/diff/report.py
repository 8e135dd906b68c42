"""Formats a comparison as text and as JSON. A's lines start with `-`, B's with `+`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from fractions import Fraction

from decodiloco.monitor.status.describe import format_count
from replay.diff.comparison import ComparedTape, Comparison, Divergence, learner_key
from replay.diff.field_changes import FieldChange
from replay.diff.merges import MERGES_MAX, ComparedMerge, MergePair, MergeShare, first_differing
from replay.tables.events import ColumnWidths, format_row, format_time_of_day, make_row

CHANGES_MAX = 6
FRACTION_LENGTH_MAX = 15
SAME = "  "
ONE = "- "
OTHER = "+ "
SIDE_NAMES = ("A", "B")


def report_lines(
    comparison: Comparison, sources: tuple[str, str], merges_max: int
) -> Iterator[str]:
    """The whole comparison; `sources` describe where the tapes were read."""
    for prefix, name, side, source in zip(
        (ONE, OTHER), SIDE_NAMES, comparison.sides, sources, strict=True
    ):
        yield f"{prefix}{name}  {source}: {_format_side(side)}"
    yield ""
    if comparison.same_run:
        yield "one run: both tapes begin with the same record"
    else:
        yield "two runs: these are not tapes of the same run; their manifests differ"
        yield from _change_lines(comparison.opening)
    yield _format_agreement(comparison)
    if comparison.divergence is not None:
        yield ""
        yield from _divergence_lines(comparison.divergence, comparison)
        yield ""
        yield from _consequence_lines(comparison, merges_max)
        return
    yield from _end_lines(comparison)


def comparison_as_json(comparison: Comparison, merges_max: int) -> dict[str, object]:
    """The comparison as `replay diff --json` prints it.

    `facts` are each tape's number of events, and `parting` is where they diverge.
    """
    divergence = comparison.divergence
    return {
        "agrees": comparison.agrees,
        "same_run": comparison.same_run,
        "opening": [_change_as_json(change) for change in comparison.opening],
        "agreed_position": comparison.agreed.position,
        "agreed_step": comparison.agreed.step,
        "facts": [side.event_count for side in comparison.sides],
        "steps": [side.step for side in comparison.sides],
        "parting": None if divergence is None else _divergence_as_json(divergence),
        "merges_compared": sum(1 for pair in comparison.pairs if pair.one and pair.other),
        "merges_same": sum(1 for pair in comparison.pairs if not pair.differences),
        "merges": [_pair_as_json(pair) for pair in first_differing(comparison.pairs, merges_max)],
    }


def side_by_side(one: Mapping[str, str], other: Mapping[str, str]) -> Iterator[str]:
    """Labelled lines of both sides, as in a unified diff: equal lines appear once."""
    names = [*one, *(name for name in other if name not in one)]
    width = max((len(name) for name in names), default=0)
    for name in names:
        line_a = one.get(name)
        line_b = other.get(name)
        if line_a == line_b:
            yield f"{SAME}  {name:{width}}  {line_a}"
            continue
        if line_a is not None:
            yield f"{ONE}  {name:{width}}  {line_a}"
        if line_b is not None:
            yield f"{OTHER}  {name:{width}}  {line_b}"


def _format_side(side: ComparedTape) -> str:
    """A tape's totals: its run, events, merges and last evaluation."""
    loss = "" if side.loss is None else f", loss {side.loss:.4f}"
    if side.loss is not None and side.opening and side.opening.run.evaluates_reward:
        loss = f", score {-side.loss:.4f}"
    closed = ", closed" if side.closed else ""
    return (
        f"run {side.run}, {_format_event_count(side.event_count)}, merge {side.step}{loss}{closed}"
    )


def _format_event_count(count: int) -> str:
    return f"{count} event" + ("" if count == 1 else "s")


def _format_agreement(comparison: Comparison) -> str:
    agreed = comparison.agreed
    if not comparison.same_run and agreed.position == 1:
        return "nothing after run creation is the same"
    what = "both agree" if comparison.same_run else "after run creation, both have the same events"
    when = format_time_of_day(agreed.time_seconds)
    return f"{what} up to position {agreed.position} ({when}, merge {agreed.step})"


def _end_lines(comparison: Comparison) -> Iterator[str]:
    """Says which of two tapes that agree goes on for longer, if either does."""
    longer = comparison.length_difference
    if longer == 0:
        yield "both tapes end there"
        return
    longer_name, shorter_name = ("A", "B") if longer > 0 else ("B", "A")
    more = _format_event_count(abs(longer))
    yield f"{shorter_name} ends there; {longer_name} continues for {more}"


def _divergence_lines(divergence: Divergence, comparison: Comparison) -> Iterator[str]:
    """The two records that differ, their differing fields, and the states before them."""
    position = divergence.one.position
    yield f"they diverge at position {position}"
    for prefix, record, offers in zip(
        (ONE, OTHER), (divergence.one, divergence.other), divergence.offers, strict=True
    ):
        row = make_row(record, comparison.agreed.step, offers)
        # A row of `replay show` has a cell for the run and one per learner; here they share one.
        texts = [row.run, *(f"{name}: {row.cells[name]}" for name in sorted(row.cells))]
        row = replace(row, run="; ".join(text for text in texts if text))
        yield prefix + format_row(row, (), ColumnWidths())
    yield from _change_lines(divergence.changed)
    one, other = divergence.states
    if one is None and other is None:
        yield "the syncers' states before it cannot be rebuilt"
        return
    who = "both syncers" if one == other else "each syncer"
    yield f"state of {who} before it:"
    yield from side_by_side(one or {}, other or {})
    for name, state in zip(SIDE_NAMES, divergence.states, strict=True):
        if state is None:
            yield f"    {name}'s state cannot be rebuilt"


def _change_lines(changes: Sequence[FieldChange]) -> Iterator[str]:
    for change in changes[:CHANGES_MAX]:
        yield f"    {change}"
    if len(changes) > CHANGES_MAX:
        yield f"    and {len(changes) - CHANGES_MAX} more (--json lists all)"


def _consequence_lines(comparison: Comparison, merges_max: int) -> Iterator[str]:
    """How the merges after the divergence compare, with the first that differs per fragment."""
    by_both = [pair for pair in comparison.pairs if pair.one and pair.other]
    same = sum(1 for pair in by_both if not pair.differences)
    merges_a, merges_b = (side.merges.count for side in comparison.sides)
    yield (
        f"merges from there on: A {merges_a}, B {merges_b}; "
        f"{same} of the {len(by_both)} that both made are the same"
    )
    if max(merges_a, merges_b) > MERGES_MAX:
        yield f"only the first {MERGES_MAX:,} of each side were compared"
    opening = comparison.sides[0].opening
    unit = opening.run.work_unit if opening else "tokens"
    shown = first_differing(comparison.pairs, merges_max)
    for pair in shown:
        yield f"f{pair.fragment} to v{pair.version}: {', '.join(pair.differences)}"
        yield from side_by_side(_merge_lines(pair.one, unit), _merge_lines(pair.other, unit))
    fragments = len({pair.fragment for pair in comparison.pairs if pair.differences})
    if fragments > len(shown):
        yield f"and {fragments - len(shown)} more fragments differ (--merges {fragments} shows all)"


def _merge_lines(merge: ComparedMerge | None, unit: str) -> dict[str, str]:
    """Describes a merge as labelled lines: its result, each merged delta, and those left out."""
    if merge is None:
        return {"merge": "not made"}
    event = merge.event
    lines = {
        "merge": f"at position {merge.position}, r{event.round}, merge {event.step}, "
        f"|g| {event.outer_gradient_norm:.3g}",
        "parameters": event.parameters.digest.hex()[:16],
        "momentum": event.momentum.digest.hex()[:16],
    }
    for share in merge.shares:
        lines[learner_key(share.offer.learner, lines)] = (
            f"step {share.offer.learner_step}, {share.offer.inner_steps} steps "
            f"{format_count(share.offer.tokens)} {unit}, weight {_format_weight(share.weight)}, "
            f"delta {share.offer.manifest.digest.hex()[:8]}"
        )
    for learner, reason in merge.left_out:
        lines[f"{learner} excluded"] = reason
    return lines


def _format_weight(weight: Fraction) -> str:
    exact = f"{weight.numerator}/{weight.denominator}"
    percent = f"{100 * float(weight):.2f} %"
    return f"{exact} = {percent}" if len(exact) <= FRACTION_LENGTH_MAX else percent


def _change_as_json(change: FieldChange) -> dict[str, str]:
    return {"path": change.path, "a": change.one, "b": change.other}


def _divergence_as_json(divergence: Divergence) -> dict[str, object]:
    return {
        "position": divergence.one.position,
        "kinds": [divergence.one.event.kind, divergence.other.event.kind],
        "changed": [_change_as_json(change) for change in divergence.changed],
        "knew": [None if state is None else dict(state) for state in divergence.states],
    }


def _pair_as_json(pair: MergePair) -> dict[str, object]:
    return {
        "fragment": pair.fragment,
        "version": pair.version,
        "differs": list(pair.differences),
        "a": _merge_as_json(pair.one),
        "b": _merge_as_json(pair.other),
    }


def _merge_as_json(merge: ComparedMerge | None) -> dict[str, object] | None:
    if merge is None:
        return None
    return {
        "position": merge.position,
        "step": merge.event.step,
        "round": merge.event.round,
        "contributions": [_share_as_json(share) for share in merge.shares],
        "left_out": [{"learner": who, "reason": reason} for who, reason in merge.left_out],
        "parameters": merge.event.parameters.digest.hex(),
        "momentum": merge.event.momentum.digest.hex(),
    }


def _share_as_json(share: MergeShare) -> dict[str, object]:
    return {
        "learner": share.offer.learner,
        "learner_step": share.offer.learner_step,
        "inner_steps": share.offer.inner_steps,
        "tokens": share.offer.tokens,
        "weight": f"{share.weight.numerator}/{share.weight.denominator}",
        "delta": share.offer.manifest.digest.hex(),
    }
