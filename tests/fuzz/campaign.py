"""Runs the cases of one fuzz target and collects outcomes, times and peak memory.

A case fails if it raises an error that its target does not allow, or exceeds the time or memory
limit. Each failure is reported with the command that reproduces it.
"""

from __future__ import annotations

import resource
import sys
import time
import tracemalloc
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from streams.errors import Failure
from tests.fuzz.mutation import Mutator

CASE_SECONDS_MAX = 2.0  # of processor time; the slowest valid case takes a few milliseconds
EXTRA_BYTES = 1 << 30  # address space that a campaign may add to the process
PEAK_BYTES_MAX = 64 << 20  # per measured case
MEASURED_EVERY = 256
FAULTS_MAX = 20
# Accepted as aliases, and used in seeds so that a reported case number stays reproducible.
FORMER_NAMES = {"messages": "words", "heartbeats": "beats"}


class FuzzTarget(Protocol):
    """A parser of untrusted input, and the errors that it may raise."""

    name: str
    allowed: tuple[type[Failure], ...]

    def read(self, mutator: Mutator) -> str:
        """Mutate a valid input, parse it, and return a label for the outcome."""


@dataclass(slots=True)
class FuzzResult:
    target: str
    cases: int = 0
    seconds: float = 0.0
    slowest_seconds: float = 0.0
    peak_bytes: int = 0
    outcomes: Counter[str] = field(default_factory=Counter)
    faults: list[str] = field(default_factory=list)

    def format(self) -> list[str]:
        """One line of figures, one for each outcome, one for each fault."""
        rate = self.cases / self.seconds if self.seconds else 0.0
        lines = [
            f"{self.target}: {self.cases:,} cases, {rate:,.0f} a second, the slowest "
            f"{1000 * self.slowest_seconds:.1f} ms, at most {self.peak_bytes / 2**20:.1f} MiB "
            f"held, {len(self.outcomes)} outcomes, {len(self.faults)} faults"
        ]
        lines += [f"  {count:>9,} {outcome}" for outcome, count in self.outcomes.most_common()]
        return lines + [f"  FAULT {fault}" for fault in self.faults]


def campaign(
    target: FuzzTarget, seed: int, count: int, first: int = 0, seconds: float = 1e9
) -> FuzzResult:
    """Run `count` cases from number `first`, stopping early after `seconds`."""
    result = FuzzResult(target.name)
    began = time.monotonic()
    with bounded_memory():
        for number in range(first, first + count):
            if time.monotonic() - began > seconds or len(result.faults) >= FAULTS_MAX:
                break
            _case(target, seed, number, result)
    result.seconds = time.monotonic() - began
    return result


def _case(target: FuzzTarget, seed: int, number: int, result: FuzzResult) -> None:
    mutator = Mutator(f"{seed} {FORMER_NAMES.get(target.name, target.name)} {number}")
    is_measured = number % MEASURED_EVERY == 0
    if is_measured:
        tracemalloc.start()
    began = time.thread_time()
    try:
        outcome = target.read(mutator)
    except target.allowed as error:
        outcome = type(error).__name__
    except Exception as error:
        outcome = f"fault: {type(error).__name__}"
        result.faults.append(_describe(target, seed, number, f"{type(error).__name__}: {error}"))
    spent_seconds = time.thread_time() - began
    if is_measured:
        peak_bytes = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        result.peak_bytes = max(result.peak_bytes, peak_bytes)
        if peak_bytes > PEAK_BYTES_MAX:
            result.faults.append(_describe(target, seed, number, f"held {peak_bytes:,} bytes"))
    if spent_seconds > CASE_SECONDS_MAX:
        result.faults.append(_describe(target, seed, number, f"took {spent_seconds:.1f} s"))
    result.slowest_seconds = max(result.slowest_seconds, spent_seconds)
    result.outcomes[outcome] += 1
    result.cases += 1


def _describe(target: FuzzTarget, seed: int, number: int, what: str) -> str:
    again = f"python -m tests.fuzz --target {target.name} --seed {seed} --first {number} --count 1"
    return f"{what[:200]!r}: {again}"


@contextmanager
def bounded_memory() -> Iterator[None]:
    """Limit the address space, so that a runaway allocation raises MemoryError."""
    if sys.platform != "linux":  # macOS does not enforce this limit
        yield
        return
    soft, hard = resource.getrlimit(resource.RLIMIT_AS)
    pages = int(Path("/proc/self/statm").read_text(encoding="ascii").split()[0])
    resource.setrlimit(resource.RLIMIT_AS, (pages * resource.getpagesize() + EXTRA_BYTES, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_AS, (soft, hard))
