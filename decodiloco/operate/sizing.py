"""What a run needs of connections, cores, memory and disks, computed from one timed fragment."""

from __future__ import annotations

import math
from dataclasses import asdict, dataclass, replace
from typing import Any

from decodiloco.config import RetentionConfig
from decodiloco.health.problems import explained
from decodiloco.merge.version_cache import STATE_BYTES_PER_ELEMENT
from decodiloco.operate.daily_traffic import daily_traffic
from decodiloco.operate.fragment_costs import (
    FragmentCosts,
)
from decodiloco.operate.run_outline import RunOutline
from decodiloco.process.units import MBIT_PER_BYTE, format_size
from decodiloco.protocol.pace import model_bytes
from decodiloco.retention.budget import StoreBudget
from decodiloco.retention.store_size import MB, learner_bytes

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


def sizing_of(
    outline: RunOutline, hosts: Hosts, costs: FragmentCosts, write_rate: float = math.inf
) -> dict[str, Any]:
    """Computes the time, cores, bandwidth and storage that a run needs, as `--json` prints them.

    Cores and rates are those that keep up with training. Each rank encodes its shard of every
    fragment, and a host merges on all its cores. `cycle_seconds` assumes no mergers and fast
    connections; the shared cycle has the syncer, and learners without GPUs, on one host.
    `write_rate` is the store's in bytes per second, if known.
    """
    layout = outline.layout
    now = outline.settings
    count = sum(tensor.elements for tensor in layout.tensors)
    # These are seconds and bytes in one cycle, in which every fragment is merged once.
    steps = now.inner_steps * hosts.step_seconds
    coding = count * (costs.up_ns + costs.down_ns) / 1e9
    merging = count * costs.merge_ns / 1e9
    budget = StoreBudget(outline.run, layout, hosts.learners, outline.rules)
    memory, disk = learner_bytes(layout)
    up = model_bytes(layout, now.delta)
    down = model_bytes(layout, now.fragment)
    merged = down + budget.whole_bytes / budget.stores_every  # what the syncer writes
    seconds = {
        "steps": steps,
        "coding": coding / (hosts.ranks * hosts.threads),
        "merging": merging / hosts.cores,
        "storing": (merged + hosts.learners * up) / write_rate,
    }
    bound = max(seconds, key=seconds.__getitem__)
    pauses = count * costs.pause_ns / 1e9
    working = SHARED_HOST_FACTOR * (hosts.learners * (coding + pauses) + merging) / hosts.cores
    # Two merges at a time take turns at the cores and the disk. By mean value analysis, with
    # demands a and b, one ends every (a^2 + a b + b^2) / (a + b) = a + b^2 / (a + b) seconds.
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
        "up_mbit": MBIT_PER_BYTE * up / steps,
        "down_mbit": MBIT_PER_BYTE * down / steps,
        "store_write_mbit": MBIT_PER_BYTE * merged / steps,
        "store_read_mbit": MBIT_PER_BYTE * hosts.learners * up / steps,
        "memory_bytes": memory,
        "disk_bytes": disk,
        "syncer_state_bytes": STATE_BYTES_PER_ELEMENT * count,
        **_store_sizing(budget, seconds[bound]),
        **daily_traffic(budget, seconds[bound]),
    }


def _store_sizing(budget: StoreBudget, cycle_seconds: float) -> dict[str, Any]:
    """The `--json` keys about the store's size: budget, peak, and how much history fits."""
    retention = budget.run.retention
    least = MB * budget.least_mb(RetentionConfig())
    with_one_more = MB * replace(budget, learners=budget.learners + 1).least_mb(RetentionConfig())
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
        key: "any size" if size_bytes is None else format_size(size_bytes)
        for key, size_bytes in sizing.items()
        if "bytes" in key
    }
    sizes["cycle_bound"] = explained(sizing["cycle_bound"])
    hours = sizing["history_hours"]
    sizes["history"] = "all history" if hours is None else f"{hours:,.2f} hours of history"
    return TEXT.format_map(sizing | sizing["measured"] | sizes).splitlines()
