"""Runs long commands in threads: merges, snapshots, retention and the final model digest.

Each returns an event draft once its blobs are durable. Transient store errors are retried, and a
command that is no longer pending is cancelled. A merge that waits for a blob blocks no other.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from functools import partial

import numpy as np

from decodiloco.backends import Backends
from decodiloco.config.times import STORE_RETRY_SECONDS_MAX
from decodiloco.errors import StoreDenied, StoreUnreachable
from decodiloco.health.waits import DenialLimit, Waits
from decodiloco.merge.compute_slots import WAITING_JOBS_MAX, ComputeSlots
from decodiloco.merge.merge_and_store import merge_and_store
from decodiloco.merge.model_digest import model_digest
from decodiloco.store.keys import global_key, snapshot_key
from decodiloco.store.small_blobs import put_small
from decodiloco.store.tensors import open_tensors
from decodiloco.syncer import draft_events
from decodiloco.syncer.batches import EventDraft
from decodiloco.syncer.commands import CloseRun, Command, MergeFragment, StoreSnapshot, merge_order
from decodiloco.syncer.merger_client import MergerClient
from decodiloco.syncer.retention_jobs import RetentionCommand, execute_retention, read_needed_events
from decodiloco.syncer.snapshot import encode_state
from decodiloco.syncer.state import RunState
from streams.errors import Failure, ServerUnreachable

ComputeCommand = MergeFragment | StoreSnapshot | CloseRun
LongCommand = ComputeCommand | RetentionCommand


class CommandRunner:
    """Runs one job per command key; at most `jobs` compute at a time.

    Merges go to the run's mergers if there are any, and then do not count against that limit.
    """

    def __init__(
        self,
        backends: Backends,
        jobs: int,
        done: Callable[[str, EventDraft], None],
        mergers: MergerClient | None = None,
        waits: Waits | None = None,
    ) -> None:
        self._backends = backends
        self._log = backends.host.logger("syncer")
        self._mergers = mergers
        self._waits = waits or Waits("syncer", backends.host)
        self._on_done = done
        self._jobs: dict[str, asyncio.Task[None]] = {}
        self._slots = ComputeSlots(jobs, backends.host)
        self._pool = backends.host.executor(jobs + WAITING_JOBS_MAX, "merge")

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
        try:
            draft = await self._retry(state, command)
        except Failure as error:
            if not isinstance(command, RetentionCommand):
                raise
            # Extra blobs do no harm: the run continues, and the next leader retries.
            self._log_retention_failure(command, error)
        else:
            self._waits.end(command.key)
            self._on_done(command.key, draft)
        finally:
            self._waits.abandon(command.key)

    async def _retry(self, state: RunState, command: LongCommand) -> EventDraft:
        """Retries while a server fails; a denial that stalls the run, for `orphan_seconds_max`."""
        denial = DenialLimit(self._backends.host.monotonic, state.config.times.orphan_seconds_max)
        pause_seconds, was_denied = 0.2, False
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
            await asyncio.sleep(pause_seconds)
            pause_seconds = min(2 * pause_seconds, STORE_RETRY_SECONDS_MAX)

    async def _attempt(self, state: RunState, command: LongCommand) -> EventDraft:
        if isinstance(command, RetentionCommand):
            return await self._run_retention(state, command)
        remote = await self._merge_remotely(state, command)
        if remote is not None:
            return remote
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._pool, self._run_in_thread, state, command)

    def _log_retention_failure(self, command: RetentionCommand, error: Failure) -> None:
        self._log.error(
            "retention failed; blobs were not deleted", command=command.key, error=str(error)
        )

    async def _merge_remotely(self, state: RunState, command: LongCommand) -> EventDraft | None:
        """The draft of a merger's result, or None if the command must run locally."""
        if self._mergers is None or not isinstance(command, MergeFragment):
            return None
        began = self._backends.host.monotonic()
        result = await self._mergers.merge(merge_order(state, command.round))
        if result is None:
            return None
        return draft_events.from_merge(command, result, self._backends.host.monotonic() - began)

    async def _run_retention(self, state: RunState, command: RetentionCommand) -> EventDraft:
        events = await read_needed_events(self._backends, state, command)
        work = partial(
            execute_retention,
            self._backends.store,
            state,
            command,
            events,
            self._slots.raise_if_closed,
        )
        return await asyncio.get_running_loop().run_in_executor(self._pool, work)

    def _run_in_thread(self, state: RunState, command: ComputeCommand) -> EventDraft:
        with self._slots as slots:
            return execute(self._backends, state, command, slots.sleep_without_slot)


def execute(
    backends: Backends,
    state: RunState,
    command: ComputeCommand,
    sleep: Callable[[float], None],
) -> EventDraft:
    """Runs a command in this thread; its blobs are stored when it returns.

    `sleep(seconds)` is called between attempts to read a missing blob.
    """
    match command:
        case MergeFragment():
            return _merge(backends, state, command, sleep)
        case StoreSnapshot():
            payload = encode_state(state)
            manifest = put_small(
                backends.store, lambda m: snapshot_key(state.run, state.position, m), payload
            )
            return draft_events.from_snapshot(state.position, manifest)
        case CloseRun():
            digest = model_digest(state.layout, newest_tensors(backends, state))
            return draft_events.while_pending(
                command, draft_events.from_close(state.versions, digest)
            )


def _merge(
    backends: Backends, state: RunState, command: MergeFragment, sleep: Callable[[float], None]
) -> EventDraft:
    began = backends.host.monotonic()
    result = merge_and_store(merge_order(state, command.round), backends.store, sleep=sleep)
    return draft_events.from_merge(command, result, backends.host.monotonic() - began)


def newest_tensors(backends: Backends, state: RunState) -> Iterator[tuple[str, np.ndarray]]:
    """Every tensor's newest merged value, fragment by fragment."""
    for fragment, merged in enumerate(state.fragments):
        key = global_key(state.run, fragment, merged.version, merged.parameters)
        blob = open_tensors(backends.store, key, merged.parameters)
        for name in blob.names:
            yield name, blob.read(name)
