"""The time of `replay state` on a long tape, and of verification relative to its merges.

`replay state` runs in a new process, so its time includes imports. Verification runs in this one.
"""

from __future__ import annotations

import json
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from decodiloco.merge.fragment import merge_fragment
from decodiloco.merge.order import MergedFragment, MergeOrder
from decodiloco.merge.self_test import self_test
from decodiloco.process.progress import ignore_progress
from decodiloco.process.resources import usable_cores
from decodiloco.protocol.commands import merge_order
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.blobs import BlobStore
from replay.tape.file_reader import TapeFileReader
from replay.tape.source import find_source
from replay.verify.verification import verify_run
from streams.events import FragmentMerged
from tests.bench.figures import Figure, Target, Timings, at_most, interleaved, seconds_of
from tests.bench.long_tape import LongTape
from tests.support.sample_run import SampleRun

EVENTS = 1_000_000
EVENTS_QUICK = 20_000
STEPS = 24
STEPS_QUICK = 12
REPEATS = 3


class SmoothRun(SampleRun):
    """A run in which nothing goes wrong, of fragments that take a while to merge."""

    rows = 1 << 20

    def _faults(self) -> Iterator[object]:
        return iter(())


class SmallSmoothRun(SmoothRun):
    rows = 1 << 18


def figures(quick: bool) -> Iterator[Figure]:
    with tempfile.TemporaryDirectory() as folder:
        yield _state(Path(folder), EVENTS_QUICK if quick else EVENTS)
    with tempfile.TemporaryDirectory() as folder:
        if quick:  # no target: with fragments this small, the events dominate
            yield from _verification(Path(folder), SmallSmoothRun, STEPS_QUICK, None)
        else:
            yield from _verification(Path(folder), SmoothRun, STEPS, at_most(1.2))


def _state(folder: Path, events: int) -> Figure:
    """The state that is farthest from the snapshot before it, near the end of the tape.

    Only the scan of the file grows with the tape, so it is extrapolated for a shorter one.
    """
    tape = LongTape(folder).write(events)
    position = tape.snapshot_positions[-1]
    repeats = [_time_state(tape.path, position) for _ in range(REPEATS)]
    processor, wall = (min(each) for each in zip(*repeats, strict=True))
    scan = min(
        seconds_of(lambda: TapeFileReader(tape.path).close(), time.process_time) for _ in repeats
    )
    more = scan * (EVENTS / events - 1.0)
    detail = (
        f"CPU time with imports; wall {wall:.2f} s; {events:,} events; "
        f"{scan:.2f} s to scan {tape.path.stat().st_size / 1e6:.0f} MB"
    )
    if more > 0.0:
        detail += f"; {more:.2f} s added for the rest of a million"
    return Figure(
        "replay: state of a million events from a snapshot", processor + more, "s", at_most(2.0),
        detail,
    )  # fmt: skip


def _time_state(tape: Path, position: int) -> tuple[float, float]:
    """Processor and wall seconds of `replay state`."""
    command = [sys.executable, "-m", "replay.cli", "state", str(tape), "--at", str(position)]
    before, begun = _children_seconds(), time.perf_counter()
    done = subprocess.run([*command, "--json"], capture_output=True, text=True, check=True)
    wall = time.perf_counter() - begun
    state = json.loads(done.stdout)
    assert state["position"] == position and 0 < state["snapshot"] < position, state
    return _children_seconds() - before, wall


def _children_seconds() -> float:
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


def _verification(
    folder: Path, kind: type[SmoothRun], steps: int, target: Target | None
) -> Iterator[Figure]:
    """The time of verification divided by that of its merges alone, at equal concurrency.

    CPU time is less affected by other load; wall time also counts cores that are idle.
    """
    run = kind(open_store((folder / "store").as_uri()), steps=steps).play()
    source, cores = find_source(run.save_tape(folder / "run.tape")), usable_cores()
    orders = list(_orders(run))
    with ThreadPoolExecutor(cores, initializer=self_test) as pool:

        def merge() -> None:
            made = pool.map(lambda order: _merged(order, run.store), orders)
            assert all(made)

        def verify() -> None:
            result = verify_run(source, cores, ignore_progress)
            assert result.ok and result.merges_checked == len(orders), result

        spent: dict[str, list[float]] = {"proof": [], "merges": []}
        works = {
            "proof": lambda: spent["proof"].append(seconds_of(verify, time.process_time)),
            "merges": lambda: spent["merges"].append(seconds_of(merge, time.process_time)),
        }
        walls = interleaved(works, REPEATS)
    processor = {name: Timings(tuple(each[1:])) for name, each in spent.items()}
    for clock, results in (("wall", walls), ("processor", processor)):
        detail = ", ".join(f"{work} {times.least:.2f} s" for work, times in results.items())
        yield Figure(
            f"replay: verify on {cores} cores, {clock} time",
            results["proof"].over(results["merges"]),
            "of merges", target, f"{len(orders)} merges of 3 deltas; {detail}",
        )  # fmt: skip


def _orders(run: SampleRun) -> Iterator[MergeOrder]:
    state = initial_state(run.opening)
    for envelope in run.tape:
        if isinstance(envelope.event, FragmentMerged):
            yield merge_order(state, envelope.event.round)
        state = fold(state, envelope)


def _merged(order: MergeOrder, store: BlobStore) -> bool:
    return isinstance(merge_fragment(order, store), MergedFragment)
