"""The loop of `replay verify --follow`: runs checks in threads, takes results in tape order.

Reading pauses while checks are behind, which bounds memory.

`ShadowSyncer` is a read-only shadow of the syncer: it folds records and returns the blob checks
that they need. The caller supplies the records and runs the checks. Memory is bounded for any
length of run.

`start_shadow` starts a follower at the opening or at a snapshot.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field, replace
from functools import partial

from decodiloco.connect.run_connection import check_reader_key, connect_server
from decodiloco.errors import StoreDenied, StoreUnreachable
from decodiloco.health.waits import retry_denied
from decodiloco.merge.self_test import self_test
from decodiloco.merge.versions import VersionReader
from decodiloco.process.logs import get_logger
from decodiloco.process.signals import stop_on_signal
from decodiloco.protocol.commands import StoreSnapshot, pending_commands
from decodiloco.protocol.machine import initial_state
from decodiloco.protocol.state import RunState
from decodiloco.store.blobs import BlobStore
from decodiloco.store.run.opening import Opening
from decodiloco.syncer.stored_states import newest_stored_state
from replay.errors import BlobGone, NotReached
from replay.state.checked_fold import FoldedEvent, next_state
from replay.state.rebuild import opening_event, read_opening
from replay.tape.horizon import NO_HORIZON
from replay.tape.source import TapeSource
from replay.times import QUIET_SECONDS
from replay.verify.check_pool import CheckPool, check_horizon, difference_from
from replay.verify.event_blobs import BlobCheck, CheckContext, TapeSurvey, blob_checks
from replay.verify.event_checks import EventChecker
from replay.verify.live_report import FollowResult, Lag, format_lag, make_alarm
from streams.envelope import Envelope
from streams.errors import Corrupt, ServerUnreachable, TransientError
from streams.events import DeltaOffered, RunOpened, SnapshotStored, SyncerTookOver
from streams.tape import BATCH_MAX, Tape

LAG_SECONDS = 1.0  # for the next lag measurement; then: the tape's last position is requested
BEHIND_SECONDS = 10.0  # for a live verifier to check an event; then: it reports falling behind
SHADOW_STATUS_SECONDS = 30.0  # for a live verifier's next status line; then: it is printed
SHADOW_STORE_SECONDS = 1.0  # for an unreachable store; then: a live verifier retries its check
RUNNING_EVENTS_MAX = 10 * BATCH_MAX

STATES_MAX = 4096
"""States to keep while a snapshot is pending: the syncer may store any of them."""

MERGES_MAX = 10_000
"""Merges whose versions are remembered, to check evaluations that arrive later."""

CLIENT = "replay follow"


@dataclass(frozen=True, slots=True)
class FollowOutput:
    """Callbacks for notes and, on a terminal, for a status line every LAG_SECONDS."""

    note: Callable[[str], None]
    status: Callable[[str], None] | None = None


class LiveVerifier:
    """Follows one live run to its close, its first difference, or `stop`.

    Continues across server and store outages, takeovers, and periods without a leader.
    """

    def __init__(
        self, tape: Tape, shadow: ShadowSyncer, threads: int, output: FollowOutput
    ) -> None:
        self.stop = asyncio.Event()
        self.result = FollowResult(tape.run, first=shadow.state.position + 1)
        self.result.position = shadow.state.position
        self._tape = tape
        self._shadow = shadow
        self._output = output
        self._arrivals: asyncio.Queue[Envelope] = asyncio.Queue(BATCH_MAX)
        self._wakeup = asyncio.Event()
        self._running: deque[PendingChecks] = deque()
        self._difference: tuple[Corrupt, Envelope | None] | None = None
        self._is_stopping = threading.Event()
        self._is_store_down = False
        self._lag = Lag()
        self._pool = CheckPool(threads)

    async def run(self) -> FollowResult:
        """Raises TransientError if the tape cannot be read, RulesUnknown for unknown rules."""
        reader = asyncio.create_task(self._read(), name="follow the tape")
        tasks = [
            reader,
            asyncio.create_task(self._measure_lag(), name="measure the lag"),
            asyncio.create_task(self.stop.wait(), name="wait to be stopped"),
        ]
        for task in tasks:
            task.add_done_callback(lambda _: self._wakeup.set())
        try:
            await self._check(reader)
        finally:
            self._is_stopping.set()
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            await asyncio.to_thread(self._pool.close)
        return self.result

    async def _check(self, reader: asyncio.Task[None]) -> None:
        arrival_seconds = time.monotonic()
        while not self.stop.is_set():
            self._wakeup.clear()
            self._collect_results()
            if self._difference is not None:
                if not self._running:  # all earlier events passed
                    await self._check_horizon(self._difference[0])
                    self._raise_alarm(*self._difference)
                    return
            elif not self._arrivals.empty() and self._has_capacity():
                arrival_seconds = time.monotonic()
                await self._fold_arrivals()
                continue
            elif reader.done() and self._arrivals.empty() and not self._running:
                self._handle_reader_end(reader)
                continue
            quiet_seconds = time.monotonic() - arrival_seconds
            if self._is_over(quiet_seconds):
                self._finish()
                return
            await self._wait_for_wakeup(QUIET_SECONDS - quiet_seconds)

    def _has_capacity(self) -> bool:
        """Whether running checks, and events that wait for them, are below their limits."""
        return not self._pool.is_full() and len(self._running) < RUNNING_EVENTS_MAX

    async def _fold_arrivals(self) -> None:
        """Folds the queued records and starts their checks."""
        records = [self._arrivals.get_nowait()]
        while not self._arrivals.empty() and len(records) < BATCH_MAX:
            records.append(self._arrivals.get_nowait())
        folded = await asyncio.to_thread(self._shadow.fold, records)
        self.result.unchecked_snapshots = self._shadow.unchecked_snapshots
        self._running.extend(folded.pending)
        loop = asyncio.get_running_loop()
        for check in (check for pending in folded.pending for check in pending.checks):
            future = self._pool.submit(replace(check, run=partial(self._run_check, check)))
            future.add_done_callback(lambda _: loop.call_soon_threadsafe(self._wakeup.set))
        if folded.error is not None:
            self._difference = folded.error, folded.failed_at

    def _run_check(self, check: BlobCheck) -> int:
        """Returns the bytes checked. Retries while the store is unavailable."""
        while True:
            try:
                size_bytes = check.run()
            except (StoreUnreachable, StoreDenied) as error:
                if not self._is_store_down:
                    self._is_store_down = True
                    self._output.note(f"waiting for the store: {error}")
                if self._is_stopping.wait(SHADOW_STORE_SECONDS):
                    raise
                continue
            if self._is_store_down:
                self._is_store_down = False
                self._output.note("the store answers again")
            return size_bytes

    def _collect_results(self) -> None:
        """Takes the results of the oldest events whose checks have all finished."""
        result, pool, failed = self.result, self._pool, None
        try:
            pool.collect_ready()
        except Corrupt as error:
            failed = error
        result.merges_checked, result.bytes_checked = pool.merges_checked, pool.bytes_checked
        while self._running and pool.has_passed(self._running[0].envelope.position):
            passed = self._running.popleft()
            result.events += 1
            result.checkpoints_deleted = self._shadow.deleted.count
            result.takeovers += isinstance(passed.envelope.event, SyncerTookOver)
            result.position, result.step = passed.envelope.position, passed.step
        if failed is not None:
            self._difference = failed, self._running[0].envelope
            self._running.clear()

    def _handle_reader_end(self, reader: asyncio.Task[None]) -> None:
        """Records the reader's error as a difference if the tape is corrupt; else raises it."""
        try:
            reader.result()
        except Corrupt as error:
            self._difference = error, None
            return
        raise AssertionError("the tape subscription ended without an error")

    async def _check_horizon(self, error: Corrupt) -> None:
        """Raises BeyondHorizon if retention deleted a blob before it was checked.

        A difference in readable data remains a difference, even below the horizon.
        """
        if not isinstance(error, BlobGone):
            return
        horizon = NO_HORIZON
        with suppress(TransientError, Corrupt):
            after = self.result.position
            while records := await self._tape.read(after):
                for record in records:
                    after, horizon = record.position, horizon.after(record)
        check_horizon(self.result.run, error, horizon)

    def _is_over(self, quiet_seconds: float) -> bool:
        """Whether the run is closed, and all learners have left or the tape is quiet.

        After RunClosed, learners still report the digest of their final model.
        """
        state = self._shadow.state
        if state.closed is None or self._running or not self._arrivals.empty():
            return False
        return not state.live_learners or quiet_seconds >= QUIET_SECONDS

    def _finish(self) -> None:
        try:
            self._shadow.check_tokens()
        except Corrupt as error:
            self._raise_alarm(error, None)
            return
        self.result.ended = "closed"

    def _raise_alarm(self, error: Corrupt, envelope: Envelope | None) -> None:
        found = difference_from(error)
        where = envelope or found.position
        alarm = make_alarm(self.result.run, found.what, where, found.key, time.time())
        self.result.alarm = alarm
        self.result.ended = "alarm"

    async def _wait_for_wakeup(self, seconds: float) -> None:
        """Waits for anything new; once the run is closed and checked, at most `seconds`."""
        ends = self._shadow.state.closed is not None and not self._running
        with suppress(TimeoutError):
            async with asyncio.timeout(max(0.01, seconds) if ends else None):
                await self._wakeup.wait()

    async def _read(self) -> None:
        async with aclosing(self._tape.follow(self._shadow.state.position)) as records:
            async for envelope in records:
                await self._arrivals.put(envelope)
                self._wakeup.set()

    async def _measure_lag(self) -> None:
        """Reports the lag periodically, and once each on falling behind and on catching up."""
        noted_seconds, is_late, is_down = time.monotonic(), False, False
        while True:
            try:
                last = await self._tape.last()
            except ServerUnreachable as error:
                if not is_down:
                    self._output.note(f"waiting for the server: {error}")
                is_down = True
            else:
                if is_down:
                    self._output.note("the server answers again")
                is_down = False
                self._lag.record_end(last, time.monotonic())
            now_seconds = time.monotonic()
            events, seconds = self._lag.behind(self.result.position, now_seconds)
            self.result.lag_events_max = max(self.result.lag_events_max, events)
            self.result.lag_seconds_max = max(self.result.lag_seconds_max, seconds)
            line = format_lag(self.result, events, seconds)
            if self._output.status is not None:
                self._output.status(line)
            has_changed = seconds < LAG_SECONDS if is_late else seconds > BEHIND_SECONDS
            if has_changed:
                is_late = not is_late
                self._output.note(("falling behind: " if is_late else "caught up: ") + line)
            elif (
                self._output.status is None and now_seconds - noted_seconds >= SHADOW_STATUS_SECONDS
            ):
                noted_seconds = now_seconds
                self._output.note(line)
            await asyncio.sleep(LAG_SECONDS)


@dataclass(frozen=True, slots=True)
class PendingChecks:
    """A folded event and its blob checks."""

    envelope: Envelope
    step: int
    checks: tuple[BlobCheck, ...]


@dataclass(slots=True)
class FoldResult:
    """The checks of a batch, up to the record `failed_at` that raised `error`, if any."""

    pending: list[PendingChecks] = field(default_factory=list)
    error: Corrupt | None = None
    failed_at: Envelope | None = None


class ShadowSyncer:
    """Folds a tape from a snapshot's `state`, or from the start.

    All events are checked; blobs only from position `first` on.
    """

    def __init__(
        self, store: BlobStore, opening: Opening, state: RunState | None = None, first: int = 1
    ) -> None:
        self.state = initial_state(opening) if state is None else state
        self.unchecked_snapshots = 0
        self._first = first
        self._context = CheckContext(store, opening, TapeSurvey(), VersionReader(store))
        self.deleted = self._context.survey.deleted
        answer = self_test()
        self._event_checker = (
            EventChecker.from_state(answer, state) if state else EventChecker(answer)
        )
        self._states: deque[RunState] = deque(maxlen=STATES_MAX)

    def fold(self, records: Sequence[Envelope]) -> FoldResult:
        """Folds the next records, up to the first invalid one."""
        folded = FoldResult()
        for envelope in records:
            try:
                folded.pending.append(self._fold_one(envelope))
            except Corrupt as error:
                folded.error, folded.failed_at = error, envelope
                break
        return folded

    def check_tokens(self) -> None:
        """Raises Differs when the tokens of a learner do not add up."""
        self._event_checker.token_accounts(self.state)

    def _fold_one(self, envelope: Envelope) -> PendingChecks:
        before = self.state
        self._event_checker.trim(before, MERGES_MAX)
        self._event_checker.check(before, envelope)
        self.state = next_state(before, envelope)
        checks = self._checks(FoldedEvent(before, envelope, self.state))
        self._keep_states()
        return PendingChecks(envelope, self.state.step, checks)

    def _checks(self, folded: FoldedEvent) -> tuple[BlobCheck, ...]:
        """An event's blob checks. A delta is read only once, by the merge that uses it."""
        event = folded.envelope.event
        if folded.envelope.position < self._first or isinstance(event, DeltaOffered):
            return ()
        states: dict[int, RunState] = {}
        if isinstance(event, SnapshotStored):
            states = {state.position: state for state in self._states}
            if event.position not in states:
                self.unchecked_snapshots += 1
                return ()
        return tuple(blob_checks(folded, self._context, states))

    def _keep_states(self) -> None:
        """Keeps every state while a snapshot is pending."""
        if any(isinstance(command, StoreSnapshot) for command in pending_commands(self.state)):
            self._states.append(self.state)
        else:
            self._states.clear()


async def verify_live(
    source: TapeSource, start: str, threads: int, output: FollowOutput
) -> FollowResult:
    """Verifies a live run from `--from` on, until its close, a difference or a signal."""
    assert source.address is not None
    check_reader_key(source.address.nats, needs_all=True)
    stop = asyncio.Event()
    stop_on_signal(stop.set)
    async with await connect_server(source.address, CLIENT) as connection:
        tape = connection.tape(source.run)
        records = await tape.read(0, 1)
        opened = opening_event(records[0] if records else None, source)
        store = await asyncio.to_thread(source.open_store, opened)
        try:
            first = await parse_first(tape, start)
            shadow = await start_shadow(tape, store, opened, first, output.note)
            verifier = LiveVerifier(tape, shadow, threads, output)
            verifier.stop = stop
            return await verifier.run()
        finally:
            await asyncio.to_thread(store.close)


async def parse_first(tape: Tape, start: str) -> int:
    """The position that `--from` means; `now` is the next one that will be written."""
    last = await tape.last()
    if start == "now":
        return last + 1
    if not start.isdecimal() or not 1 <= int(start) <= 2**53:
        raise NotReached(f"--from {start!r}: expected a position >= 1, or now")
    if int(start) > last + 1:
        raise NotReached(f"--from {start}: the tape of run {tape.run} ends at position {last}")
    return int(start)


async def start_shadow(
    tape: Tape, store: BlobStore, opened: RunOpened, first: int, note: Callable[[str], None]
) -> ShadowSyncer:
    """A shadow syncer that checks blobs from position `first` on."""
    load = partial(_load_shadow, tape, store, opened, first, note)
    return await retry_denied(load, get_logger("verifier"))


async def _load_shadow(
    tape: Tape, store: BlobStore, opened: RunOpened, first: int, note: Callable[[str], None]
) -> ShadowSyncer:
    opening = await asyncio.to_thread(read_opening, store, opened)
    end = first + BATCH_MAX  # SnapshotStored comes a little after the snapshot's own position
    state = await newest_stored_state(tape, store, opening, end, first, note) if first > 1 else None
    if state is not None:
        note(
            f"beginning at the snapshot of position {state.position}, which is trusted; "
            f"blobs are checked from position {first} on"
        )
    return await asyncio.to_thread(ShadowSyncer, store, opening, state, first)
