"""Runs the leader's long commands as jobs, beside the loop that writes the tape.

Merges, snapshots and the final digest are computed by `compute_commands` in a thread, or by a
merger; deletions are in `decodiloco.retention`. Each job gives an `EventDraft` once its blobs are
durable. Transient store errors are retried, and a job whose command is no longer pending is
cancelled. A merge that waits for a blob blocks no other.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from functools import partial

from decodiloco.connect.backends import Backends
from decodiloco.connect.retries import DenialLimit
from decodiloco.connect.waits import Waits
from decodiloco.errors import BlobMissing, StoreDenied, StoreUnreachable, VersionLost
from decodiloco.merge.compute_slots import (
    CONCURRENT_MERGES_MAX,
    WAITING_JOBS_MAX,
    ComputeSlots,
)
from decodiloco.merge.order import VersionName
from decodiloco.merge.storing import store_version
from decodiloco.merge.versions import VersionReader
from decodiloco.protocol import draft_events
from decodiloco.protocol.commands import (
    CloseRun,
    Command,
    MergeFragment,
    RaiseHorizon,
    StoreSnapshot,
    StoreVersion,
    SweepStore,
)
from decodiloco.protocol.draft_events import EventDraft
from decodiloco.protocol.merge_input import merge_order
from decodiloco.protocol.state import RunState
from decodiloco.retention.jobs import RetentionJobs
from decodiloco.syncer.compute_commands import ComputeCommand, execute
from decodiloco.syncer.merger_client import MergerClient
from streams.errors import Failure, ServerUnreachable
from streams.times import doubling_pauses

# For a store that does not answer; doubled from 0.2 s; then: the command is retried.
STORE_RETRY_SECONDS_MAX = 10.0

RetentionCommand = RaiseHorizon | SweepStore
LongCommand = ComputeCommand | StoreVersion | RetentionCommand


class CommandRunner:
    """Runs one job per command key; at most CONCURRENT_MERGES_MAX compute at a time.

    Merges go to the run's mergers if there are any, and then do not count against that limit.
    """

    def __init__(
        self,
        backends: Backends,
        done: Callable[[str, EventDraft], None],
        mergers: MergerClient | None = None,
        waits: Waits | None = None,
        versions: VersionReader | None = None,
    ) -> None:
        self._backends = backends
        self._log = backends.host.logger("syncer")
        self._mergers = mergers
        self._waits = waits or Waits("syncer", backends.host)
        self._on_done = done
        self._versions = versions or VersionReader(backends.store, host=backends.host)
        self._jobs: dict[str, asyncio.Task[None]] = {}  # by the command's key
        self._slots = ComputeSlots(CONCURRENT_MERGES_MAX, backends.host)
        self._pool = backends.host.executor(CONCURRENT_MERGES_MAX + WAITING_JOBS_MAX, "merge")
        self._retention = RetentionJobs(backends, self._in_thread, self._slots.raise_if_closed)
        self._has_failed_to_delete = False  # so that it is logged once

    def reconcile(self, state: RunState, commands: tuple[Command, ...]) -> None:
        """Starts jobs for new commands and cancels those that are no longer pending."""
        wanted = {command.key: command for command in commands if isinstance(command, LongCommand)}
        for key in [key for key in self._jobs if key not in wanted]:
            self._jobs.pop(key).cancel()
        for key, command in wanted.items():
            if key not in self._jobs:
                self._jobs[key] = asyncio.create_task(self._run_command(state, command), name=key)

    def forget(self, key: str) -> None:
        """Drops a job whose draft was handled. If its command is still pending, it runs again."""
        self._jobs.pop(key, None)

    def raise_failures(self) -> None:
        """Raises the error of the first failed job."""
        for key, job in list(self._jobs.items()):
            if job.done() and not job.cancelled():
                error = job.exception()
                if error is not None:
                    del self._jobs[key]
                    raise error

    async def close(self) -> None:
        """Cancels all jobs. Running threads finish, but their results are not recorded."""
        jobs = list(self._jobs.values())
        self._jobs.clear()
        for job in jobs:
            job.cancel()
        self._slots.close()
        await asyncio.gather(*jobs, return_exceptions=True)
        self._pool.shutdown(wait=False, cancel_futures=True)

    async def _run_command(self, state: RunState, command: LongCommand) -> None:
        """Runs one job and hands its draft to `done`. An error stays for `raise_failures`."""
        try:
            draft = await self._retry(state, command)
        except Failure as error:
            if isinstance(command, RetentionCommand):
                # Extra blobs do no harm: the run continues, and the next leader retries.
                self._log_retention_failure(command, error)
            elif isinstance(error, VersionLost):
                raise BlobMissing(
                    f"{error}; copy it back from a backup, or fork the run from an earlier merge. "
                    "`decodiloco verify` says which merges are lost"
                ) from None
            else:
                raise
        else:
            self._waits.end(command.key)
            self._on_done(command.key, draft)
        finally:
            self._waits.abandon(command.key)

    async def _retry(self, state: RunState, command: LongCommand) -> EventDraft:
        """Attempts a command until store and tape answer.

        A denial by the store is retried for `orphan_seconds_max`; for retention, without a limit.
        """
        denial = DenialLimit(self._backends.host.monotonic, state.config.times.orphan_seconds_max)
        pauses = doubling_pauses(0.2, STORE_RETRY_SECONDS_MAX)
        was_denied = False
        while True:
            try:
                return await self._attempt(state, command)
            except (StoreUnreachable, StoreDenied, ServerUnreachable) as error:
                self._log.debug("server unreachable; retrying", command=command.key)
                if isinstance(error, StoreDenied) and isinstance(command, RetentionCommand):
                    self._waits.abandon(command.key)  # the run does not wait for retention
                    if not was_denied:
                        self._log_retention_failure(command, error)
                    was_denied = True
                else:
                    denial.check(error)
                    what = "tape" if isinstance(error, ServerUnreachable) else "store"
                    self._waits.begin(what, str(error), command.key)
            await asyncio.sleep(next(pauses))

    async def _attempt(self, state: RunState, command: LongCommand) -> EventDraft:
        """Carries out a command once. Cases that do not return are computed in a thread."""
        match command:
            case RaiseHorizon():
                return draft_events.from_horizon(
                    command, await self._retention.raise_horizon(state)
                )
            case SweepStore():
                return draft_events.from_sweep(command, *await self._retention.sweep(state))
            case StoreVersion():
                await self._delete_replaced(state, command, [command.fragment])
                await self._store_version(state.version_name(command.fragment, command.version))
                return draft_events.from_stored_version(command)
            case CloseRun():
                await self._delete_replaced(state, command, range(len(state.fragments)))
                await self._retention.saved.remove(state)
            case MergeFragment() if self._mergers is not None:
                clock = self._backends.host.monotonic
                began = clock()
                result = await self._mergers.merge(merge_order(state, command.round))
                if result is not None:  # else the merge must run locally
                    return draft_events.from_merge(command, result, clock() - began)
        return await self._in_thread(partial(self._run_in_thread, state, command))

    async def _store_version(self, version: VersionName) -> None:
        """Stores a whole version, through a merger unless this process holds it or none can."""

        def is_in_store() -> bool:
            size = self._backends.store.size
            return all(size(key) == manifest.bytes for key, manifest in version.state_blobs)

        mergers = None if self._versions.held(version) else self._mergers
        is_stored_by_merger = mergers is not None and await mergers.store(version)
        # Deletions will rely on the version, so a merger's word is checked against the store.
        if is_stored_by_merger and await self._in_thread(is_in_store):
            return
        await self._in_thread(partial(store_version, version, self._versions))

    async def _delete_replaced(
        self, state: RunState, command: LongCommand, fragments: Iterable[int]
    ) -> None:
        """Deletes the stored versions that newer ones have replaced.

        The run does not wait for a deletion that is refused: a later sweep repeats it.
        """
        try:
            await self._retention.delete_replaced(state, fragments)
        except StoreUnreachable, ServerUnreachable:
            raise
        except Failure as error:
            if not self._has_failed_to_delete:
                self._log_retention_failure(command, error)
            self._has_failed_to_delete = True

    async def _in_thread[T](self, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._pool, work)

    def _log_retention_failure(self, command: LongCommand, error: Failure) -> None:
        self._log.error(
            "retention failed; blobs were not deleted", command=command.key, error=str(error)
        )

    def _run_in_thread(self, state: RunState, command: ComputeCommand) -> EventDraft:
        """Computes a command in this thread; all except snapshots first wait for a slot."""
        # A snapshot that waited behind a cycle of merges would delay the horizon by as much.
        with nullcontext() if type(command) is StoreSnapshot else self._slots:
            sleep = self._slots.sleep_without_slot
            return execute(self._backends, state, command, sleep, self._versions)
