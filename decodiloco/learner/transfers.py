"""Runs a learner's uploads, downloads and disk jobs in threads; `retries` says how often.

`LearnerCore` hands out the jobs and takes their results. The coroutines run on the network thread.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor, Future
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import assert_never

from decodiloco.config.times import TRANSFER_WAIT_LOG_SECONDS
from decodiloco.connect.backends import Backends
from decodiloco.connect.retries import DenialLimit
from decodiloco.errors import (
    BlobMissing,
    DeviceFailed,
    Orphaned,
    RankFailed,
    StoreDenied,
    StoreUnreachable,
)
from decodiloco.learner import retries
from decodiloco.learner.bandwidth_meter import BUSY_MIN, PROBES, BandwidthMeter, MeteredStore
from decodiloco.learner.core import LearnerCore
from decodiloco.learner.jobs import (
    CheckpointJob,
    DeltaJob,
    FetchCheckpointJob,
    FetchJob,
    Job,
    PruneJob,
    Result,
    StoreJob,
    UploadJob,
    WriteJob,
    describe_job,
)
from decodiloco.learner.machine.local_events import LatencyMeasured
from decodiloco.learner.wait_log import WaitLog
from decodiloco.process.change_notifier import ChangeNotifier
from decodiloco.protocol.pace import DOWNLOADS_AT_ONCE
from decodiloco.rules_versions import rules_of
from decodiloco.store.blobs import progress_of
from decodiloco.store.keys import prefixes_of
from decodiloco.store.run.named_blobs import initial_blobs
from streams.errors import Corrupt, Failure, ServerUnreachable, TransientError
from streams.value import Value

# For a learner's probe of the store's latency, on top of the time of six requests; then: its
# transfers go on, with the latency that it knew.
LATENCY_PROBE_SECONDS_MAX = 2.0
TRANSFERS_AT_ONCE = DOWNLOADS_AT_ONCE  # threads in each direction

Transfer = StoreJob | FetchCheckpointJob


@dataclass(slots=True)
class _Lane:
    """The threads and the bandwidth meter for one kind of job: deltas, versions or checkpoints."""

    executor: Executor
    meter: BandwidthMeter
    denials: DenialLimit  # a job may be replaced before the limit, and only writes may be denied
    attempts: int = 0  # under way
    is_paused: bool = False  # no attempt begins, so that a probe finds the connection free
    is_probing: bool = False


class _Done(Value):
    """A job's result and its transfer time. A job that is given up has none."""

    result: Result
    busy_seconds: float = 0.0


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
        self.lacking: set[int] = set()  # fragments of which the syncer must store a whole version
        self._core = core
        self._store = backends.store
        self._clock = backends.host.monotonic
        self._wait_log = waits
        self._log = waits.log
        self._changes = changes
        self._catch_up = catch_up
        self._wait = backends.host.wait
        self._is_closed = False
        self._paused_jobs = 0  # between two attempts
        self._reads = 0  # that the store has answered
        self._attempts_ended = 0
        self._stall = retries.Stall()  # the first failure since the store last made progress
        self._executors: list[Executor] = []

        def threads(count: int, name: str) -> Executor:
            self._executors.append(backends.host.daemon_executor(count, f"decodiloco-{name}"))
            return self._executors[-1]

        def lane(executor: Executor) -> _Lane:
            denials = DenialLimit(self._clock, core.run.times.orphan_seconds_max)
            return _Lane(executor, BandwidthMeter(self._clock), denials)

        # Separate threads, so that a saturated direction does not delay the other.
        self._versions = lane(threads(TRANSFERS_AT_ONCE, "bytes"))
        self._deltas = lane(threads(TRANSFERS_AT_ONCE, "deltas"))
        self._checkpoints = lane(self._versions.executor)
        # Threads of their own: a paused upload must hold up neither deltas nor the disk.
        self._disk_executor = threads(1, "disk")
        self._upload_executor = threads(1, "checkpoint")

    def close(self) -> None:
        """Shuts the threads down, and makes a paused upload of a checkpoint end."""
        self._is_closed = True
        for executor in self._executors:
            executor.shutdown()

    async def load_versions(self, jobs: list[FetchJob]) -> list[Result | None]:
        """Downloads a join's versions concurrently; None for one that retention has deleted."""
        progress = self._wait_log.download(sum(job.command.manifest.bytes for job in jobs))

        async def download(job: FetchJob) -> Result | None:
            done = await self._fetch_version(job, retries.JOIN, lambda: True)
            progress(job.command.manifest.bytes)
            return done.result if done else None

        return await asyncio.gather(*map(download, jobs))

    async def load_checkpoint(self, job: FetchCheckpointJob) -> Result:
        """Reads a checkpoint for a join, from the disk or the store."""
        policy = retries.JOIN if job.disk is None else retries.JOIN_FROM_DISK
        done = await self._retry(job, self._checkpoints, policy, lambda: True)
        assert done is not None, "a join gives up no job"
        return done.result

    async def start_jobs(self, group: asyncio.TaskGroup) -> None:
        """Starts each job of the core in the group, until cancelled."""
        while True:
            for job in self._core.take_jobs():
                group.create_task(self._run_job(job))
                del job  # its tensors must be freed when it ends, not when the next one starts
            for lane in self._lanes_to_probe():
                lane.is_probing = True
                group.create_task(self._probe(lane))
            await self._changes.wait(lambda: self._core.has_jobs() or any(self._lanes_to_probe()))

    def _lanes_to_probe(self) -> list[_Lane]:
        """The lanes that are paused for a probe of the latency which has not begun."""
        lanes = self._deltas, self._versions
        return [lane for lane in lanes if lane.is_paused and not lane.is_probing]

    async def _probe(self, lane: _Lane) -> None:
        """Measures the latency of a paused lane, with tiny blobs under the prefix of `doctor`."""
        state = self._core.state
        store = self._store
        is_up = lane is self._deltas
        prefix = f"{prefixes_of(state.opening.run.name)['doctor']}{state.learner}/"
        keys = [f"{prefix}up-{index}" for index in range(PROBES)] if is_up else [f"{prefix}down"]
        seconds_max = LATENCY_PROBE_SECONDS_MAX + 2 * PROBES * lane.meter.request_seconds
        try:
            async with asyncio.timeout(seconds_max):
                await self._changes.wait(lambda: not lane.attempts)
                probe = lane.executor.submit(lane.meter.probe, store, keys, is_up)
                await asyncio.wrap_future(probe)
        except (Failure, TimeoutError) as error:
            self._log.info("cannot measure the latency", reason=str(error) or "timed out")
        lane.is_paused = False
        self._changes.notify()
        with suppress(Failure):  # the next probe has the same keys
            for key in keys:
                await asyncio.wrap_future(lane.executor.submit(store.delete, key))
        lane.is_probing = False

    async def _busy_seconds(self, lane: _Lane, store: MeteredStore) -> float:
        """The transfer time of a successful attempt; 0 if the latency in it must be probed first.

        The first upload waits for that probe. A learner whose connection is too slow to follow the
        merges submits only its first deltas, so these must report the bandwidth for the run to
        adapt.
        """
        state = self._core.state
        seconds = store.seconds
        is_measured = rules_of(state.rules).measures_latency and lane is not self._checkpoints
        follows_rounds = state.pace_seconds and state.is_active and not state.closing
        if is_measured and follows_rounds:
            if not lane.is_probing:
                lane.is_paused |= lane.meter.begins_probe(state.pace_seconds)
            is_first_upload = lane is self._deltas and not state.up_bandwidths
            if lane.is_paused and is_first_upload:
                self._changes.notify()
                await self._changes.wait(lambda: not lane.is_paused)
                latency_fraction = lane.meter.latency_seconds / lane.meter.request_seconds
                seconds *= max(1 - latency_fraction, BUSY_MIN)
            up_seconds = self._deltas.meter.latency_seconds
            down_seconds = self._versions.meter.latency_seconds
            self._core.fold(LatencyMeasured(up_seconds, down_seconds))
        return 0.0 if lane.is_paused else seconds

    async def _run_job(self, job: Job) -> None:
        """Runs a job to its end, and reports its result or its failure to the core."""
        started_seconds = self._clock()
        try:
            done = await self._carry_out(job)
        except RankFailed, DeviceFailed:
            # The next step raises it; the transport stays up to send LearnerLeft.
            # LearnerLeft waits for a checkpoint, so that must be reported as failed. Other jobs
            # stay pending, since they would only be started again.
            if not isinstance(job, WriteJob | CheckpointJob):
                return
            done = None
        if done is None:
            self._core.fail_job(job)
        else:
            seconds = self._clock() - started_seconds
            self._core.complete_job(job, done.result, seconds, done.busy_seconds)
        self._changes.notify()

    async def _carry_out(self, job: Job) -> _Done | None:
        """Runs a job with the threads and the retry policy of its kind; None if it is given up."""
        is_wanted = partial(self._core.is_wanted, job)
        match job:
            case DeltaJob():
                return await self._retry(job, self._deltas, retries.WHILE_WANTED, is_wanted)
            case FetchJob():
                return await self._fetch_version(job, retries.WHILE_WANTED, is_wanted)
            case CheckpointJob():
                return await self._retry(job, self._checkpoints, retries.CHECKPOINT, is_wanted)
            case WriteJob() | PruneJob():
                return await self._run_on_disk(job)
            case UploadJob():
                return await self._upload(job)
            case _:
                assert_never(job)

    async def _run_on_disk(self, job: WriteJob | PruneJob) -> _Done | None:
        """Makes one attempt at a job of the disk, which limits its own calls; None if it fails."""
        running: Future[Result] = self._disk_executor.submit(job.run_on, self._store)
        try:
            return _Done(await asyncio.wrap_future(running))
        except StoreUnreachable as error:  # the captured state is in a temporary file
            self._log.info("gave up writing a checkpoint", reason=str(error))
            return None

    async def _upload(self, job: UploadJob) -> _Done | None:
        """Copies a checkpoint from the disk to the store; None if that fails.

        It pauses while a delta is being uploaded. There is one attempt, since later checkpoints
        follow.
        """
        loop = asyncio.get_running_loop()
        core = self._core

        def may_go_on() -> bool:
            return self._is_closed or not core.state.making or not core.is_wanted(job)

        def pause() -> None:
            while not may_go_on():
                waiting = self._changes.wait(may_go_on, TRANSFER_WAIT_LOG_SECONDS)
                self._wait(
                    asyncio.run_coroutine_threadsafe(waiting, loop), TRANSFER_WAIT_LOG_SECONDS
                )
            if self._is_closed or not core.is_wanted(job):
                raise TransientError("the learner or the run ends")

        running: Future[Result] = self._upload_executor.submit(job.run_on, self._store, pause)
        try:
            return _Done(await asyncio.wrap_future(running))
        except RankFailed:
            raise
        except Failure as error:
            if isinstance(error, Corrupt) and core.is_wanted(job):  # else it may be pruned
                core.disk.report_loss(error)
            self._log.info(f"gave up {describe_job(job)}", reason=str(error))
            return None

    async def _fetch_version(
        self, job: FetchJob, policy: retries.RetryPolicy, is_wanted: Callable[[], bool]
    ) -> _Done | None:
        """Downloads a version, with retries; None if it is given up.

        A missing version is given up if the tape has a newer one, or may have: a learner that is
        slow, paused or cut off from the tape can ask for what retention deleted. If the version is
        rebuilt from patches and that fails, this first waits for a newer whole version in the
        store.
        """
        try:
            return await self._retry(job, self._versions, policy, is_wanted)
        except Corrupt as unusable:
            needs_patches = job.command.stored_age > 0
            if not (needs_patches or isinstance(unusable, BlobMissing)):
                raise
            try:
                await self._catch_up()
            except (ServerUnreachable, Orphaned) as error:
                self._wait_log.begin("tape", str(error))
                return None
            newest = self._core.state.fragments[job.command.fragment].newest
            if needs_patches:
                await self._await_stored_version(job, unusable)
            elif self._core.is_wanted(job) and newest == job.command.version:
                raise
            return None

    async def _await_stored_version(self, job: FetchJob, error: Corrupt) -> None:
        """Waits until the store has a newer whole version than the one that the job started from.

        Meanwhile the heartbeats ask the syncer for one. Raises Orphaned if none comes.
        """
        command = job.command

        def has_newer() -> bool:
            fragment = self._core.state.fragments[command.fragment]
            return fragment.newest - fragment.stored_age > command.version - command.stored_age

        if has_newer():
            return
        self._core.disk.report_bad_patch(error)
        self.lacking.add(command.fragment)
        seconds_max = self._core.run.times.orphan_seconds_max
        try:
            if not await self._changes.wait(has_newer, seconds_max):
                raise Orphaned(
                    f"run {self._core.run.name}: {error}, and no syncer has stored fragment "
                    f"{command.fragment} whole in {seconds_max:.0f} s; start this learner again, "
                    "and a syncer while it waits"
                )
        finally:
            self.lacking.discard(command.fragment)

    async def _retry(
        self, job: Transfer, lane: _Lane, policy: retries.RetryPolicy, is_wanted: Callable[[], bool]
    ) -> _Done | None:
        """Repeats a job until it succeeds; None if it is no longer wanted or is given up.

        If the policy's verdict is "fail", it raises the job's last error.
        """
        failures = retries.Failures()
        while is_wanted():
            store = MeteredStore(self._store, lane.meter, self._on_read)
            attempt = await self._attempt(job, store, lane, policy)
            try:
                done = _Done(attempt.result(), await self._busy_seconds(lane, store))
            except RankFailed, DeviceFailed:
                raise
            except (Corrupt, TransientError) as error:
                failures = await self._note_failure(job, error, failures)
                verdict, why = policy.decide(failures)
                if verdict != "retry":
                    self._log.info(f"gave up {describe_job(job)}", reason=f"{why}: {error}")
                    if verdict == "fail":
                        raise
                    return None
                if policy.limits_denials and failures.cause != "corrupt":
                    lane.denials.check(error)
            else:
                lane.denials.reset()
                if not self._paused_jobs:
                    self._wait_log.end("store")
                return done
            self._paused_jobs += 1
            await asyncio.sleep(failures.pause_seconds)
            self._paused_jobs -= 1
        return None

    async def _note_failure(
        self, job: Transfer, error: Failure, failures: retries.Failures
    ) -> retries.Failures:
        """Logs and classifies the error of an attempt, and returns the job's failures with it."""
        cause: retries.Cause = "corrupt"
        if not isinstance(error, Corrupt):
            self._wait_log.begin("store", str(error))
            cause = "withheld" if await self._is_withheld(job, error) else "transient"
        self._stall = self._stall.after_failure(self._store_moves(), self._clock())
        return failures.after(cause, self._stall, self._clock())

    async def _is_withheld(self, job: Transfer, error: Failure) -> bool:
        """Whether the store denies a checkpoint but not the model, so that waiting is useless."""
        if not (isinstance(job, FetchCheckpointJob) and isinstance(error, StoreDenied)):
            return False
        key, _ = next(initial_blobs(self._core.state.opening))
        try:
            await asyncio.wrap_future(self._checkpoints.executor.submit(self._store.size, key))
        except TransientError:
            return False
        return True

    async def _attempt(
        self, job: Transfer, store: MeteredStore, lane: _Lane, policy: retries.RetryPolicy
    ) -> asyncio.Future[Result]:
        """Runs one attempt to its end, and returns the finished future.

        An attempt that hangs keeps its thread, and is not repeated.
        """
        await self._changes.wait(lambda: not lane.is_paused)
        lane.attempts += 1
        submitted: Future[Result] = lane.executor.submit(job.run_on, store)
        running = asyncio.wrap_future(submitted)
        running.add_done_callback(self._on_attempt_ended)
        seconds_max = self._core.run.times.orphan_seconds_max if policy.limits_silence else math.inf
        try:
            await self._await_attempt(running, describe_job(job), seconds_max)
        finally:
            lane.attempts -= 1
            self._changes.notify()
            self._wait_log.end_slow(running)
        return running

    async def _await_attempt(
        self, running: asyncio.Future[Result], what: str, seconds_max: float
    ) -> None:
        """Waits for an attempt, and logs it as slow, or as a wait if a call of the store is silent.

        Raises StoreUnreachable after `seconds_max` without activity of any job, since this one may
        be queued behind others.
        """
        progress = progress_of(self._store)
        disk = self._core.disk
        activity = self._activity()
        idle_seconds = 0.0
        pause_seconds = limit_seconds = float(TRANSFER_WAIT_LOG_SECONDS)
        why = f"{what} takes longer than {limit_seconds:.0f} s"
        was_silent = progress is None
        while not (await asyncio.wait({running}, timeout=pause_seconds))[0]:
            before = activity
            activity = self._activity()
            idle_seconds = idle_seconds + pause_seconds if activity == before else 0.0
            # None while no call of the store is under way; infinite if the store does not tell.
            silent_seconds = progress.silent_seconds() if progress else math.inf
            if disk.watch.is_awaited and silent_seconds in (None, math.inf):
                self._wait_log.begin_slow(running, f"{why}: disk {disk.url} is busy")
            elif silent_seconds is None:
                self._wait_log.begin_slow(running, f"{why}: it is being compressed or is queued")
            elif silent_seconds < limit_seconds / 2:
                self._wait_log.begin_slow(running, f"{why}: bytes are moving")
            elif was_silent and silent_seconds >= limit_seconds:
                self._wait_log.begin("store", why)
            if progress:  # two polls must agree: the first may follow a pause of this process
                was_silent = (silent_seconds or 0.0) >= limit_seconds / 2
                pause_seconds = limit_seconds / 10
            if idle_seconds > seconds_max:
                raise StoreUnreachable(
                    f"store {self._store.url}: {what} timed out after {seconds_max:.0f} s"
                )

    def _store_moves(self) -> int:
        """A counter that rises with each read, and during one if the store tracks its bytes."""
        progress = progress_of(self._store)
        return self._reads + (progress.moves if progress else 0)

    def _activity(self) -> int:
        """A counter that rises whenever the store, the disk or any attempt gets further."""
        return self._store_moves() + self._attempts_ended + self._core.disk.watch.activity

    def _on_read(self) -> None:
        self._reads += 1

    def _on_attempt_ended(self, future: asyncio.Future[Result]) -> None:
        """Counts the attempt, and retrieves its exception, which asyncio would otherwise log."""
        self._attempts_ended += 1
        if not future.cancelled():
            future.exception()
