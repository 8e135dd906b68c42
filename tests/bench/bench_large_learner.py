"""Codes a delta and applies a patch of one fragment of a 7 B model, against release 6a5e653.

python -m tests.bench.bench_large_learner [--quick]

*Up* goes from the host copy to the delta's blob, with a residual. *Down* goes from a patch in a
folder store to a version that is on the disk and ready for adoption. The releases take turns, each
in its own process. It needs 15 GB of memory, and two idle cores for the figure of two threads.
"""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from math import prod
from pathlib import Path
from statistics import median
from typing import Any

import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from decodiloco.learner.ranks.tensors import PeerTensors, RootTensors
from decodiloco.learner.ranks.wire import find_group
from decodiloco.process import kernel_loading
from decodiloco.process.host import REAL_HOST
from decodiloco.store.backends.memory import MemoryStore
from tests.bench import large_learner as large
from tests.bench.figures import Figure, Timings, at_least, at_most
from tests.bench.large_fragment import (
    OLD_RELEASE,
    QUICK_SHAPES,
    ROOT,
    SHAPES,
    Shapes,
    ask,
    copy_seconds,
    old_release,
    started_release,
)
from tests.support.ranks import CountingWire, started_ranks

TURNS = 3
TARGETS = {"up": 0.5, "down": 0.35}
FRAGMENTS, CYCLE_SECONDS = 24, 48  # of 7 B parameters, with steps of 2 s
RANK_SECONDS_MAX = 900


def figures(quick: bool) -> Iterator[Figure]:
    shapes = QUICK_SHAPES if quick else SHAPES
    elements = sum(map(prod, shapes.values()))
    title, turns = f"large learner: {elements / 1e6:.0f} M", _take_turns(shapes)
    [digest] = {each["digest"] for results in turns.values() for each in results}
    one_copy = copy_seconds(elements)
    for way, target in TARGETS.items():
        old, one, one_wall, two_wall = (
            Timings(tuple(each[f"{way} {clock}"] for each in turns[name]))
            for name, clock in (("old", "cpu"), ("one", "cpu"), ("one", "wall"), ("two", "wall"))
        )
        seconds, old_seconds = median(one.seconds), median(old.seconds)
        yield Figure(
            f"{title} {way}, CPU", one.over(old), f"of {OLD_RELEASE}", at_most(target),
            f"{seconds:.2f} against {old_seconds:.2f} s; {seconds / one_copy:.1f} against "
            f"{old_seconds / one_copy:.1f} copies in memory",
        )  # fmt: skip
        yield Figure(
            f"{title} {way}, 2 threads against 1", one_wall.over(two_wall), "times as fast",
            at_least(1.6), f"{median(two_wall.seconds):.2f} and {median(one_wall.seconds):.2f} s",
        )  # fmt: skip
    for kind, ranks in [("FSDP2", 4)] if quick else [("FSDP2", 4), ("DDP", 4), ("FSDP2", 8)]:
        yield from _rank_figures(f"{title}, {ranks} ranks, {kind}", shapes, kind, ranks, digest)


def _take_turns(shapes: Shapes) -> dict[str, list[dict[str, Any]]]:
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        old, new = (
            stack.enter_context(
                started_release(release, "large_learner.py", [f"{name}/{folder}", shapes])
            )
            for release, folder in ((old_release(Path(name, "release")), "old"), (ROOT, "new"))
        )
        cases = {"old": (old, 1), "one": (new, 1), "two": (new, 2)}
        turns = [{each: ask(*case) for each, case in cases.items()} for _ in range(TURNS)]
        return {each: [turn[each] for turn in turns] for each in cases}


def _rank_figures(
    title: str, shapes: Shapes, kind: str, ranks: int, digest: str
) -> Iterator[Figure]:
    with (
        tempfile.TemporaryDirectory() as name,
        started_ranks(ranks, _measure_rank, Path(name), shapes, kind) as started,
    ):
        results = [started.result(rank, RANK_SECONDS_MAX) for rank in range(ranks)]
    assert {turn["digest"] for turn in results[0]} == {digest}, "the blob depends on the ranks"
    seconds = [median(turn["up cpu"] + turn["down cpu"] for turn in each) for each in results]
    yield Figure(
        f"{title}: CPU of rank 0", seconds[0] / sum(seconds), "of all",
        at_most(0.35) if ranks == 4 else None, ", ".join(f"{each:.2f}" for each in seconds) + " s",
    )  # fmt: skip
    elements = sum(map(prod, shapes.values()))
    up, down = (results[0][0][verb] / elements for verb in ("recv", "send"))
    yield Figure(
        f"{title}: between ranks", max(up, down), "bytes a parameter", at_most(0.6),
        f"{up:.3f} to rank 0, {down:.3f} from it",
    )  # fmt: skip
    if ranks == 8:
        yield Figure(
            f"{title}: {FRAGMENTS} fragments on one core of the busiest rank",
            FRAGMENTS * max(seconds) / CYCLE_SECONDS, f"of {CYCLE_SECONDS} s", at_most(0.25),
        )  # fmt: skip


def _measure_rank(folder: Path, shapes: Shapes, kind: str) -> list[dict[str, Any]]:
    kernel_loading.load_codecs()
    fragment = None if dist.get_rank() else large.OneFragment(folder, shapes)
    model = large.Weights(shapes)
    model = fully_shard(model) if kind == "FSDP2" else DistributedDataParallel(model)
    if kind == "DDP":
        model.reducer = None  # its buckets are as large as the model, and nothing is reduced
    wire = CountingWire(find_group("join", "a", model, None, REAL_HOST), REAL_HOST)
    turns: list[dict[str, Any]] = []

    def mark(name: str) -> None:
        if name == "train":
            large.add_noise(model, 1, 0.001)
            return
        if not name:
            turns.append(large.Marks())
            wire.moved.clear()
        turns[-1](name)
        turns[-1].update(wire.moved)

    with wire.collective("step", RANK_SECONDS_MAX):
        if fragment is None:
            disk = large.open_disk(folder)
            peer = PeerTensors(large.user_model(model), wire, MemoryStore("none"), lambda *_: disk)
            while (name := peer.follow()) is not None:
                mark(name)
        else:
            tensors = RootTensors(fragment.opening, large.user_model(model), wire)

            def mark_all(name: str) -> None:
                tensors.resume_peers(name)
                mark(name)

            fragment.prepare(tensors, large.open_disk(folder), lambda: mark_all("train"))
            for _ in range(3):
                digest = fragment.measure(mark_all)
                turns[-1]["digest"] = digest
            tensors.resume_peers()
    wire.finish()
    return [dict(each) for each in turns]


if __name__ == "__main__":
    from tests.bench import bench_large_learner  # ranks find their function by its module

    for figure in bench_large_learner.figures("--quick" in sys.argv):
        print(figure, flush=True)
