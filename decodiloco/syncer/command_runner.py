"""Runs long commands in threads: merges, snapshots, retention and the final model digest.

Each returns an event draft once its blobs are durable. Transient store errors are retried, and a
command that is no longer pending is cancelled. A merge that waits for a blob blocks no other.

`MergerClient` is the leader's client for mergers: the I/O around `MergeRequest`. Mergers are
discovered by their heartbeats and polled until they finish. If one fails or falls silent, the next
is tried; if none is left, the syncer merges locally. The tape does not record who merged, because
the result is bit-identical.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from contextlib import nullcontext
from functools import partial

import numpy as np

from decodiloco.config import HereConfig, TimesConfig
from decodiloco.connect.backends import Backends
from decodiloco.errors import BlobCorrupt, BlobMissing, StoreDenied, StoreUnreachable
from decodiloco.health.liveness import Liveness
from decodiloco.health.waits import DenialLimit, Waits
from decodiloco.merge.compute_slots import (
    CONCURRENT_MERGES_MAX,
    WAITING_JOBS_MAX,
    ComputeSlots,
    merge_threads,
)
from decodiloco.merge.fragment import WrittenVersions, cache_bytes, merge_and_store
from decodiloco.merge.model_digest import model_digest
from decodiloco.merge.order import MergeOrder
from decodiloco.merger.request import AskLater, MergeFailed, MergeRequest, MergeResult
from decodiloco.process.host import Host
from decodiloco.protocol import draft_events
from decodiloco.protocol.commands import (
    CloseRun,
    Command,
    MergeFragment,
    RaiseHorizon,
    StoreSnapshot,
    SweepStore,
    merge_order,
)
from decodiloco.protocol.draft_events import EventDraft
from decodiloco.protocol.snapshot import encode_state
from decodiloco.protocol.state import RunState
from decodiloco.rules_versions import rules_of
from decodiloco.store.blobs import BlobStore, put_small
from decodiloco.store.formats.tensors import open_tensors
from decodiloco.store.keys import (
    global_key,
    outer_key,
    prefixes_of,
    report_key,
    residual_key,
    snapshot_key,
)
from decodiloco.store.run.retention import (
    OlderStates,
    PositionedBlobEvent,
    RetainedVersions,
    abandoned_deltas,
    deletable_blobs,
    positions_kept,
)
from decodiloco.store.run.sweep import delete_blobs, read_blob_events
from decodiloco.syncer.follower import read_snapshot
from streams.calls import CALL_BYTES_MAX, Calls
from streams.errors import Failure, ServerUnreachable, TransientError
from streams.event_parts import KEPT_MAX
from streams.manifest import Manifest
from streams.times import doubling_pauses

# For a store that does not answer; doubled from 0.2 s; then: the command is retried.
STORE_RETRY_SECONDS_MAX = 10.0

RetentionCommand = RaiseHorizon | SweepStore
ComputeCommand = MergeFragment | StoreSnapshot | CloseRun
LongCommand = ComputeCommand | RetentionCommand


async def read_needed_events(
    backends: Backends, state: RunState, command: RetentionCommand
) -> list[PositionedBlobEvent]:
    """Reads the events that a command needs; runs on the event loop, before its thread starts."""
    horizon = state.retention.horizon
    if isinstance(command, RaiseHorizon):
        kept = horizon.kept if horizon else ()
        after = horizon.position if horizon else 0
        return await read_blob_events(backends.tape, kept, after, command.position)
    assert horizon is not None
    return await read_blob_events(backends.tape, horizon.kept_before, horizon.after, state.position)


def execute_retention(
    store: BlobStore,
    state: RunState,
    command: RetentionCommand,
    events: Collection[PositionedBlobEvent],
    check: Callable[[], None],
) -> EventDraft:
    """Runs a retention command in this thread; `check` may raise to abort a sweep.

    No blob is deleted before the HorizonRaised event is folded. The horizon moves only to a
    snapshot that is readable and whose parameters and momentum are in the store.
    """
    if isinstance(command, RaiseHorizon):
        return raise_horizon(store, state, command, events)
    return draft_events.from_sweep(command, *sweep_below_horizon(store, state, events, check))


def sweep_below_horizon(
    store: BlobStore,
    state: RunState,
    events: Collection[PositionedBlobEvent],
    check: Callable[[], None],
) -> tuple[int, int]:
    """Deletes what the horizon has released. Returns the blobs and bytes for `StoreSwept`."""
    horizon = state.retention.horizon
    assert horizon is not None
    deletable = deletable_blobs(state.run, events, horizon.position, horizon.kept)
    delete_blobs(store, [key for key, _ in deletable], check)
    # Not counted: readers subtract StoreSwept from the sizes in events, and no event has these.
    listed, ended = store.keys(prefixes_of(state.run)["delta"]), _ended_incarnations(state)
    delete_blobs(store, abandoned_deltas(state.run, listed, events, horizon.position, ended), check)
    if state.config.retention.checkpoints_kept:  # most were deleted when they were superseded
        prefix = prefixes_of(state.run)["checkpoint"]
        deletable = tuple(each for each in deletable if not each[0].startswith(prefix))
    return len(deletable), sum(manifest.bytes for _, manifest in deletable)


def raise_horizon(
    store: BlobStore,
    state: RunState,
    command: RaiseHorizon,
    events: Collection[PositionedBlobEvent],
) -> EventDraft:
    """Checks the snapshot and the inputs of the merges after it, and lists the events to keep.

    Raises BlobMissing or BlobCorrupt if a blob does not match its manifest.
    """
    snapshot = state.retention.next
    assert snapshot is not None and snapshot.position == command.position
    at_horizon = read_snapshot(store, state.opening, snapshot.position, snapshot.manifest)
    for key, manifest in _merge_input_blobs(at_horizon):
        if store.size(key) != manifest.bytes:
            raise BlobMissing(f"blob {key}, which the new horizon needs, is missing or incomplete")
    retained = RetainedVersions(frozenset(at_horizon.offers), at_horizon.versions, state.versions)
    kept = positions_kept(events, command.position, retained)
    kept = with_older_states(kept, state, events, command.position, state.step)
    if len(kept) > KEPT_MAX:
        advice = "; free some with `decodiloco retain --unpin MERGE`" if command.pins else ""
        raise BlobCorrupt(
            f"{len(kept)} events below position {command.position} still need their blobs; "
            f"a horizon can keep at most {KEPT_MAX}{advice}"
        )
    return draft_events.from_horizon(command, snapshot.manifest, kept)


def with_older_states(
    needed: tuple[int, ...],
    state: RunState,
    events: Collection[PositionedBlobEvent],
    horizon: int,
    step: int,
) -> tuple[int, ...]:
    """All positions that a horizon keeps if it is raised at merge `step`."""
    if not rules_of(state.rules).can_be_steered:
        return needed
    best = state.retention.best
    older = OlderStates(events, horizon, state.opening.versions)
    return older.added_to(needed, state.config.retention, best[0] if best else None, step)


def _ended_incarnations(state: RunState) -> dict[str, int]:
    """By learner, the position up to which its incarnations have ended. A lost one may return."""
    return {
        name: each.incarnation if each.status in ("left", "quarantined") else each.incarnation - 1
        for name, each in state.learners.items()
    }


def _merge_input_blobs(state: RunState) -> Iterator[tuple[str, Manifest]]:
    """The blobs of each fragment that its next merge reads."""
    for fragment, merged in enumerate(state.fragments):
        version = merged.version
        yield global_key(state.run, fragment, version, merged.parameters), merged.parameters
        if merged.momentum is not None:
            yield outer_key(state.run, fragment, version, merged.momentum), merged.momentum
        if merged.report is not None:  # the first versions of a fork have momentum, but no report
            yield report_key(state.run, merged.round, merged.report), merged.report
        if merged.residual is not None:
            yield residual_key(state.run, fragment, version, merged.residual), merged.residual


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
        here: HereConfig | None = None,
    ) -> None:
        self._backends = backends
        self._log = backends.host.logger("syncer")
        self._mergers = mergers
        self._waits = waits or Waits("syncer", backends.host)
        self._on_done = done
        self._written = WrittenVersions(backends.store, cache_bytes(here) if here else 0)
        self._threads = merge_threads(here) if here else 1
        self._jobs: dict[str, asyncio.Task[None]] = {}
        self._slots = ComputeSlots(CONCURRENT_MERGES_MAX, backends.host)
        self._pool = backends.host.executor(CONCURRENT_MERGES_MAX + WAITING_JOBS_MAX, "merge")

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
        pauses, was_denied = doubling_pauses(0.2, STORE_RETRY_SECONDS_MAX), False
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
        loop, clock = asyncio.get_running_loop(), self._backends.host.monotonic
        if isinstance(command, RetentionCommand):
            events = await read_needed_events(self._backends, state, command)
            store, check = self._backends.store, self._slots.raise_if_closed
            work = partial(execute_retention, store, state, command, events, check)
            return await loop.run_in_executor(self._pool, work)
        if self._mergers is not None and isinstance(command, MergeFragment):
            began = clock()
            result = await self._mergers.merge(merge_order(state, command.round))
            if result is not None:  # else the merge must run locally
                return draft_events.from_merge(command, result, clock() - began)
        return await loop.run_in_executor(self._pool, self._run_in_thread, state, command)

    def _log_retention_failure(self, command: RetentionCommand, error: Failure) -> None:
        self._log.error(
            "retention failed; blobs were not deleted", command=command.key, error=str(error)
        )

    def _run_in_thread(self, state: RunState, command: ComputeCommand) -> EventDraft:
        # A snapshot that waited behind a cycle of merges would delay the horizon by as much.
        with nullcontext(self._slots) if type(command) is StoreSnapshot else self._slots as slots:
            sleep = slots.sleep_without_slot
            return execute(self._backends, state, command, sleep, self._written, self._threads)


def execute(
    backends: Backends,
    state: RunState,
    command: ComputeCommand,
    sleep: Callable[[float], None],
    written: WrittenVersions | None = None,
    threads: int = 1,
) -> EventDraft:
    """Runs a command in this thread; its blobs are stored when it returns.

    `sleep(seconds)` is called between attempts to read a missing blob.
    """
    match command:
        case MergeFragment():
            began, order = backends.host.monotonic(), merge_order(state, command.round)
            result = merge_and_store(order, backends.store, threads, sleep, written)
            return draft_events.from_merge(command, result, backends.host.monotonic() - began)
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


def newest_tensors(backends: Backends, state: RunState) -> Iterator[tuple[str, np.ndarray]]:
    """Every tensor's newest merged value, fragment by fragment."""
    for fragment, merged in enumerate(state.fragments):
        key = global_key(state.run, fragment, merged.version, merged.parameters)
        blob = open_tensors(backends.store, key, merged.parameters)
        for name in blob.names:
            yield name, blob.read(name)


class MergerClient:
    """Distributes merges over the live mergers of a run."""

    def __init__(self, calls: Calls, liveness: Liveness, times: TimesConfig, host: Host) -> None:
        self._calls = calls
        self._liveness = liveness
        self._times = times
        self._clock = host.monotonic
        self._log = host.logger("syncer")
        self._load: Counter[str] = Counter()

    async def merge(self, order: MergeOrder) -> MergeResult | None:
        """Returns a merger's result, or None if the caller must merge locally."""
        if not self._available():
            return None
        request = MergeRequest(order, self._load, self._times.takeover_seconds)
        if request.is_too_large:
            self._log.warning(
                "merge request too large; merging locally",
                round=order.round,
                bytes=len(request.payload),
                bytes_max=CALL_BYTES_MAX,
            )
            return None
        try:
            while name := request.next_merger(self._available(), self._clock()):
                result = await self._poll(name, request)
                if result is not None:
                    return result
        finally:
            request.release_merger()
        if request.tried_mergers:
            self._log.warning(
                "all mergers failed; merging locally",
                round=order.round,
                asked=sorted(request.tried_mergers),
            )
        return None

    def _available(self) -> set[str]:
        return self._liveness.heard_ids("merger", self._times.takeover_seconds)

    async def _poll(self, name: str, request: MergeRequest) -> MergeResult | None:
        """Polls one merger until it finishes; None if it fails or stays silent."""
        while True:
            try:
                payload = await self._calls.call(name, request.payload)
                outcome = request.handle_answer(payload, self._clock())
            except TransientError as error:  # only the call failed; a local merge may still work
                outcome = MergeFailed(str(error))
            if isinstance(outcome, AskLater):
                await asyncio.sleep(outcome.after_seconds)
            elif isinstance(outcome, MergeFailed):
                self._log.warning(
                    "a merger does not merge",
                    merger=name,
                    round=request.order.round,
                    why=outcome.why,
                )
                return None
            else:
                return outcome
