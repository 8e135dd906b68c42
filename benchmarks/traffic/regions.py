"""The bandwidth between two regions that a compute utilisation u needs (the paper's table 13).

Uses the formula of `replay.goodput.bandwidth`: a method sends a payload every `spread` steps,
overlaps it with `hidden` steps, and waits for the rest. Decodiloco never waits, so u is the share
of the configured merge rate: it needs bytes / step * u, the same formula with hidden = spread = 1.
Links are full duplex, so the busier direction counts.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from benchmarks.figures import format_number
from replay.goodput.bandwidth import Payload, gigabits_needed, traffics

REGIONS = 2
UTILISATIONS = (0.5, 0.8, 0.9, 0.95, 0.99)


def gradients_reduced(parameters: float) -> Payload:
    """Gradients in bfloat16 once a step; hidden behind the share of a step that fits the paper."""
    return Payload("all-reduce, bf16", 16e-9 * parameters, traffics()[0].hidden, spread=1.0)


def streamed(parameters: float, bits: int, fragments: int, inner_steps: int) -> Payload:
    """Streaming DiLoCo: one fragment each H/P steps, reduced behind one step, then waited for."""
    payload = bits * 1e-9 * parameters / fragments
    return Payload(f"streaming DiLoCo, {bits} bits", payload, 1.0, inner_steps / fragments)


def ours(name: str, step_bytes: float) -> Payload:
    """These bytes in a step, in the busier direction, for all learners of the region together."""
    return Payload(name, 8e-9 * step_bytes, hidden=1.0, spread=1.0)


def needed(traffic: Payload, step_seconds: float) -> list[float]:
    """Gbit/s at each of UTILISATIONS."""
    return [gigabits_needed(traffic, each, step_seconds, REGIONS) for each in UTILISATIONS]


def by_utilisation(methods: Sequence[Payload], step_seconds: float) -> Iterator[str]:
    """A table in Gbit/s with a row per method and a column per utilisation."""
    yield "| Gbit/s | " + " | ".join(f"{each:.0%}" for each in UTILISATIONS) + " |"
    yield "|---" * (1 + len(UTILISATIONS)) + "|"
    for each in methods:
        figures = (format_number(value) for value in needed(each, step_seconds))
        yield f"| {each.name} | " + " | ".join(figures) + " |"
