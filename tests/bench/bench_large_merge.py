"""Merges and stores four q4 deltas of one fragment of a 7 B model, against release 350e636.

python -m tests.bench.bench_large_merge [--quick]

Each release has its own defaults and its own process; they take turns. The merge makes a second
version, so it reads momentum and residual, and its store is a folder in TMPDIR. It needs 14 GB
there, and the repository's history. The figures for two threads need two idle cores. A slow disk
limits them too, so they are taken again with the store in a tmpfs, which takes 8 GB of memory.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import asdict
from math import prod
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
from blake3 import blake3
from pytest import MonkeyPatch

from decodiloco.config import RunConfig
from decodiloco.merge.outer_steps.registry import with_chosen_outer
from decodiloco.process import kernel_loading
from decodiloco.protocol.commands import merge_settings
from decodiloco.protocol.state import RULES_VERSION
from decodiloco.store.backends.local import LocalStore
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.formats.tensors import PreparedBlob, encode_tensors
from decodiloco.store.keys import delta_key, global_key
from tests.bench.counting_proxy import counting_proxy
from tests.bench.figures import Figure, Target, Timings, at_least, at_most, interleaved
from tests.bench.large_fragment import (
    QUICK_SHAPES,
    ROOT,
    SHAPES,
    Shapes,
    ask,
    copy_seconds,
    old_release,
    started_release,
)
from tests.support.s3_server import S3Server

MEMORY_FOLDER = Path("/dev/shm")
LAST_RELEASE, OLD_RULES = "350e636", 5
RUN, LEARNERS, TURNS = "large", 4, 3
VERSION_BYTES = 10.5  # a parameter: itself, momentum, residual and patch

Turns = list[dict[str, Any]]


def figures(quick: bool) -> Iterator[Figure]:
    shapes = QUICK_SHAPES if quick else SHAPES
    elements = sum(map(prod, shapes.values()))
    title = f"large merge: {LEARNERS} x {elements / 1e6:.0f} M"
    turns = _take_turns(shapes, ("old", "one", "two"), None)
    old, one = (_times(turns[name], "cpu") for name in ("old", "one"))
    detail = f"{_shown(one)}, {LAST_RELEASE} {_shown(old)}"
    yield Figure(f"{title}, CPU", one.over(old), f"of {LAST_RELEASE}", at_most(0.75), detail)
    seconds, one_copy = median(one.seconds), copy_seconds(elements)
    detail = f"{1e9 * seconds / elements:.1f} ns a parameter, a copy {one_copy:.3f} s"
    yield Figure(f"{title}, CPU", seconds / one_copy, "copies", detail=detail)
    peak, old_peak = (turns[name][-1]["peak_bytes"] / 1e6 for name in ("two", "old"))
    yield Figure(f"{title}, peak memory", peak, "MB", detail=f"{LAST_RELEASE} {old_peak:.0f} MB")
    yield _gain(f"{title}, 2 threads, disk", turns, "one", at_least(1.6))
    yield from _s3_figures(title, shapes)
    yield Figure(f"{title}, only writing and syncing", _write_seconds(elements), "s")
    needed_bytes = 3 * VERSION_BYTES * elements
    if MEMORY_FOLDER.is_dir() and shutil.disk_usage(MEMORY_FOLDER).free > needed_bytes:
        turns = _take_turns(shapes, ("one", "two", "free"), MEMORY_FOLDER)
        yield _gain(f"{title}, 2 threads, tmpfs", turns, "one", at_least(1.6))
        yield _gain(f"{title}, the same, both on 2 cores", turns, "free", None)
    yield Figure("large merge: 2 threads that only hash", _second_core_gain(), "times as fast")


def _s3_figures(title: str, shapes: Shapes) -> Iterator[Figure]:
    """One merge of each release into a bucket, with the requests counted before the server."""
    cores = sorted(os.sched_getaffinity(0))[:1] if hasattr(os, "sched_getaffinity") else []
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        server = stack.enter_context(S3Server.start(Path(name, "s3")))
        endpoint, writes = stack.enter_context(counting_proxy(server.endpoint))
        own = {"AWS_ENDPOINT_URL": endpoint, "AWS_EC2_METADATA_DISABLED": "true"}
        environment = stack.enter_context(MonkeyPatch.context())
        for variable, value in (server.environment() | own).items():
            environment.setenv(variable, value)
        given = store_inputs(stack.enter_context(closing(open_store(server.url, endpoint))), shapes)

        def measure(merger, *request):
            writes.clear()
            return ask(merger, (1, cores, *request))["cpu_seconds"], len(writes)

        with started_release(ROOT, "large_merger.py", given) as merger:
            _, merging = measure(merger, "only merge")
            seconds, storing = measure(merger)
        release = old_release(Path(name, "old"), LAST_RELEASE)
        with started_release(release, "large_merger.py", given | {"rules": OLD_RULES}) as merger:
            old_seconds, old = measure(merger)
    ours = merging + (storing - merging) / given["store_every_versions"]
    unit, detail = f"of {LAST_RELEASE}", f"{ours:.1f} against {old}"
    yield Figure(f"{title}, S3 write requests", ours / old, unit, at_most(0.35), detail)
    detail = f"{seconds:.2f} s against {old_seconds:.2f}"
    yield Figure(f"{title}, CPU with S3", seconds / old_seconds, unit, at_most(0.75), detail)


def _gain(name: str, turns: Mapping[str, Turns], against: str, target: Target | None) -> Figure:
    one, two = _times(turns[against], "wall"), _times(turns["two"], "wall")
    detail = f"{_shown(two)} against {_shown(one)}; CPU {_shown(_times(turns['two'], 'cpu'))}"
    return Figure(name, one.over(two), "times as fast", target, detail)


def _times(turns: Turns, clock: str) -> Timings:
    return Timings(tuple(each[f"{clock}_seconds"] for each in turns))


def _shown(times: Timings) -> str:
    return f"{median(times.seconds):.2f} s ({times.least:.2f} to {max(times.seconds):.2f})"


def _take_turns(shapes: Shapes, cases: Sequence[str], parent: Path | None) -> dict[str, Turns]:
    """One thread gets one core, except in the case `free`: reading has threads of its own."""
    cores = sorted(os.sched_getaffinity(0))[:2] if hasattr(os, "sched_getaffinity") else []
    requests = {"old": (1, cores[:1]), "one": (1, cores[:1]), "two": (2, cores), "free": (1, cores)}
    with tempfile.TemporaryDirectory(dir=parent) as name, ExitStack() as stack:
        given = store_inputs(LocalStore(Path(name, "store")), shapes)
        mergers = dict.fromkeys(
            cases, stack.enter_context(started_release(ROOT, "large_merger.py", given))
        )
        if "old" in cases:
            was = given | {"rules": OLD_RULES}
            mergers["old"] = stack.enter_context(
                started_release(
                    old_release(Path(name, "old"), LAST_RELEASE), "large_merger.py", was
                )
            )
        turns: dict[str, Turns] = {case: [] for case in cases}
        for case in [*cases] * TURNS:
            turns[case].append(ask(mergers[case], requests[case]))
    # Only the newer report has a recipe.
    results = {
        re.sub(r"report=.*?msgpack", "", each["result"]) for case in cases for each in turns[case]
    }
    assert len(results) == 1, "the result depends on the threads or the release"
    return turns


def store_inputs(store: LocalStore, shapes: Shapes) -> dict[str, Any]:
    """Stores version 0 and deltas that agree in part. Returns the input of `large_merger`."""
    kernel_loading.load_codecs()
    draws = np.random.default_rng(0)
    shared = {name: draws.standard_normal(shape, np.float32) for name, shape in shapes.items()}

    def put(key: str, blob: PreparedBlob) -> dict[str, Any]:
        store.put(key, blob.parts)
        return blob.manifest.model_dump(mode="python") | {"digest": blob.manifest.digest.hex()}

    deltas = []
    for index in range(LEARNERS):
        own = {
            name: np.float32(1e-3) * (each + 2 * np.roll(each, 1 + index))
            for name, each in shared.items()
        }
        blob = encode_tensors(own, "q4", squares=True)
        key = delta_key(RUN, f"l{index}", 3, 0, 24, blob.manifest)
        deltas.append((key, put(key, blob)))
        del own
    blob = encode_tensors(shared, "fp32")
    settings = merge_settings(with_chosen_outer(RunConfig(name=RUN)))
    assert (settings.step, settings.delta_codec) == ("isotropic", "q4"), settings
    return {
        "run": RUN, "store": store.url, "shapes": shapes, "deltas": deltas,
        "parameters": put(global_key(RUN, 0, 0, blob.manifest), blob),
        "settings": asdict(settings), "rules": RULES_VERSION,
        "store_every_versions": RunConfig(name=RUN).store_every_versions,
    }  # fmt: skip


def _write_seconds(elements: int) -> float:
    """What the disk allows: the wall time to store as many bytes as one version has."""
    block = os.urandom(2**23)
    with tempfile.TemporaryFile(buffering=0) as file:
        begun = time.perf_counter()
        for _ in range(round(VERSION_BYTES * elements / len(block))):
            file.write(block)
        os.fsync(file.fileno())
        return time.perf_counter() - begun


def _second_core_gain() -> float:
    """What the machine allows: two virtual cores may be one real core, or be busy."""
    block = bytes(2**18)

    def work(_: int) -> None:
        for _ in range(4000):
            blake3(block)

    with ThreadPoolExecutor(2) as pool:
        results = interleaved(
            {"one": lambda: [*map(work, (0, 1))], "two": lambda: [*pool.map(work, (0, 1))]}
        )
    return results["one"].over(results["two"])


if __name__ == "__main__":
    for figure in figures("--quick" in sys.argv):
        print(figure, flush=True)
