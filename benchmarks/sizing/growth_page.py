"""Tables of docs/explanation/sizing.md: the fitted laws."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from benchmarks.machine import describe_machine
from benchmarks.markdown import row, table
from benchmarks.sizing.growth_laws import Law, exponent_of, law_of

LAWS: Mapping[str, tuple[str, str, tuple[str, ...], float, str]] = {
    "merge in memory, bf16": ("added", "seconds", ("n", "K n"), 1e9, "ns"),
    "merge from files, q4": ("stored", "seconds", ("n", "K n"), 1e9, "ns"),
    "decode an event": ("record", "decode_seconds", ("1", "M", "P"), 1e6, "µs"),
    "fold an event": ("record", "fold_seconds", ("1", "M", "P", "M P"), 1e6, "µs"),
    "admit a delta": ("record", "admit_seconds", ("1", "M", "P", "M P"), 1e6, "µs"),
    "state digest, per merge": ("record", "digest_seconds", ("1", "M", "P", "M P"), 1e6, "µs"),
    "snapshot": ("record", "snapshot_bytes", ("1", "M", "P", "M P"), 1.0, "bytes"),
    "tape, per merge": ("record", "tape_bytes", ("1", "M", "M/P"), 1.0, "bytes"),
    "of that, read by one learner": ("record", "heard_bytes", ("1", "M", "M/P"), 1.0, "bytes"),
}
"""For each law: its points, figure and terms, and the factor and unit for display."""


def tables_of(results: Mapping[str, Any]) -> dict[str, str]:
    """The page's tables by name."""
    laws = {
        name: law_of(results[suite], what, terms)
        for name, (suite, what, terms, _, _) in LAWS.items()
    }
    return {
        "machine": describe_machine(results["machine"]),
        "laws": "\n".join([*_laws(laws), "", _by_length(results)]),
    }


def _by_length(results: Mapping[str, Any]) -> str:
    points = results["events"]
    power = exponent_of(
        points, "events", lambda p: (p["decode_seconds"] + p["fold_seconds"]) * p["events"]
    )
    size = exponent_of(points, "events", lambda p: p["snapshot_bytes"])
    return f"The time to fold a tape grows as events^{power:.2f}, a snapshot as events^{size:.2f}."


def _laws(laws: Mapping[str, Law]) -> Iterator[str]:
    yield from table("", "law", "largest error")
    for name, law in laws.items():
        *_, factor, unit = LAWS[name]
        terms = " + ".join(
            f"{_digits(factor * each)}{'' if term == '1' else ' ' + term}"
            for term, each in law.factors.items()
        )
        yield row(name, f"{terms} {unit}", f"{100 * law.residual:.0f} %")


def _digits(number: float) -> str:
    return f"{number:,.0f}" if number >= 100 else f"{number:.2g}"
