"""What a run needs of connections, cores, memory and disks: computed from one timed fragment.

Each function `time_*` times what a learner does to a fragment on its way up and down, with the
learner's own code.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch
from threadpoolctl import threadpool_limits

from decodiloco.config import RetentionConfig, RunConfig
from decodiloco.errors import StoreUnreachable
from decodiloco.fragments.layout import Layout, LayoutTensor
from decodiloco.health.problems import explained, format_size
from decodiloco.learner.device_link import DeviceLink, HostTensors
from decodiloco.learner.disk import Disk
from decodiloco.learner.tensors.anchors import Arrays, HostCopy, add_progress
from decodiloco.learner.tensors.delta import encode_delta
from decodiloco.learner.tensors.share import Share
from decodiloco.learner.tensors.version_part import PartLayout, Version, VersionPart
from decodiloco.merge.order import Contribution, MergeOrder, StoredMerge
from decodiloco.merge.outer_steps.isotropic import STRIP_ROWS
from decodiloco.merge.storing import merge_and_store, store_version
from decodiloco.merge.version_cache import STATE_BYTES_PER_ELEMENT
from decodiloco.merge.versions import VersionReader
from decodiloco.operate.daily_traffic import daily_traffic
from decodiloco.operate.run_outline import RunOutline
from decodiloco.process.logs import get_logger
from decodiloco.process.resources import usable_cores
from decodiloco.protocol.merge_input import merge_settings
from decodiloco.protocol.pace import model_bytes
from decodiloco.protocol.state import RULES_VERSION
from decodiloco.retention.budget import StoreBudget
from decodiloco.retention.store_size import MB, learner_bytes
from decodiloco.store.backends.local import DiskStore, LocalStore
from decodiloco.store.blobs import BlobStore
from decodiloco.store.formats import codec_loading
from decodiloco.store.formats.codecs import LOSSLESS
from decodiloco.store.formats.tensors import (
    PreparedBlob,
    encode_tensors,
    open_tensors,
    read_tensors,
)
from decodiloco.store.keys import global_key, manifests_of, patch_key
from streams.errors import TransientError

SIZING_CPU_SECONDS = 3.0  # for further timings of a fragment in `doctor`; then: their median
SAMPLE_ELEMENTS_MAX = 36 * 10**6  # far above the processor's caches
TIMED_DELTAS_MAX = 64  # beyond them, the time of a merge is scaled
TIMINGS_MAX = 5  # a single short one may be off by a third
# What processes on one host take beyond the sample: they also write checkpoints and messages, and
# compete for caches and new pages. Fitted to benchmarks/sizing/large_run.py with 300 M parameters.
SHARED_HOST_FACTOR = 1.2

TEXT = """\
sizing: {parameters:,} parameters ({model})
for --learners {learners} --ranks {ranks} --cores {cores} --step-seconds {step_seconds:.3g}
measured here, CPU ns per parameter: compress {up_ns:.1f}, patch {down_ns:.1f}, merge {merge_ns:.1f}
bandwidth per learner: {up_mbit:,.1f} Mbit/s up, {down_mbit:,.1f} down
bandwidth for merging: {store_write_mbit:,.1f} Mbit/s to the store, {store_read_mbit:,.1f} from it
compression: {coding_cores:.2f} cores of a learner, {coding_seconds:,.1f} s per cycle
merging: {merging_cores:.2f} cores, {merging_seconds:,.1f} s per cycle; mergers: {mergers}
cycle (every fragment merged once): {cycle_seconds:,.1f} s without mergers, limited by {cycle_bound}
cycle if the syncer and all learners share one host's CPU: {shared_cycle_seconds:,.1f} s
a learner adds {memory_bytes} of host memory, and takes {disk_bytes} of disk with AdamW
a syncer holds {syncer_state_bytes} of weights and outer state, in memory or on its disk
GPU memory is not estimated
store: up to {store_bytes}, which holds {history}; minimum budget: {least_budget_bytes}
each further learner, such as a guest, adds {further_learner_bytes} to the minimum budget
per day: {written_bytes_per_day} written to the store in {write_requests_per_day:,} requests
per day: {downloaded_bytes_per_day} downloaded from it in {read_requests_per_day:,} requests
per day: {list_requests_per_day:,} requests that list, {delete_requests_per_day:,} that delete
per day: up to {disk_written_bytes_per_day} written to each learner's disk
"""


@dataclass(frozen=True, slots=True)
class Hosts:
    """`cores` are those of each host; `threads` code on each of a learner's `ranks`."""

    learners: int
    ranks: int
    threads: int
    cores: int
    step_seconds: float


@dataclass(frozen=True, slots=True)
class FragmentCosts:
    """CPU nanoseconds per parameter, measured on so many elements."""

    elements: int
    up_ns: float
    down_ns: float
    merge_ns: float
    pause_ns: float = 0.0  # a copy and an adoption, which a GPU does by itself


def sizing_of(
    outline: RunOutline, hosts: Hosts, costs: FragmentCosts, write_rate: float = math.inf
) -> dict[str, Any]:
    """What `--json` prints. Cores and rates are those that keep the pace of H steps.

    Each rank encodes its shard of every fragment, and a host merges on all its cores. The cycle is
    that without mergers and on fast connections; the shared one has the syncer, and learners
    without GPUs, on one host. `write_rate` is the store's in bytes per second, if known.
    """
    layout = outline.layout
    now = outline.settings
    count = sum(each.elements for each in layout.tensors)
    steps = now.inner_steps * hosts.step_seconds
    coding = count * (costs.up_ns + costs.down_ns) / 1e9
    merging = count * costs.merge_ns / 1e9
    budget = StoreBudget(outline.run, layout, hosts.learners, outline.rules)
    memory, disk = learner_bytes(layout)
    up = model_bytes(layout, now.delta)
    down = model_bytes(layout, now.fragment)
    merged = down + budget.whole_bytes / budget.stores_every
    seconds = {
        "steps": steps,
        "coding": coding / (hosts.ranks * hosts.threads),
        "merging": merging / hosts.cores,
        "storing": (merged + hosts.learners * up) / write_rate,
    }
    bound = max(seconds, key=seconds.__getitem__)
    pauses = count * costs.pause_ns / 1e9
    working = SHARED_HOST_FACTOR * (hosts.learners * (coding + pauses) + merging) / hosts.cores
    # Two merges at a time take turns at the cores and the disk (mean value analysis).
    shared = working + seconds["storing"] ** 2 / (working + seconds["storing"])
    return {
        "model": outline.source,
        "parameters": count,
        **asdict(hosts),
        "measured": asdict(costs),
        "steps_seconds": steps,
        "coding_seconds": seconds["coding"],
        "merging_seconds": seconds["merging"],
        "storing_seconds": seconds["storing"],
        "cycle_seconds": seconds[bound],
        "cycle_bound": bound,
        "shared_cycle_seconds": max(seconds[bound], steps + pauses / hosts.ranks, shared),
        "coding_cores": coding / steps,
        "merging_cores": merging / steps,
        "mergers": math.ceil(seconds["merging"] / steps) if seconds["merging"] > steps else 0,
        "up_mbit": 8e-6 * up / steps,
        "down_mbit": 8e-6 * down / steps,
        "store_write_mbit": 8e-6 * merged / steps,
        "store_read_mbit": 8e-6 * hosts.learners * up / steps,
        "memory_bytes": memory,
        "disk_bytes": disk,
        "syncer_state_bytes": STATE_BYTES_PER_ELEMENT * count,
        **_store_sizing(budget, seconds[bound]),
        **daily_traffic(budget, seconds[bound]),
    }


def _store_sizing(budget: StoreBudget, cycle_seconds: float) -> dict[str, Any]:
    retention = budget.run.retention
    budgets = budget, replace(budget, learners=budget.learners + 1)
    least, with_one_more = (MB * each.least_mb(RetentionConfig()) for each in budgets)
    hours = budget.history_cycles(retention) * cycle_seconds / 3600
    return {
        "history_hours": hours if retention.keep_merges else None,
        "least_budget_bytes": least,
        "further_learner_bytes": with_one_more - least,
        "store_bytes": round(budget.peak_bytes(retention)) if retention.keep_merges else None,
        "keep_merges": retention.keep_merges,
    }


def sizing_lines(sizing: dict[str, Any]) -> list[str]:
    """The sizing as text."""
    sizes = {
        key: "any size" if x is None else format_size(x)
        for key, x in sizing.items()
        if "bytes" in key
    }
    sizes["cycle_bound"] = explained(sizing["cycle_bound"])
    hours = sizing["history_hours"]
    sizes["history"] = "all history" if hours is None else f"{hours:,.2f} hours of history"
    return TEXT.format_map(sizing | sizing["measured"] | sizes).splitlines()


def measure_costs(outline: RunOutline, learners: int) -> FragmentCosts:
    """Codes, merges and patches a fragment of noise.

    Raises TransientError if TMPDIR has no room.
    """
    tensors = sample_tensors(outline.layout)
    deltas = min(learners, TIMED_DELTAS_MAX)
    timings: list[tuple[float, ...]] = []
    try:
        while len(timings) < TIMINGS_MAX and sum(map(sum, timings)) < SIZING_CPU_SECONDS:
            # Idle threads of BLAS spin, which would count as work.
            with TemporaryDirectory(prefix="decodiloco-") as folder, threadpool_limits(1):
                timings.append(_time_fragment(outline, tensors, deltas, Path(folder)))
    except (OSError, StoreUnreachable) as error:
        raise TransientError(f"cannot time a fragment: {error}; give TMPDIR 2 GB of room") from None
    up, down, merge, pause = np.median(timings, axis=0).tolist()
    elements = sum(each.elements for each in tensors)
    return FragmentCosts(
        elements, *(1e9 * x / elements for x in (up, down, merge * learners / deltas, pause))
    )


def sample_tensors(layout: Layout) -> tuple[LayoutTensor, ...]:
    """A fragment with each shape's share of the model. Matrices lose rows, but never columns."""
    elements = sum(each.elements for each in layout.tensors)
    share = min(1 / layout.fragments, SAMPLE_ELEMENTS_MAX / elements)
    tensors = list[LayoutTensor]()
    kinds = Counter(
        (each.shape or (1,), each.rule, each.is_hidden) for each in layout.model_tensors
    )
    for ((rows, *rest), rule, is_hidden), count in kinds.items():
        copies = math.ceil(count * share)
        rows_min = STRIP_ROWS if len(rest) == 1 else 1
        shape = (min(rows, max(rows_min, round(rows * count * share / copies))), *rest)
        like = partial(LayoutTensor, shape=shape, dtype="float32", rule=rule, is_hidden=is_hidden)
        tensors += [like(name=f"{len(tensors) + x:06}", fragment=0) for x in range(copies)]
    return tuple(tensors)


def _time_fragment(
    outline: RunOutline, tensors: tuple[LayoutTensor, ...], deltas: int, folder: Path
) -> tuple[float, float, float, float]:
    """The second merge is timed: the first loads the kernels, and reads no momentum or residual."""
    run = outline.run
    store = LocalStore(folder / "store")
    random = np.random.default_rng(0)
    anchor = {each.name: random.random(each.shape, np.float32) for each in tensors}
    live = {
        name: x + 1e-3 * random.standard_normal(x.shape, np.float32) for name, x in anchor.items()
    }
    delta, up_seconds = time_up(run, anchor, live)
    first = encode_tensors(anchor, LOSSLESS)
    up_seconds += _cpu_seconds(partial(store.put, "delta", delta.parts))
    store.put(global_key(run.name, 0, 0, first.manifest), first.parts)
    offers = tuple(Contribution(x, f"{x:04}", 1, 1, "delta", delta.manifest) for x in range(deltas))
    order = MergeOrder(
        *(run.name, 0, 0, 1, tensors, 1, offers[:1], first.manifest, None, None, None),
        settings=merge_settings(run),
        rules=RULES_VERSION,
    )
    versions = VersionReader(store)
    old = merge_and_store(order, store, versions=versions)
    assert isinstance(old, StoredMerge)
    stored = order.base.after(order.round, manifests_of(old))
    storing_seconds = _cpu_seconds(partial(store_version, stored, versions))
    order = replace(order, round=1, version=2, contributions=offers, report_round=0)
    order = replace(order, parameters=old.parameters, momentum=old.momentum)
    order = replace(order, report=old.report, residual=old.residual)
    began_seconds = time.process_time()
    # On all cores, since busy ones slow each other down.
    new = merge_and_store(order, store, usable_cores(), versions=versions)
    merge_seconds = time.process_time() - began_seconds
    assert isinstance(new, StoredMerge)
    before, after = (
        Version(global_key(run.name, 0, number, each.parameters), each.parameters)
        for number, each in ((1, old), (2, new))
    )
    patch = Version(patch_key(run.name, 0, 2, new.patch), new.patch) if new.patch else None
    down_seconds = time_down(DiskStore(store.folder, "none/"), before, after, patch)
    merge_seconds += storing_seconds / run.store_every_versions
    return up_seconds, down_seconds, merge_seconds, time_pause(live)


def _cpu_seconds(work: Callable[[], object]) -> float:
    began_seconds = time.process_time()
    work()
    return time.process_time() - began_seconds


def time_up(run: RunConfig, anchor: Arrays, live: Arrays) -> tuple[PreparedBlob, float]:
    """The delta, and the CPU seconds of encoding it with an earlier one's residual."""
    if max(each.size for each in live.values()) >= codec_loading.LARGE_ELEMENTS_MIN:
        with suppress(Exception):  # a learner then codes without the compiled loops, too
            codec_loading.load_codecs()
    copy = HostCopy(_tensors(anchor), _tensors(live))
    codec = run.codecs.delta
    _, residual = encode_delta(copy, codec, [] if run.codecs.feeds_back else None, True)
    began_seconds = time.process_time()
    delta, _ = encode_delta(copy, codec, [residual] if residual else None, True)
    return delta, time.process_time() - began_seconds


def time_down(store: BlobStore, old: Version, new: Version, patch: Version | None) -> float:
    """The CPU seconds of patching a version and keeping it, or of reading it whole.

    `store` stands in for the learner's disk, too.
    """
    shapes = {name: each.shape for name, each in read_tensors(store, *old).items()}
    layout = PartLayout({name: Share.whole(each) for name, each in shapes.items()}, shapes)
    link = DeviceLink(torch.device("cpu"))
    began_seconds = time.process_time()
    staged = link.allocate({name: (each, torch.float32) for name, each in shapes.items()})
    if patch is None:
        read_tensors(store, *new)
    else:
        disk = Disk(store, get_logger("doctor"))
        steps = open_tensors(store, *patch).read_elements
        VersionPart(layout, new, staged, 1).patch(disk, old, None, [steps])
    return time.process_time() - began_seconds


def time_pause(live: Arrays) -> float:
    """The CPU seconds of a copy and an adoption, in the training thread of a learner on the CPU."""
    tensors = _tensors(live)
    began_seconds = time.process_time()
    copy = DeviceLink(torch.device("cpu")).to_host(tensors)
    add_progress(tensors, copy, copy)
    return time.process_time() - began_seconds


def _tensors(arrays: Arrays) -> HostTensors:
    return HostTensors({name: torch.from_numpy(each) for name, each in arrays.items()})
