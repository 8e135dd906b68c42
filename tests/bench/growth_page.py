"""Tables of docs/explanation/sizing.md: fitted laws and their extrapolation.

The assumptions of the extrapolation are the constants here; the page lists them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from tests.bench.growth_laws import Law, exponent_of, law_of

PARAMETERS, LEARNERS, REGIONS = 70e9, 64, 4
FRAGMENTS = INNER_STEPS = 24  # the paper's: a fragment each step
STEP_SECONDS = 5.0  # the slower of the paper's two
LINK_GBIT = 5.0  # between regions: the most of what the paper's experiment over four had
CARD_GBIT = 100.0  # of one host
CORES = 32
BF16, FP32, Q4 = 2.0, 4.0, 0.508  # bytes a parameter; q4 with its scales
STATE = 2 * FP32 + BF16  # parameters, momentum and residual

LAWS: Mapping[str, tuple[str, str, tuple[str, ...], float, str]] = {
    "merge in memory, bf16": ("added", "seconds", ("n", "K n"), 1e9, "ns"),
    "merge from files, q4": ("stored", "seconds", ("n", "K n"), 1e9, "ns"),
    "decode an event": ("record", "decode_seconds", ("1", "M", "P"), 1e6, "µs"),
    "fold an event": ("record", "fold_seconds", ("1", "M", "P", "M P"), 1e6, "µs"),
    "admit an offer": ("record", "admit_seconds", ("1", "M", "P", "M P"), 1e6, "µs"),
    "state digest, per merge": ("record", "digest_seconds", ("1", "M", "P", "M P"), 1e6, "µs"),
    "snapshot": ("record", "snapshot_bytes", ("1", "M", "P", "M P"), 1.0, "bytes"),
    "tape, per merge": ("record", "tape_bytes", ("1", "M", "M/P"), 1.0, "bytes"),
    "of that, read by one learner": ("record", "heard_bytes", ("1", "M", "M/P"), 1.0, "bytes"),
}
"""For each law: its points, figure and terms, and the factor and unit for display."""

AT = {
    "learners": float(LEARNERS),
    "fragments": float(FRAGMENTS),
    "parameters": PARAMETERS / FRAGMENTS,
}


def tables_of(results: Mapping[str, Any]) -> dict[str, str]:
    """The page's tables by name."""
    laws = {
        name: law_of(results[suite], what, terms)
        for name, (suite, what, terms, _, _) in LAWS.items()
    }
    return {
        "machine": describe_machine(results["machine"]),
        "laws": "\n".join([*_laws(laws), "", _by_length(results)]),
        "size": "\n".join(_at_size(laws)),
        "changes": "\n".join(_changes()),
    }


def describe_machine(machine: Mapping[str, Any]) -> str:
    releases = ", ".join(f"{name} {version}" for name, version in machine["releases"].items())
    return (
        f"Measured on {machine['cores']} cores of {machine['processor']} (load "
        f"{machine['load_before']:.0f} at the start), python {machine['python']}, {releases}."
    )


def table(*heads: str) -> Iterator[str]:
    yield "| " + " | ".join(heads) + " |"
    yield "|" + "---|" * len(heads)


def row(*cells: object) -> str:
    return "| " + " | ".join(str(cell) for cell in cells) + " |"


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


def _at_size(laws: Mapping[str, Law]) -> Iterator[str]:
    elements = AT["parameters"]
    cores = laws["merge from files, q4"](AT) / STEP_SECONDS
    read, written = (LEARNERS * Q4 + STATE) * elements, (STATE + Q4) * elements
    events = (LEARNERS + 3) / STEP_SECONDS
    syncer = (
        LEARNERS * laws["admit an offer"](AT) + laws["state digest, per merge"](AT)
    ) / STEP_SECONDS
    yield from table("per step of 5 s", "amount", "rate")
    yield row(
        "merge, CPU time",
        f"{cores * STEP_SECONDS:,.0f} s",
        f"{cores:.0f} cores; a host has {CORES}",
    )
    yield row(
        "merge, reads", _bytes(read), f"{_gbit(read):,.0f} Gbit/s; a host has {CARD_GBIT:.0f}"
    )
    yield row("merge, writes", _bytes(written), f"{_gbit(written):,.0f} Gbit/s")
    yield row("merge, holds", _bytes(written), "of disk, until it is uploaded")
    for what in ("a learner sends", "a learner fetches"):
        yield row(what, _bytes(Q4 * elements), f"{_gbit(Q4 * elements):.1f} Gbit/s")
    yield row(
        "events",
        f"{LEARNERS + 3}",
        f"{events:.0f} per second: {100 * syncer:.1f} % of a core to admit and digest",
    )
    yield row(
        "tape",
        _bytes(laws["tape, per merge"](AT)),
        f"{laws['tape, per merge'](AT) / STEP_SECONDS / 1e3:.1f} kB/s",
    )
    yield row("of that, read by one learner", _bytes(laws["of that, read by one learner"](AT)), "")
    yield row("a snapshot", _bytes(laws["snapshot"](AT)), "once per P merges")


@dataclass(frozen=True, slots=True)
class Topology:
    """Bytes for each parameter of a fragment: over a region's link, and into the mergers."""

    name: str
    up: float
    down: float
    merger: float
    root: float = 0.0


def _topologies() -> tuple[Topology, ...]:
    own = LEARNERS / REGIONS
    all_read, coded_read = LEARNERS * BF16 + 2 * FP32, LEARNERS * Q4 + STATE
    return (
        Topology("bf16 up, float32 down, one merger", own * BF16, own * FP32, all_read),
        Topology("+ q4 in both directions (the default)", own * Q4, own * Q4, coded_read),
        Topology("+ a cache in each region", own * Q4, Q4, coded_read),
        Topology("+ a merge tree: one sum per region", FP32, Q4, own * Q4, REGIONS * FP32 + STATE),
        Topology("+ sums in bf16", BF16, Q4, own * Q4, REGIONS * BF16 + STATE),
    )


def _changes() -> Iterator[str]:
    elements = AT["parameters"]
    yield from table(
        "",
        "a region's link, up",
        "down",
        "H for a link of 5 Gbit/s",
        "into a region's merger",
        "into the last merger",
    )
    for topology in _topologies():
        widest = max(_gbit(topology.up * elements), _gbit(topology.down * elements))
        yield row(
            topology.name,
            *(f"{_gbit(each * elements):,.0f}" for each in (topology.up, topology.down)),
            f"{INNER_STEPS * max(1.0, widest / LINK_GBIT):,.0f}",
            *(
                f"{_gbit(each * elements):,.0f}" if each else ""
                for each in (topology.merger, topology.root)
            ),
        )


def _gbit(size_bytes: float) -> float:
    """Gbit/s, when so much moves each step."""
    return 8 * size_bytes / STEP_SECONDS / 1e9


def _bytes(size_bytes: float) -> str:
    for unit, size in (("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if size_bytes >= size:
            return f"{size_bytes / size:,.1f} {unit}"
    return f"{size_bytes:.0f} bytes"


def _digits(number: float) -> str:
    return f"{number:,.0f}" if number >= 100 else f"{number:.2g}"
