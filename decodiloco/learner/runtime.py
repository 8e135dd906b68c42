"""One incarnation of a learner: owns its network thread, connections, core and transport.

Its methods are for the training thread, which waits through them for the network thread. Failures
in the background are raised on the calling thread. `Session` is the public API on top.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, cast

from decodiloco.config import Config
from decodiloco.config.resolving import resolve_config
from decodiloco.config.times import (
    CONNECTIONS_CLOSE_SECONDS,
    HOST_WAIT_SECONDS,
    TRANSFER_WAIT_LOG_SECONDS,
)
from decodiloco.connect.backends import Backends, check_key, open_backends
from decodiloco.connect.guest import invitation_of
from decodiloco.connect.retries import retry_denied, retry_denied_blocking, retry_unreachable
from decodiloco.connect.run_connection import RunAddress
from decodiloco.connect.tape_check import check_tape, last_position
from decodiloco.errors import ConfigInvalid, Orphaned, StoreUnreachable
from decodiloco.learner import joining
from decodiloco.learner.checkpoint.inner_state import LoadedState
from decodiloco.learner.core import LearnerCore
from decodiloco.learner.disk import Disk, disk_name, open_disk
from decodiloco.learner.fingerprint import fingerprint
from decodiloco.learner.jobs import FetchCheckpointJob, FetchedVersion, FetchJob
from decodiloco.learner.report_file import ReportFile
from decodiloco.learner.tensors.model import Handle, LearnerTensors
from decodiloco.learner.transport import Transport
from decodiloco.learner.wait_log import WaitLog
from decodiloco.process.host import REAL_HOST
from decodiloco.process.launch import Launch
from decodiloco.process.units import format_size
from decodiloco.protocol.pace import bandwidth_needed
from decodiloco.store.blobs import BlobStore
from decodiloco.store.run.opening import Opening
from streams.errors import Failure, TransientError
from streams.event_parts import Moments
from streams.inbox import Inbox

# For the network thread, beyond the time-out of the call itself; then: the caller continues.
NETWORK_CALL_MARGIN_SECONDS = 1.0


# Retention may delete a version during its download. If that keeps happening, the learner is too
# slow for what the run keeps, and must fail instead of downloading forever.
LOAD_TRIES_MAX = 5


class LearnerRuntime:
    """The resources of one incarnation. Call `start` first; if it fails, only `close`."""

    core: LearnerCore
    store: BlobStore
    inbox: Inbox
    transport: Transport
    _running: Future[None]  # the transport's task

    def __init__(self, config: Config, learner: str, backends: Backends | None) -> None:
        self.host = REAL_HOST if backends is None else backends.host
        self.here = config.here  # the settings of this machine
        self._config = config
        self._learner = learner
        self.waits = WaitLog(config.run.name, learner, self.host, invitation_of(config))
        self.log = self.waits.log
        self._network = self.host.loop_thread(f"decodiloco-{learner}")
        self._given_backends = backends
        self._own_backends: Backends | None = None  # if none were given; `close` closes them
        self._waiting: Future[Any] = Future()  # the call that the training thread waits for

    def start(self, open_tensors: Callable[[Opening], LearnerTensors]) -> None:
        """Checks config and model against the run, loads the run into the model, and joins."""
        self.waits.is_joining = True
        backends = self._given_backends
        if backends is None:
            backends = self._connect()
        checked = self._check_tape(backends)
        first = self._retry_unreachable(lambda: joining.read_run_opened(backends))
        opened, digest = self._await_startup("tape", self.submit(first))
        read = partial(joining.read_opening, backends.store, self._config.run, opened)
        with self.host.daemon_executor(1, "decodiloco-opening") as executor:
            reading = executor.submit(retry_denied_blocking, read, self.log, self.host)
            opening = self._await_startup("store", reading)
        self._config = resolve_config(self._config, opening.run)
        name = disk_name(opening.run.name, digest, self._learner)
        disk = open_disk(self._config, backends, name, opening)
        self._join(open_tensors(opening), backends, disk, checked)

    def _connect(self) -> Backends:
        """Opens the learner's own backends. A guest first waits for its host to create the run."""
        check_key(self._config, "learner", self._learner)
        if self.waits.invitation is not None:
            from decodiloco.connect.wait_for_open import wait_until_open  # it loads NATS

            address = RunAddress(self._config.here.nats_endpoint, self._config.run.name)
            self._result(self.submit(wait_until_open(address, "learner", HOST_WAIT_SECONDS)), None)
        connecting = open_backends(self._config, f"learner-{self._learner}")
        self._own_backends = self._await_startup("backends", self.submit(connecting))
        return self._own_backends

    def notify(self) -> None:
        """Wakes the network thread after the training thread has changed the state."""
        with suppress(RuntimeError):  # the loop is already closed
            self._network.loop.call_soon_threadsafe(self.transport.changes.notify)

    @property
    def orphaned_reason(self) -> str:
        """An error message if the run has been silent for too long, otherwise empty."""
        seconds_max = self.core.run.times.orphan_seconds_max
        is_silent = self.transport.silent_seconds > seconds_max
        return self.transport.describe_silence() if is_silent else ""

    def raise_failure(self) -> None:
        """Raises the error that stopped the transport, if it has stopped."""
        if self._running.done():
            _raise_failure(self._running)

    def wait(self, until: Callable[[], bool], seconds: float) -> bool:
        """Waits at most `seconds` for a condition on the core's state; returns whether it holds."""
        try:
            waiting = self.transport.changes.wait(until, seconds)
            limit_seconds = max(0.0, seconds) + NETWORK_CALL_MARGIN_SECONDS
            return self._run(waiting, min(limit_seconds, threading.TIMEOUT_MAX))
        except TimeoutError:  # the event loop itself is stuck
            return until()

    def submit[T](self, coroutine: Coroutine[Any, Any, T]) -> Future[T]:
        """Starts a coroutine on the network thread."""
        return asyncio.run_coroutine_threadsafe(coroutine, self._network.loop)

    def close(self) -> None:
        """Stops the transport and closes its own backends, within seconds. Idempotent."""
        if hasattr(self, "_running"):
            self._running.cancel()
        opened = self._own_backends
        self._own_backends = None
        if opened is not None:
            with suppress(Failure, TimeoutError):
                self._result(self.submit(opened.close()), CONNECTIONS_CLOSE_SECONDS)
        self._network.stop()

    def _await_startup[T](self, what: str, future: Future[T]) -> T:
        """Waits for a request made before the transport runs. Logs a long wait, and limits it."""
        begun_seconds = self.host.monotonic()
        seconds_max = self._config.run.times.orphan_seconds_max
        while not self.host.wait(future, TRANSFER_WAIT_LOG_SECONDS):
            self.waits.begin(what, f"it has not answered for {TRANSFER_WAIT_LOG_SECONDS:.0f} s")
            if self.host.monotonic() - begun_seconds > seconds_max:
                future.cancel()
                raise Orphaned(
                    f"run {self._config.run.name}: the {what} did not answer learner "
                    f"{self._learner} for {seconds_max:.0f} s; see `decodiloco doctor`"
                )
        self.waits.end(what)
        return future.result()

    async def _retry_unreachable[T](self, call: Callable[[], Awaitable[T]]) -> T:
        """Repeats a call while its server is unreachable, for at most `orphan_seconds_max`."""
        seconds_max = self._config.run.times.orphan_seconds_max
        return await retry_unreachable(call, self.host.logger("learner"), seconds_max)

    def _check_tape(self, backends: Backends) -> int:
        """Compares the tape with the store; returns the last position that was compared."""
        check = partial(retry_denied, lambda: check_tape(backends), self.host.logger("learner"))
        return self._await_startup("store", self.submit(self._retry_unreachable(check)))

    def _check_not_replaced(self, backends: Backends, checked: int) -> None:
        """Checks the tape again if it has become shorter since `_check_tape`.

        The server may have restarted from an old copy, whose events name deleted blobs.
        """
        if self.core.state.position >= checked:
            return
        # The newest records may be for other learners only.
        last = self._retry_unreachable(lambda: last_position(backends.tape))
        if self._run(last) < checked:
            self._check_tape(backends)

    def _join(self, tensors: LearnerTensors, backends: Backends, disk: Disk, checked: int) -> None:
        """Starts core and transport, loads the newest model and optimizer state, and joins.

        `checked` is the position up to which the tape was compared with the store. A closed run is
        only loaded.
        """
        region = self._config.here.region
        if region not in backends.inboxes:
            raise ConfigInvalid(f"run {self._config.run.name} has no region {region!r}")
        self.store = backends.store
        self.inbox = backends.inboxes[region]
        self.core = LearnerCore(self._learner, tensors, disk)
        self.transport = Transport(self.core, backends, region, self.waits)
        if path := Launch.read().report_file:
            self.transport.report_file = ReportFile(Path(path), self.waits, self.host)
        if backends.cache_folder is not None:
            resuming = self._retry_unreachable(self.transport.resume)
            self._await_startup("tape", self.submit(resuming))
        self._running = self.submit(self.transport.run())
        # If the transport fails, a caller that waits in `_run` must wake up and raise its error.
        self._running.add_done_callback(lambda _: self._waiting.cancel())
        self._run(self.transport.catch_up())
        self._check_not_replaced(backends, checked)
        was_closed = self.core.state.closed is not None
        self._log_traffic(tensors.opening)
        self.core.keep_initial_weights()
        self._load()
        moments = self._restore_optimizer_state()
        if not self.core.state.closed:
            device = next(iter(tensors.parameters.values())).device
            machine = self.host.fingerprint or fingerprint(device, tensors.ranks)
            self._run(self.transport.join(machine, moments))
        if not self.core.state.incarnation and not was_closed:
            self._load()  # the run was closed while this learner loaded or joined

    def _log_traffic(self, opening: Opening) -> None:
        """Logs how many bytes the run makes this learner transfer, and the bandwidth for that."""
        run = opening.run
        up, down = bandwidth_needed(opening.layout, run, 1.0)
        self.log.info(
            f"every {run.inner_steps} steps it transfers {format_size(up * run.inner_steps)} "
            f"up and {format_size(down * run.inner_steps)} down: {8e-6 * up:.3g} and "
            f"{8e-6 * down:.3g} Mbit/s at one step per second; `decodiloco doctor` measures it",
            about="protocol",
        )

    def _load(self) -> None:
        """Loads the newest versions; again if retention deletes one before it is downloaded."""
        loaded: dict[int, tuple[FetchJob, FetchedVersion]] = {}
        for _ in range(LOAD_TRIES_MAX):
            newest = self.core.newest_fetch_jobs()
            jobs = [job for job in newest if job.command.fragment not in loaded]
            loading = self.transport.transfers.load_versions(jobs)
            for job, fetched in zip(jobs, self._run(loading), strict=True):
                if fetched is not None:
                    loaded[job.command.fragment] = job, cast(FetchedVersion, fetched)
            if len(loaded) == len(newest):
                done, results = zip(*(loaded[index] for index in sorted(loaded)), strict=True)
                self.core.write_fetched(list(done), list(results), self.host.random_bytes(16))
                return
            self.log.info("a version was deleted during its download; loading the newest")
        raise StoreUnreachable(
            f"run {self.core.run.name}: in {LOAD_TRIES_MAX} tries, the newest versions that "
            f"learner {self._learner} knew of were missing from the store; run "
            "`decodiloco doctor`, and keep more merges if retention is on"
        )

    def _restore_optimizer_state(self) -> Moments:
        """Restores the optimizer's state from the best checkpoint, and logs where it came from."""

        def run_job(job: FetchCheckpointJob) -> Handle[LoadedState]:
            loading = self.transport.transfers.load_checkpoint(job)
            return cast(Handle[LoadedState], self._run(loading))

        moments = joining.load_optimizer_state(self.core, run_job)
        for skipped in moments.passed_over:
            self.log.info(
                "skipped an unusable checkpoint",
                of=skipped.learner,
                learner_step=skipped.learner_step,
                reason=skipped.reason,
            )
        place = {"place": moments.place} if moments.place else {}
        self.log.info(
            "optimizer state loaded",
            source=moments.source,
            age_steps=moments.age_steps,
            about="protocol",
            **place,
        )
        return moments

    def _run[T](self, coroutine: Coroutine[Any, Any, T], seconds: float | None = None) -> T:
        """Runs a coroutine on the network thread; raises the transport's error if that fails."""
        waiting = self.submit(coroutine)
        self._waiting = waiting
        # The transport may have failed before its callback could see this future.
        if self._running.done():
            waiting.cancel()
        try:
            return self._result(waiting, seconds)
        except CancelledError:
            _raise_failure(self._running)
            raise
        finally:
            self._waiting = Future()  # its result may be a whole model

    def _result[T](self, future: Future[T], seconds: float | None) -> T:
        """Waits for a future's result. Raises TimeoutError after `seconds`, and cancels it."""
        try:
            self.host.wait(future, seconds)
            return future.result(0)
        finally:
            future.cancel()


def _raise_failure(running: Future[None]) -> None:
    """Raises the error that ended the transport, unwrapped from its exception groups."""
    error = None if running.cancelled() else running.exception()
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    raise error or TransientError("the connection to the run was closed")
