"""The merger process: computes merges for the leading syncer. It has no tape and no state.

Any number may run, on any host that reaches server and store. Killing one is safe: blob keys
contain the digest, so another merger stores the same blobs under the same keys.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing

from decodiloco.backends import Backends, open_backends
from decodiloco.config import Config
from decodiloco.errors import Orphaned, StoreDenied, StoreUnreachable
from decodiloco.health.relay import wait_values
from decodiloco.merge import kernel_loading
from decodiloco.merge.compute_slots import CONCURRENT_MERGES_MAX
from decodiloco.merge.order import AbandonedMerge, MergeOrder
from decodiloco.merge.self_test import self_test
from decodiloco.merger.executor import ThreadedMergeExecutor
from decodiloco.merger.jobs import MergeJobs
from decodiloco.merger.messages import MergeResult
from decodiloco.syncer.leadership import send_heartbeats
from streams.errors import Failure
from streams.heartbeats import Heartbeat, HeartbeatValue
from streams.subjects import check_name


class Merger:
    """One merger of a run, from its start to the run's end."""

    def __init__(self, config: Config, name: str, backends: Backends) -> None:
        self.name = check_name(name, "merger")
        self._config = config
        self._backends = backends
        self._log = backends.host.logger("merger")
        self._store_wait: dict[str, HeartbeatValue] = {}  # replaced whole by the merge threads
        self._executor = ThreadedMergeExecutor(
            backends.store,
            CONCURRENT_MERGES_MAX,
            config.here.threads,
            self._log_result,
            backends.host,
        )
        self._jobs = MergeJobs(config.run.name, self._executor)

    async def run(self) -> None:
        """Serves until a syncer's heartbeat reports that the run is closed.

        Raises Orphaned after `orphan_seconds_max` without a syncer, and Disagreement if this
        machine fails the arithmetic self-test.
        """
        await asyncio.to_thread(kernel_loading.are_ready)
        self_test()
        times, calls = self._config.run.times, self._backends.calls
        assert calls is not None
        self._log.info("merges for the run's syncer", threads=self._config.here.threads)
        try:
            async with asyncio.TaskGroup() as group:
                tasks = [
                    group.create_task(calls.serve(self.name, self._jobs.answer), name="answer"),
                    group.create_task(
                        send_heartbeats(
                            self._backends.heartbeats, self._heartbeat, times.heartbeat_seconds
                        ),
                        name="send heartbeats",
                    ),
                ]
                await self._wait_until_closed(times.orphan_seconds_max)
                for task in tasks:
                    task.cancel()
        finally:
            self._executor.close()
        self._log.info("the run is over", merges=self._executor.merges_done)

    async def _wait_until_closed(self, silent_seconds_max: float) -> None:
        clock = asyncio.get_running_loop().time
        try:
            async with (
                asyncio.timeout(silent_seconds_max) as limit,
                aclosing(self._backends.heartbeats.listen()) as heartbeats,
            ):
                async for heartbeat in heartbeats:
                    if heartbeat.role != "syncer":
                        continue
                    if heartbeat.count("closed"):
                        return
                    limit.reschedule(clock() + silent_seconds_max)
        except TimeoutError:
            raise Orphaned(
                f"run {self._config.run.name}: no syncer was heard for {silent_seconds_max:.0f} s; "
                "start one, then this merger again"
            ) from None

    def _heartbeat(self) -> Heartbeat:
        return Heartbeat(
            "merger",
            self.name,
            {
                "working": self._jobs.running_count,
                "merges": self._executor.merges_done,
                **self._store_wait,
            },
        )

    def _log_result(self, order: MergeOrder, outcome: MergeResult | Failure) -> None:
        fields = {"round": order.round, "fragment": order.fragment, "version": order.version}
        is_store_error = isinstance(outcome, StoreDenied | StoreUnreachable)
        known_kind = self._store_wait.get("waiting_kind")
        wait = self._store_wait = wait_values("store", str(outcome)) if is_store_error else {}
        if wait and wait["waiting_kind"] == known_kind:
            return  # logged already; the leader retries until the store is back
        if isinstance(outcome, Failure):
            self._log.warning("merge failed", **fields, error=str(outcome))
        elif isinstance(outcome, AbandonedMerge):
            self._log.info("too few deltas passed", **fields, left_out=len(outcome.left_out))
        else:
            self._log.debug("merged", **fields, contributions=len(outcome.contributions))


async def run_merger(config: Config, name: str, backends: Backends | None = None) -> None:
    """Runs a merger until the run is over. Raises Failure; cancel it to stop it."""
    is_own = backends is None
    backends = backends or await open_backends(config, f"merger-{name}")
    try:
        await Merger(config, name, backends).run()
    except ExceptionGroup as group:  # a task group wraps the error of its failed task
        raise group.exceptions[0] from None
    finally:
        if is_own:
            await backends.close()
