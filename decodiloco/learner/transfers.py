"""Runs a learner's uploads and downloads in threads, and retries them while the store fails."""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Awaitable, Callable
from concurrent.futures import Future

from decodiloco.backends import Backends
from decodiloco.config.times import (
    JOIN_FETCH_SECONDS_MAX,
    RETRY_SECONDS_MAX,
    RETRY_SECONDS_MIN,
    TRANSFER_WAIT_LOG_SECONDS,
)
from decodiloco.errors import BlobMissing, Orphaned, RankFailed, StoreDenied, StoreUnreachable
from decodiloco.health.waits import DenialLimit
from decodiloco.learner.core import LearnerCore
from decodiloco.learner.jobs import CheckpointJob, FetchCheckpointJob, FetchJob, Job, Result
from decodiloco.learner.wait_log import WaitLog
from decodiloco.process.changes import ChangeNotifier
from decodiloco.store.keys import global_key
from streams.errors import Corrupt, ServerUnreachable, Trouble

UPLOADS_AT_ONCE = 4
CORRUPT_READS_MAX = 3
CHECKPOINT_TRIES_MAX = 8
WITHHELD_READS_MAX = 3


class Transfers:
    """Runs the jobs of a `LearnerCore`. `catch_up` waits until the core has read the tape."""

    def __init__(
        self,
        core: LearnerCore,
        backends: Backends,
        waits: WaitLog,
        changes: ChangeNotifier,
        catch_up: Callable[[], Awaitable[None]],
    ) -> None:
        self._core = core
        self._store = backends.store
        self._clock = backends.host.monotonic
        self._wait_log = waits
        self._changes = changes
        self._catch_up = catch_up
        self._last_job_done_seconds = 0.0
        self._executor = backends.host.daemon_executor(UPLOADS_AT_ONCE, "decodiloco-bytes")
        self._paused_jobs = 0  # between two attempts
        # By kind of job: one job may be replaced before the limit, and only writes may be denied.
        self._denials: dict[type, DenialLimit] = defaultdict(
            lambda: DenialLimit(self._clock, core.run.times.orphan_seconds_max)
        )

    def close(self) -> None:
        self._executor.shutdown()

    async def fetch(self, jobs: list[FetchJob] | list[FetchCheckpointJob]) -> list[Result | None]:
        """Downloads concurrently, retrying for `JOIN_FETCH_SECONDS_MAX`; results are in order.

        The result is None for a version that retention has deleted meanwhile.
        """
        downloads = [self._retry(job, lambda: True, JOIN_FETCH_SECONDS_MAX) for job in jobs]
        return list(await asyncio.gather(*downloads))

    async def start_jobs(self, group: asyncio.TaskGroup) -> None:
        """Starts each job of the core in the group, until cancelled."""
        while True:
            for job in self._core.take_jobs():
                group.create_task(self._run_job(job))
                del job  # its tensors must be freed when it ends, not when the next one starts
            await self._changes.wait(self._core.has_jobs)

    async def _run_job(self, job: Job) -> None:
        started_seconds = self._clock()
        try:
            result = await self._retry(job, lambda: self._core.is_wanted(job))
        except RankFailed:
            return  # the next step raises it; the transport stays up to send LearnerLeft
        if result is None:
            self._core.fail_job(job)
        else:
            self._core.complete_job(job, result, self._clock() - started_seconds)
        self._changes.notify()

    async def _retry(
        self,
        job: Job | FetchCheckpointJob,
        is_wanted: Callable[[], bool],
        timeout_seconds: float | None = None,
    ) -> Result | None:
        """Runs a job with exponential backoff; returns None if it is given up.

        Raises after a few tries for a blob that is corrupt, missing or withheld, after
        `orphan_seconds_max` of denials, and for any I/O failure after `timeout_seconds`.
        """
        begun_seconds, denial = self._clock(), self._denials[type(job)]
        pause_seconds: float = RETRY_SECONDS_MIN
        tries = corrupt_reads = withheld_reads = 0
        while is_wanted():
            tries += 1
            try:
                result = await self._attempt(job, timeout_seconds is not None)
            except RankFailed:
                raise
            except Corrupt as error:
                corrupt_reads += 1
                if corrupt_reads >= CORRUPT_READS_MAX:
                    if isinstance(error, BlobMissing) and await self._may_be_deleted(job):
                        return None
                    raise
            except Trouble as error:
                self._wait_log.begin("store", str(error))
                withheld_reads += await self._is_withheld(job, error)
                is_late = self._clock() - begun_seconds > (timeout_seconds or math.inf)
                if is_late or withheld_reads >= WITHHELD_READS_MAX:
                    raise
                if not isinstance(job, CheckpointJob):
                    denial.check(error)
                elif tries >= CHECKPOINT_TRIES_MAX:
                    self._wait_log.info(f"gave up {job.description}", reason=str(error))
                    return None
            else:
                denial.reset()
                if not self._paused_jobs:
                    self._wait_log.end("store")
                return result
            self._paused_jobs += 1
            await asyncio.sleep(pause_seconds)
            self._paused_jobs -= 1
            pause_seconds = min(2 * pause_seconds, RETRY_SECONDS_MAX)
        return None

    async def _is_withheld(self, job: Job | FetchCheckpointJob, error: Trouble) -> bool:
        """Whether the store denies a checkpoint but not the model, so that waiting is useless."""
        if not (isinstance(job, FetchCheckpointJob) and isinstance(error, StoreDenied)):
            return False
        key = global_key(self._core.run.name, 0, 0, self._core.state.opening.fragments[0])
        try:
            await asyncio.wrap_future(self._executor.submit(self._store.size, key))
        except Trouble:
            return False
        return True

    async def _may_be_deleted(self, job: Job | FetchCheckpointJob) -> bool:
        """Whether retention can explain a missing version: the tape has a newer one, or may have.

        A learner that is slow, paused or cut off from the tape can ask for such a version.
        """
        if not isinstance(job, FetchJob):
            return False
        try:
            await self._catch_up()
        except (ServerUnreachable, Orphaned) as error:
            self._wait_log.begin("tape", str(error))
            return True
        return not self._core.is_wanted(job)

    async def _attempt(self, job: Job | FetchCheckpointJob, is_joining: bool) -> Result:
        """Runs a job in the thread pool and logs if it is slow.

        While joining, raises StoreUnreachable if no job at all ends for `orphan_seconds_max`: this
        one may be queued behind others.
        """
        begun_seconds = self._clock()
        seconds_max = self._core.run.times.orphan_seconds_max
        submitted: Future[Result] = self._executor.submit(job.run_on, self._store)
        running = asyncio.wrap_future(submitted)
        running.add_done_callback(self._on_job_done)
        while not (await asyncio.wait({running}, timeout=TRANSFER_WAIT_LOG_SECONDS))[0]:
            self._wait_log.begin(
                "store", f"{job.description} takes longer than {TRANSFER_WAIT_LOG_SECONDS:.0f} s"
            )
            since_seconds = max(begun_seconds, self._last_job_done_seconds)
            if is_joining and self._clock() - since_seconds > seconds_max:
                raise StoreUnreachable(
                    f"store {self._store.url}: {job.description} timed out "
                    f"after {seconds_max:.0f} s"
                )
        return running.result()

    def _on_job_done(self, future: asyncio.Future[Result]) -> None:
        """Records the time. Retrieves the exception, which asyncio logs for an abandoned job."""
        self._last_job_done_seconds = self._clock()
        if not future.cancelled():
            future.exception()
