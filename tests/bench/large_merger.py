"""Merges one fragment on request, as a syncer does. Each release has its own copy of this file.

Its first input line describes the blobs, and it makes version 1. For each further line, a number of
threads and of cores, it makes and stores version 2, prints what that took, and deletes it again.
Storing it whole counts with its share of the time, and is left out if the line has a third item.
"""

from __future__ import annotations

import json
import os
import sys
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

from threadpoolctl import threadpool_limits

from decodiloco.fragments.layout import LayoutTensor
from decodiloco.merge.order import Contribution, MergeOrder, MergeSettings, StoredMerge
from decodiloco.merge.storing import merge_and_store, store_version
from decodiloco.merge.versions import VersionReader
from decodiloco.process import kernel_loading
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.keys import manifests_of
from streams.manifest import Manifest


def first_order(given: dict[str, Any]) -> MergeOrder:
    def manifest(fields: dict[str, Any]) -> Manifest:
        return Manifest(**fields | {"digest": bytes.fromhex(fields["digest"])})

    tensors = tuple(
        LayoutTensor(
            name=name, shape=tuple(shape), dtype="float32", fragment=0, rule="radial",
            **({"is_hidden": len(shape) > 1} if "is_hidden" in LayoutTensor.model_fields else {}),
        )
        for name, shape in sorted(given["shapes"].items())
    )  # fmt: skip
    offers = tuple(
        Contribution(11 + index, f"l{index}", 1000, 24, key, manifest(fields))
        for index, (key, fields) in enumerate(given["deltas"])
    )
    return MergeOrder(
        run=given["run"], round=0, fragment=0, version=1, tensors=tensors, quorum=len(offers),
        contributions=offers, parameters=manifest(given["parameters"]), momentum=None, report=None,
        report_round=None, settings=MergeSettings(**given["settings"]), rules=given["rules"],
    )  # fmt: skip


def use_cores(cores: list[int]) -> None:
    """Threads that start later inherit these."""
    if hasattr(os, "sched_setaffinity"):
        os.sched_setaffinity(0, cores)


def peak_bytes() -> int:
    """The most resident memory of this process so far; 0 without Linux."""
    status = Path("/proc/self/status")
    lines = status.read_text().splitlines() if status.exists() else []
    return sum(1024 * int(line.split()[1]) for line in lines if line.startswith("VmHWM"))


def main() -> None:
    given = json.loads(sys.stdin.readline())
    threadpool_limits(1, user_api="blas")  # as a syncer does
    kernel_loading.load_codecs()
    store, first = open_store(given["store"]), first_order(given)
    versions = VersionReader(store)
    made = merge_and_store(first, store, versions=versions)
    base = versions.cache.get(0)
    assert isinstance(made, StoredMerge), made
    second = replace(
        first, round=1, version=2, parameters=made.parameters, momentum=made.momentum,
        residual=made.residual, report=made.report, report_round=0,
    )  # fmt: skip
    print(json.dumps({}), flush=True)
    for line in sys.stdin:
        threads, cores, *only_merge = json.loads(line)
        use_cores(cores)
        kept = set(store.keys(f"{first.run}/"))
        cpu_seconds, wall_seconds = time.process_time(), time.perf_counter()
        made = merge_and_store(second, store, threads, versions=versions)
        cpu_seconds = time.process_time() - cpu_seconds
        wall_seconds = time.perf_counter() - wall_seconds
        assert isinstance(made, StoredMerge) and len(made.contributions) == second.quorum, made
        if not only_merge:  # no round waits for it, so it adds no wall time
            began = time.process_time()
            store_version(second.base.after(second.round, manifests_of(made)), versions)
            cpu_seconds += (time.process_time() - began) / given["store_every_versions"]
        versions.cache.keep(base)
        for key in set(store.keys(f"{first.run}/")) - kept:
            store.delete(key)
        took = {"cpu_seconds": cpu_seconds, "wall_seconds": wall_seconds}
        print(json.dumps(took | {"peak_bytes": peak_bytes(), "result": repr(made)}), flush=True)


if __name__ == "__main__":
    main()
