"""The capacity of one syncer: messages per second, learners at 1 offer/s each, and memory.

Runs a real nats-server, a real syncer and a process of simulated learners (`tests.bench.load`).
Wall time depends on other load, so costs are also reported in the syncer's CPU time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from tests.bench.figures import Figure, at_least, at_most
from tests.bench.load.cluster import LoadCluster
from tests.bench.load.flood import flooded
from tests.bench.load.play import LoadCounts, LoadResult

GOAL = 256
SIZES = (16, 64, GOAL, 512, 768, 1024)  # as many as a run may have
STEP_SECONDS = 1.0
WARM_SECONDS, SECONDS, SECONDS_QUICK = 2.0, 7.0, 3.0
MESSAGES, MESSAGES_QUICK = 3200, 1280
FAST_STEP_SECONDS = 0.02  # fifty offers a second of each learner, if the machine keeps up
GROWTH_SECONDS = 30.0
HOUR_LEARNERS = 8
HOUR_OFFERS = HOUR_LEARNERS * 3600


def figures(quick: bool) -> Iterator[Figure]:
    sizes, seconds = ((SIZES[0],), SECONDS_QUICK) if quick else (SIZES, SECONDS)
    with LoadCluster(STEP_SECONDS) as cluster:
        cluster.start_syncer()
        for learners in sizes:
            yield from _load(cluster, learners, seconds)
    yield from _flood(MESSAGES_QUICK if quick else MESSAGES, is_synced=True)
    if not quick:
        yield from _flood(MESSAGES, is_synced=False)
        yield from growth(GROWTH_SECONDS)


def growth(seconds: float) -> Iterator[Figure]:
    """Memory growth of a syncer and a real learner under the highest possible traffic."""
    alone = LoadCluster(FAST_STEP_SECONDS, is_on_disk=False)
    with alone as cluster, ThreadPoolExecutor() as pool:
        cluster.start_syncer()
        times = FAST_STEP_SECONDS, WARM_SECONDS, seconds
        processes = cluster.syncer.pid, cluster.nats.pid
        learning = pool.submit(cluster.run_module, "learner", cluster.path, "real", *times)
        played = _played(
            cluster.run_module("play", cluster.path, HOUR_LEARNERS - 1, *times, *processes)
        )
        learner = learning.result()
    offers, share = played.counts.offers, played.counts.offers / HOUR_OFFERS
    traffic = f"{offers:,} offers, {share:.0%} of an hour of {HOUR_LEARNERS} learners"
    yield _grown("syncer", played.syncer_bytes, f"{traffic}; {played.counts.merges:,} merges")
    more = f"{learner['steps']:,} steps, {learner['merges']:,} merges"
    yield _grown("learner", learner["sizes"], more)


def _grown(name: str, sizes: Sequence[int], more: str) -> Figure:
    megabytes = ", ".join(f"{size / 1e6:.0f}" for size in sizes)
    return Figure(
        f"load: {name}'s memory, end / first quarter",
        sizes[-1] / sizes[0],
        "x",
        at_most(1.05),
        f"{megabytes} MB after each quarter; {more}",
    )


def _load(cluster: LoadCluster, learners: int, seconds: float) -> Iterator[Figure]:
    result = cluster.run_module(
        "play", cluster.path, learners, STEP_SECONDS, WARM_SECONDS, seconds,
        cluster.syncer.pid, cluster.nats.pid,
    )  # fmt: skip
    played = _played(result)
    counts, name = played.counts, f"load: {learners} learners, 1 offer/s each"
    contributions = counts.contributions / max(1, counts.merges)
    median, worst = played.wait_seconds
    wanted = learners / STEP_SECONDS
    yield Figure(
        f"{name}: admitted",
        counts.offers / counts.wall_seconds,
        "offers/s",
        at_least(0.95 * wanted) if learners == GOAL else None,
        f"{median * 1e3:.0f} ms from message to event, 1 % over {worst * 1e3:.0f}; "
        f"{played.lag} in flight at the end; {counts.merges} merges of {contributions:.0f}; "
        f"{counts.refused} refused; cores: {_cores(counts)}",
    )
    yield Figure(
        f"{name}: capacity of a core",
        counts.offers / counts.syncer_seconds,
        "learners",
        at_least(GOAL) if learners == GOAL else None,
        f"CPU time per offer: syncer {1e3 * counts.syncer_seconds / counts.offers:.2f} ms, "
        f"server {1e3 * counts.server_seconds / counts.offers:.2f} ms",
    )


def _cores(counts: LoadCounts) -> str:
    """How much of a core each of the three had."""
    used = {
        "syncer": counts.syncer_seconds,
        "server": counts.server_seconds,
        "learners": counts.player_seconds,
    }
    return ", ".join(f"{who} {spent / counts.wall_seconds:.2f}" for who, spent in used.items())


def _played(result: dict[str, Any]) -> LoadResult:
    return LoadResult(**{**result, "counts": LoadCounts(**result["counts"])})


def _flood(messages: int, is_synced: bool) -> Iterator[Figure]:
    with LoadCluster(STEP_SECONDS, is_synced) as cluster:
        result = asyncio.run(flooded(cluster, messages))
    name = f"load: {'synced to disk' if is_synced else 'not synced'}"
    yield Figure(f"{name}: messages into an inbox", messages / result.sent_seconds, "messages/s")
    yield Figure(
        f"{name}: events from inbox to tape",
        result.events / result.admitted_seconds,
        "events/s",
        detail=f"{result.events / result.syncer_seconds:,.0f} per CPU second of the syncer; "
        f"{1e3 * result.server_seconds / result.events:.2f} ms of server CPU per event",
    )
