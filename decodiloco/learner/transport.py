"""A learner's I/O on the network thread: tape, inbox and heartbeats."""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import aclosing
from functools import partial

from decodiloco.config.times import (
    JOIN_FETCH_SECONDS_MAX,
    LAST_MESSAGE_SECONDS,
    RESEND_SECONDS,
    RETRY_SECONDS_MAX,
    RETRY_SECONDS_MIN,
    SYNCER_WAIT_LOG_SECONDS,
    TRANSFER_WAIT_LOG_SECONDS,
)
from decodiloco.connect.backends import Backends
from decodiloco.errors import (
    BlobMissing,
    DeviceFailed,
    Orphaned,
    RankFailed,
    StoreDenied,
    StoreUnreachable,
)
from decodiloco.health.relay import disk_values
from decodiloco.health.waits import DenialLimit, retry_unreachable
from decodiloco.learner.core import LearnerCore
from decodiloco.learner.jobs import (
    CheckpointJob,
    FetchCheckpointJob,
    FetchJob,
    Job,
    OfferJob,
    PruneJob,
    Result,
    StoreJob,
    UploadJob,
    WriteJob,
)
from decodiloco.learner.line_meter import LineMeter, MeteredStore
from decodiloco.learner.wait_log import WaitLog
from decodiloco.process.changes import ChangeNotifier
from decodiloco.store.blobs import progress_of
from decodiloco.store.keys import initial_blobs
from decodiloco.store.run.sweep import UploadCleaner
from streams.errors import Corrupt, Failure, PermissionDenied, ServerUnreachable, Trouble
from streams.event_parts import Moments
from streams.events import LearnerLeft, LearnerMessage, RoundOpened, learner_of
from streams.heartbeats import Heartbeat
from streams.tape import Tape

READ_BACK_RECORDS = 50

TRANSFERS_AT_ONCE = 4  # in each direction
CORRUPT_READS_MAX = 3
CHECKPOINT_TRIES_MAX = 8
WITHHELD_READS_MAX = 3


class Transport:
    """Feeds the tape to a `LearnerCore`, sends its messages and runs its jobs."""

    def __init__(self, core: LearnerCore, backends: Backends, region: str, waits: WaitLog) -> None:
        self.core = core
        self._clock = backends.host.monotonic
        self.changes = ChangeNotifier()
        self.round_opened_seconds = self._clock()
        self.store = backends.store
        self._backends = backends
        self._region = region
        self._inbox = backends.inboxes[region]
        self._inbox_error = ""
        self.silent_seconds = 0.0
        self.is_leave_delivered = False
        self.wait_log = waits
        self._leave_wait_seconds: float = LAST_MESSAGE_SECONDS
        self._transfers = Transfers(core, backends, waits, self.changes, self.catch_up)

    async def run(self) -> None:
        """Runs until cancelled. Raises unrecoverable errors, such as a corrupt tape."""
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._follow_tape())
                group.create_task(self._receive_heartbeats())
                group.create_task(self._send_heartbeats())
                group.create_task(self._send_messages())
                group.create_task(self._transfers.start_jobs(group))
        finally:
            self._transfers.close()

    async def catch_up(self) -> None:
        """Waits until the core has folded all current records for this learner.

        Raises Orphaned if reading makes no progress for `orphan_seconds_max`.
        """
        seconds_max = self.core.run.times.orphan_seconds_max
        last = partial(last_position_for, self._backends.tape, self.core.state.learner)
        position = await retry_unreachable(last, self._backends.host.logger("learner"), seconds_max)

        def caught_up() -> bool:
            return self.core.state.position >= position

        if not await self.changes.wait(caught_up, SYNCER_WAIT_LOG_SECONDS):
            self.wait_log.begin("tape", f"reading up to position {position}")
            reached = self.core.state.position
            while not await self.changes.wait(caught_up, seconds_max):
                if self.core.state.position == reached:
                    raise Orphaned(
                        f"run {self.core.run.name}: learner {self.core.state.learner} has read its "
                        f"tape up to {reached} of {position}, and no further in "
                        f"{seconds_max:.0f} s; check its NATS server, then join again"
                    )
                reached = self.core.state.position
        self.wait_log.end("tape")

    async def join(self, fingerprint: str, moments: Moments) -> None:
        """Sends `LearnerJoined` until it is on the tape or the run is closed.

        Rebuilds it each time: a late message of the previous incarnation may move the counters.
        """

        def is_joined_or_closed() -> bool:
            return bool(self.core.state.incarnation or self.core.state.closed)

        deadline = self._clock() + self.core.run.times.orphan_seconds_max
        while not is_joined_or_closed():
            await self._send_once(self.core.join_message(self._region, fingerprint, moments))
            if not await self.changes.wait(is_joined_or_closed, SYNCER_WAIT_LOG_SECONDS):
                self.wait_log.begin("syncer", self._why_not_admitted())
                await self.changes.wait(
                    is_joined_or_closed, RESEND_SECONDS - SYNCER_WAIT_LOG_SECONDS
                )
            if self._clock() > deadline:
                raise Orphaned(
                    f"run {self.core.run.name}: learner {self.core.state.learner} was not "
                    f"admitted for {self.core.run.times.orphan_seconds_max:.0f} s "
                    f"({self._why_not_admitted()})"
                )
        state = self.core.state
        if state.incarnation:
            self.wait_log.end("syncer")
            self.wait_log.joined(position=state.incarnation, learner_step=state.learner_step)
            # Earlier incarnations have ended, and this one has not begun an upload.
            host, run = self._backends.host, self.core.run.name
            await UploadCleaner(self.store, host, run, state.learner).abort(0.0)

    def _why_not_admitted(self) -> str:
        return (
            self._inbox_error
            or self.core.state.complaint
            or ("no syncer has admitted it yet; start one with `decodiloco syncer --id ID`")
        )

    async def fetch(self, jobs: list[FetchJob] | list[FetchCheckpointJob]) -> list[Result | None]:
        """See `Transfers.fetch`."""
        return await self._transfers.fetch(jobs)

    async def _follow_tape(self) -> None:
        learner = self.core.state.learner
        async with aclosing(self._backends.tape.follow(0, learner)) as envelopes:
            async for envelope in envelopes:
                self.silent_seconds = 0.0
                if isinstance(envelope.event, RoundOpened):
                    self.round_opened_seconds = self._clock()
                self.core.fold(envelope)
                self.changes.notify()

    async def _receive_heartbeats(self) -> None:
        async with aclosing(self._backends.heartbeats.listen()) as heartbeats:
            async for heartbeat in heartbeats:
                if heartbeat.role == "syncer":
                    self.silent_seconds = 0.0
                    if self.core.state.incarnation:
                        self.wait_log.end("syncer")
                    self.wait_log.hear(heartbeat)

    async def _send_heartbeats(self) -> None:
        """Sends heartbeats once joined, and measures how long the run has been silent.

        A pause of this process does not count as silence. After the join, the training thread
        raises Orphaned instead of this task, so that it stops between two steps.
        """
        times = self.core.run.times
        last_seconds = self._clock()
        while True:
            passed_seconds = self._clock() - last_seconds
            last_seconds += passed_seconds
            self.silent_seconds += min(passed_seconds, 2 * times.heartbeat_seconds)
            state = self.core.state
            if not state.incarnation and self.silent_seconds > times.orphan_seconds_max:
                raise Orphaned(self.describe_silence())
            if self.silent_seconds > times.lost_seconds and state.incarnation:
                why = "no syncer heartbeat and no new record; training continues"
                self.wait_log.begin(
                    "syncer", f"{why}, for {times.orphan_seconds_max:.0f} s at most"
                )
            if state.incarnation and not (state.left or state.ended_by):
                values: dict[str, int | float | str] = {
                    "incarnation": state.incarnation,
                    "learner_step": state.learner_step,
                    "tokens_trained": state.tokens_trained,
                    "step_seconds": state.step_seconds or 0.0,
                    "loss": state.loss,
                    **self.wait_log.heartbeat_values(state.tokens_trained),
                    **disk_values(self.core.disk.write_error),
                }
                await self._backends.heartbeats.send(Heartbeat("learner", state.learner, values))
            await asyncio.sleep(times.heartbeat_seconds)

    def describe_silence(self) -> str:
        """For how long nothing was heard, and what to do about it."""
        return (
            f"run {self.core.run.name}: nothing was heard for {self.silent_seconds:.0f} s; "
            "check that its NATS server and a syncer are running, then join again"
        )

    async def _send_messages(self) -> None:
        """Sends one message at a time, and resends it until it or its refusal is on the tape.

        A leaving learner does not wait for the tape before it sends `LearnerLeft`: the inbox keeps
        the messages in order for the next leader.
        """
        core = self.core
        while True:
            message = core.take_message()
            if message is None:
                await self.changes.wait(core.has_message)
                continue
            while core.state.in_flight == message and not core.state.ended_by:
                is_delivered = await self._send_once(message)
                if await self._wait_recorded(message):
                    self.wait_log.end("tape")
                elif is_delivered and self._delays_leave(message):
                    self._leave_wait_seconds = 0.0  # no leader: do not wait for later ones
                    core.release_in_flight()
                elif is_delivered:
                    self.wait_log.begin(
                        "tape", f"{message.kind} is not recorded yet{self._refusal_suffix()}"
                    )

    async def _wait_recorded(self, message: LearnerMessage) -> bool:
        """Waits a limited time for the message, or its refusal, to appear on the tape."""
        core = self.core

        def is_recorded() -> bool:
            return core.state.in_flight is None

        def can_stop_waiting() -> bool:
            return is_recorded() or self._delays_leave(message)

        await self.changes.wait(can_stop_waiting, RESEND_SECONDS)
        return is_recorded() or (
            self._delays_leave(message)
            and await self.changes.wait(is_recorded, self._leave_wait_seconds)
        )

    def _delays_leave(self, message: LearnerMessage) -> bool:
        return self.core.state.leaving is not None and not isinstance(message, LearnerLeft)

    def _refusal_suffix(self) -> str:
        complaint = self.core.state.complaint
        return f" ({complaint})" if complaint else ""

    async def _send_once(self, message: LearnerMessage) -> bool:
        """Returns whether the inbox acknowledged the message."""
        try:
            await self._inbox.send(message)
        except PermissionDenied:
            raise
        except Trouble as error:
            self._inbox_error = str(error)
            self.wait_log.begin("inbox", self._inbox_error)
            return False
        self._inbox_error = ""
        self.wait_log.end("inbox")
        if isinstance(message, LearnerLeft):
            self.is_leave_delivered = True
            self.changes.notify()
        return True


async def last_position_for(tape: Tape, learner: str) -> int:
    """The position of the newest event about this learner or the whole run; 0 if there is none."""
    last = await tape.last()
    while last > 0:
        after = max(0, last - READ_BACK_RECORDS)
        for envelope in reversed(await tape.read(after, last - after)):
            if learner_of(envelope.event) in (None, learner):
                return envelope.position
        last = after
    return 0


# Runs a learner's uploads and downloads in threads, and retries them while the store fails.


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
        # Apart, so that a full line in one direction does not hold up the other.
        self._executor = backends.host.daemon_executor(TRANSFERS_AT_ONCE, "decodiloco-bytes")
        self._offer_executor = backends.host.daemon_executor(TRANSFERS_AT_ONCE, "decodiloco-deltas")
        self._meters: dict[type, LineMeter] = {
            kind: LineMeter(self._clock) for kind in (OfferJob, FetchJob)
        }
        # Threads of their own: a paused upload must hold up neither deltas nor the disk.
        self._disk_executor = backends.host.daemon_executor(1, "decodiloco-disk")
        self._upload_executor = backends.host.daemon_executor(1, "decodiloco-checkpoint")
        self._wait = backends.host.wait
        self._is_closed = False
        self._paused_jobs = 0  # between two attempts
        # By kind of job: one job may be replaced before the limit, and only writes may be denied.
        self._denials: dict[type, DenialLimit] = defaultdict(
            lambda: DenialLimit(self._clock, core.run.times.orphan_seconds_max)
        )

    def close(self) -> None:
        self._is_closed = True
        for each in (
            self._executor,
            self._offer_executor,
            self._disk_executor,
            self._upload_executor,
        ):
            each.shutdown()

    async def fetch(self, jobs: list[FetchJob] | list[FetchCheckpointJob]) -> list[Result | None]:
        """Downloads concurrently, retrying for `JOIN_FETCH_SECONDS_MAX`; results are in order.

        The result is None for a version that retention has deleted meanwhile.
        """
        sizes = [job.command.manifest.bytes for job in jobs if isinstance(job, FetchJob)]
        progress = self._wait_log.download(sum(sizes))

        async def download(job: FetchJob | FetchCheckpointJob) -> Result | None:
            result, _ = await self._retry(job, lambda: True, JOIN_FETCH_SECONDS_MAX)
            if isinstance(job, FetchJob):
                progress(job.command.manifest.bytes)
            return result

        return await asyncio.gather(*map(download, jobs))

    async def start_jobs(self, group: asyncio.TaskGroup) -> None:
        """Starts each job of the core in the group, until cancelled."""
        while True:
            for job in self._core.take_jobs():
                group.create_task(self._run_job(job))
                del job  # its tensors must be freed when it ends, not when the next one starts
            await self._changes.wait(self._core.has_jobs)

    async def _run_job(self, job: Job) -> None:
        started_seconds, line_seconds = self._clock(), 0.0
        try:
            if isinstance(job, WriteJob | PruneJob):
                result = await self._run_on_disk(job)
            elif isinstance(job, UploadJob):
                result = await self._upload(job)
            else:
                result, line_seconds = await self._retry(job, lambda: self._core.is_wanted(job))
        except (RankFailed, DeviceFailed):
            # The next step raises it; the transport stays up to send LearnerLeft.
            if not isinstance(job, WriteJob | CheckpointJob):  # which waits for these
                return
            result = None
        if result is None:
            self._core.fail_job(job)
        else:
            self._core.complete_job(job, result, self._clock() - started_seconds, line_seconds)
        self._changes.notify()

    async def _run_on_disk(self, job: WriteJob | PruneJob) -> Result | None:
        running: Future[Result] = self._disk_executor.submit(job.run_on, self._store)
        try:
            return await asyncio.wrap_future(running)
        except StoreUnreachable as error:  # the captured state is in a temporary file
            self._wait_log.info("gave up writing a checkpoint", reason=str(error))
            return None

    async def _upload(self, job: UploadJob) -> Result | None:
        """One attempt, which pauses while a delta is under way. Later checkpoints follow."""
        loop, core = asyncio.get_running_loop(), self._core

        def may_go_on() -> bool:
            return self._is_closed or not core.state.making or not core.is_wanted(job)

        def pause() -> None:
            while not may_go_on():
                waiting = self._changes.wait(may_go_on, TRANSFER_WAIT_LOG_SECONDS)
                self._wait(
                    asyncio.run_coroutine_threadsafe(waiting, loop), TRANSFER_WAIT_LOG_SECONDS
                )
            if self._is_closed or not core.is_wanted(job):
                raise Trouble("the learner or the run ends")

        try:
            return await asyncio.wrap_future(
                self._upload_executor.submit(job.run_on, self._store, pause)
            )
        except RankFailed:
            raise
        except Failure as error:
            if isinstance(error, Corrupt) and core.is_wanted(job):  # else it may be pruned
                core.disk.report_loss(error)
            self._wait_log.info(f"gave up {job.description}", reason=str(error))
            return None

    async def _retry(
        self,
        job: StoreJob | FetchCheckpointJob,
        is_wanted: Callable[[], bool],
        timeout_seconds: float | None = None,
    ) -> tuple[Result | None, float]:
        """Runs a job with exponential backoff; returns its result and its time on the line.

        The result is None if the job is given up.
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
            except (RankFailed, DeviceFailed):
                raise
            except Corrupt as error:
                corrupt_reads += 1
                is_on_disk = isinstance(job, FetchCheckpointJob) and job.disk is not None
                if corrupt_reads >= CORRUPT_READS_MAX or is_on_disk:
                    if isinstance(error, BlobMissing) and await self._may_be_deleted(job):
                        return None, 0.0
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
                    return None, 0.0
            else:
                denial.reset()
                if not self._paused_jobs:
                    self._wait_log.end("store")
                return result
            self._paused_jobs += 1
            await asyncio.sleep(pause_seconds)
            self._paused_jobs -= 1
            pause_seconds = min(2 * pause_seconds, RETRY_SECONDS_MAX)
        return None, 0.0

    async def _is_withheld(self, job: StoreJob | FetchCheckpointJob, error: Trouble) -> bool:
        """Whether the store denies a checkpoint but not the model, so that waiting is useless."""
        if not (isinstance(job, FetchCheckpointJob) and isinstance(error, StoreDenied)):
            return False
        key, _ = next(initial_blobs(self._core.state.opening))
        try:
            await asyncio.wrap_future(self._executor.submit(self._store.size, key))
        except Trouble:
            return False
        return True

    async def _may_be_deleted(self, job: StoreJob | FetchCheckpointJob) -> bool:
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

    async def _attempt(
        self, job: StoreJob | FetchCheckpointJob, is_joining: bool
    ) -> tuple[Result, float]:
        """Runs a job in the thread pool."""
        store = MeteredStore(self._store, self._meters.get(type(job)) or LineMeter(self._clock))
        executor = self._offer_executor if isinstance(job, OfferJob) else self._executor
        submitted: Future[Result] = executor.submit(job.run_on, store)
        running = asyncio.wrap_future(submitted)
        running.add_done_callback(self._on_job_done)
        try:
            await self._watch(running, job.description, is_joining)
        finally:
            self._wait_log.end_slow(running)
        return running.result(), store.seconds

    async def _watch(self, running: asyncio.Future[Result], what: str, is_joining: bool) -> None:
        """Reports a long job as slow, or as a wait if a call of the store is silent.

        While joining, raises StoreUnreachable if no byte moves and no job at all ends for
        `orphan_seconds_max`: this one may be queued behind others.
        """
        moved_seconds, progress = self._clock(), progress_of(self._store)
        seconds_max = self._core.run.times.orphan_seconds_max
        pause_seconds = limit_seconds = float(TRANSFER_WAIT_LOG_SECONDS)
        why, was_silent = f"{what} takes longer than {limit_seconds:.0f} s", progress is None
        while not (await asyncio.wait({running}, timeout=pause_seconds))[0]:
            silent_seconds = progress.silent_seconds() if progress else math.inf
            if silent_seconds is None:
                self._wait_log.begin_slow(running, f"{why}: it is being coded, or queued")
            elif silent_seconds < limit_seconds / 2:
                self._wait_log.begin_slow(running, f"{why}: bytes are moving")
                moved_seconds = self._clock()
            elif was_silent and silent_seconds >= limit_seconds:
                self._wait_log.begin("store", why)
            if progress:  # two looks must agree: the first may follow a pause of this process
                was_silent = (silent_seconds or 0.0) >= limit_seconds / 2
                pause_seconds = limit_seconds / 10
            since_seconds = max(moved_seconds, self._last_job_done_seconds)
            if is_joining and self._clock() - since_seconds > seconds_max:
                raise StoreUnreachable(
                    f"store {self._store.url}: {what} timed out after {seconds_max:.0f} s"
                )

    def _on_job_done(self, future: asyncio.Future[Result]) -> None:
        """Records the time. Retrieves the exception, which asyncio logs for an abandoned job."""
        self._last_job_done_seconds = self._clock()
        if not future.cancelled():
            future.exception()
