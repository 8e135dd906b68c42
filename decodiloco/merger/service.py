"""The merger process: computes merges for the leading syncer. It reads no tape.

Any number may run, on any host that reaches server and store. Each holds the newest versions of
its fragments. Killing one is safe: another merger rebuilds them, and stores the same blobs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import aclosing
from threading import Lock

from blake3 import blake3

from decodiloco.config import Config
from decodiloco.connect.backends import Backends, disk_folder, role_backends
from decodiloco.errors import Orphaned, StoreDenied, StoreUnreachable
from decodiloco.health.relay import wait_values
from decodiloco.merge import kernel_loading
from decodiloco.merge.compute_slots import (
    CONCURRENT_MERGES_MAX,
    WAITING_JOBS_MAX,
    ComputeSlots,
    merge_threads,
)
from decodiloco.merge.order import AbandonedMerge, MergeOrder, VersionName
from decodiloco.merge.self_test import self_test
from decodiloco.merge.storing import merge_and_store, store_version
from decodiloco.merge.version_cache import VersionCache
from decodiloco.merge.versions import VersionReader
from decodiloco.merger.request import (
    MergeDone,
    MergeFailed,
    MergerAnswer,
    MergeResult,
    MergeRunning,
    Order,
    VersionDone,
    decode_order,
    encode_answer,
)
from decodiloco.process.host import REAL_HOST, Host
from streams.errors import Failure, Unreadable
from streams.heartbeats import Heartbeat, HeartbeatValue, send_heartbeats
from streams.subjects import check_name

ReportResult = Callable[[Order, MergeResult | Failure], None]

JOBS_KEPT_MAX = 256  # finished jobs stay cached for later polls


class Merger:
    """One merger of a run, from its start to the run's end."""

    def __init__(self, config: Config, name: str, backends: Backends) -> None:
        self.name = check_name(name, "merger")
        self._config = config
        self._backends = backends
        self._log = backends.host.logger("merger")
        self._store_wait: dict[str, HeartbeatValue] = {}  # replaced whole by the merge threads
        self._threads = merge_threads(config.here)
        cache = VersionCache.of(config.here, disk_folder(config))
        versions = VersionReader(backends.store, cache, self._threads, host=backends.host)
        self._jobs = MergeJobs(config.run.name, versions, self._log_result, backends.host)

    async def run(self) -> None:
        """Serves until a syncer's heartbeat reports that the run is closed.

        Raises Orphaned after `orphan_seconds_max` without a syncer, and Disagreement if this
        machine fails the arithmetic self-test.
        """
        await asyncio.to_thread(kernel_loading.are_ready)
        self_test()
        times, calls = self._config.run.times, self._backends.calls
        assert calls is not None
        self._log.info("merges for the run's syncer", threads=self._threads)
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
            self._jobs.close()
        self._log.info("the run is over", merges=self._jobs.merges_done)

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
                "merges": self._jobs.merges_done,
                **self._store_wait,
            },
        )

    def _log_result(self, order: Order, outcome: MergeResult | Failure) -> None:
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
    async with role_backends(config, f"merger-{name}", backends) as backends:
        await Merger(config, name, backends).run()


class MergeJobs:
    """Answers merge requests idempotently: one job per order, however often it is polled.

    Jobs are keyed by the digest of their order. The texts of MergeFailed are sent to the syncer.
    A failed job is dropped once its failure is reported, so the next request retries it.

    A merge computes once a slot is free, and frees that while it waits for a blob.
    `report` is called in the job's thread.
    """

    def __init__(
        self, run: str, versions: VersionReader, report: ReportResult, host: Host = REAL_HOST
    ) -> None:
        self.merges_done = 0
        self._done_lock = Lock()
        self._run = run
        self._versions = versions
        self._report_result = report
        self._slots = ComputeSlots(CONCURRENT_MERGES_MAX, host)
        self._pool = host.executor(CONCURRENT_MERGES_MAX + WAITING_JOBS_MAX, "merge")
        self._jobs: dict[bytes, Future[MergerAnswer]] = {}  # done means that it is stored

    @property
    def running_count(self) -> int:
        return sum(not job.done() for job in self._jobs.values())

    def answer(self, request: bytes) -> bytes:
        """Returns the encoded status of a request's job, and starts the job if it is new."""
        return encode_answer(self._handle(request))

    def close(self) -> None:
        """Cancels queued merges; running threads finish on their own."""
        self._slots.close()
        self._versions.close()
        self._pool.shutdown(wait=False, cancel_futures=True)

    def _handle(self, request: bytes) -> MergerAnswer:
        key = blake3(request).digest()
        job = self._jobs.get(key)
        if job is None:
            try:
                order = decode_order(request)
            except Unreadable as error:
                return MergeFailed(str(error))
            if order.run != self._run:
                return MergeFailed(f"an order of run {order.run}; this merger serves {self._run}")
            if self.running_count >= WAITING_JOBS_MAX:
                return MergeFailed(f"{WAITING_JOBS_MAX} orders are under way here already")
            self._jobs[key] = self._pool.submit(self._carry_out, order)
            self._drop_oldest()
            return MergeRunning()
        if not job.done():
            return MergeRunning()
        try:
            return job.result()
        except (Exception, asyncio.CancelledError) as error:
            del self._jobs[key]
            return MergeFailed(f"{type(error).__name__}: {error}")

    def _carry_out(self, order: Order) -> MergerAnswer:
        try:
            if isinstance(order, VersionName):
                store_version(order, self._versions)
                return VersionDone()
            return MergeDone.from_result(self._merge(order))
        except Failure as error:
            self._report_result(order, error)
            raise

    def _merge(self, order: MergeOrder) -> MergeResult:
        versions = self._versions
        with self._slots as slots:
            sleep = slots.sleep_without_slot
            result = merge_and_store(order, versions.store, versions.threads, sleep, versions)
        with self._done_lock:
            self.merges_done += 1
        self._report_result(order, result)
        return result

    def _drop_oldest(self) -> None:
        while len(self._jobs) > JOBS_KEPT_MAX:
            oldest = next(key for key, job in self._jobs.items() if job.done())
            del self._jobs[oldest]
