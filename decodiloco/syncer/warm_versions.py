"""Keeps the newest versions in a syncer, so that its next merges need not rebuild them first.

A standby repeats the leader's merges, and a syncer that has just started catches up ahead of the
rounds. Both do so only if it matters: a small model is rebuilt sooner than a dead leader is
noticed, and where mergers run, they hold the versions.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from decodiloco.fragments.schedule import fragment_of_round
from decodiloco.merge.order import VersionName
from decodiloco.merge.version_cache import VersionCache
from decodiloco.merge.versions import VersionReader
from decodiloco.process.host import Host
from decodiloco.protocol.state import RunState
from decodiloco.protocol.stored_versions import is_newest_stored
from decodiloco.rules_versions import rules_of
from decodiloco.syncer.follower import TapeFollower
from decodiloco.syncer.liveness import Liveness
from streams.errors import Failure


async def keep_warm(
    follower: TapeFollower,
    versions: VersionReader,
    liveness: Liveness,
    host: Host,
    load_kernels: Callable[[], None],
) -> None:
    """Rebuilds the newest versions in the background, until it is cancelled.

    Each version is tried once: its merge reports what is wrong.
    """
    times = follower.state.config.times
    executor = host.executor(1, "warm")
    tried: dict[int, int] = {}  # the version, by fragment
    try:
        while True:
            has_mergers = liveness.heard_ids("merger", times.takeover_seconds)
            version = None if has_mergers else next_to_warm(follower.state, versions.cache, tried)
            if version is None:
                await asyncio.sleep(times.heartbeat_seconds)
                continue
            tried[version.fragment] = version.version
            load_kernels()
            try:
                await asyncio.wrap_future(executor.submit(versions.warm, version))
            except Failure as error:
                host.logger("syncer").info(f"cannot prepare {version}", error=str(error))
    finally:
        executor.shutdown(wait=False, cancel_futures=True)


def next_to_warm(state: RunState, cache: VersionCache, tried: dict[int, int]) -> VersionName | None:
    """Of the newest versions that would have to be rebuilt, the one that a merge needs first."""
    if not is_worth_warming(state):
        return None
    count = len(state.fragments)
    first_round = min(state.rounds, default=state.next_round)
    for number in range(first_round, first_round + count):
        fragment = fragment_of_round(number, count)
        held = cache.get(fragment)
        reached = max(tried.get(fragment, 0), held.name.version if held else 0)
        if reached < state.fragments[fragment].version and not is_newest_stored(state, fragment):
            return state.version_name(fragment)
    return None


def is_worth_warming(state: RunState) -> bool:
    """Whether rebuilding all fragments would take longer than the takeover itself."""
    if state.closed is not None or not rules_of(state.rules).rebuilds_versions:
        return False
    merges = len(state.fragments) * (state.config.store_every_versions - 1) / 2
    return merges * (state.timings.merge_seconds or 0.0) > state.config.times.takeover_seconds
