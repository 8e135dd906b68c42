"""The loop of `replay verify --follow`: runs checks in threads, takes results in tape order.

Reading pauses while checks are behind, which bounds memory.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from functools import partial

from decodiloco.connect.run_connection import check_reader_key, connect_server
from decodiloco.errors import StoreDenied, StoreUnreachable
from decodiloco.process.signals import stop_on_signal
from replay.errors import BlobGone, NotReached
from replay.state.rebuild import opening_event
from replay.tape.horizon import NO_HORIZON
from replay.tape.source import TapeSource
from replay.times import QUIET_SECONDS
from replay.verify.check_pool import CheckPool, check_horizon, difference_from
from replay.verify.event_blobs import BlobCheck
from replay.verify.live_report import FollowResult, Lag, format_lag, make_alarm
from replay.verify.shadow_syncer import PendingChecks, ShadowSyncer, start_shadow
from streams.envelope import Envelope
from streams.errors import Corrupt, ServerUnreachable, TransientError
from streams.events import SyncerTookOver
from streams.tape import BATCH_MAX, Tape

LAG_SECONDS = 1.0  # for the next lag measurement; then: the tape's last position is requested
BEHIND_SECONDS = 10.0  # for a live verifier to check an event; then: it reports falling behind
SHADOW_STATUS_SECONDS = 30.0  # for a live verifier's next status line; then: it is printed
SHADOW_STORE_SECONDS = 1.0  # for an unreachable store; then: a live verifier retries its check
RUNNING_EVENTS_MAX = 10 * BATCH_MAX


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
        """Prepares to follow a live tape from where `shadow`, a copy of the syncer's state, is."""
        self.stop = asyncio.Event()
        self.result = FollowResult(tape.run, first=shadow.state.position + 1)
        self.result.position = shadow.state.position
        self._tape = tape
        self._shadow = shadow
        self._output = output
        self._arrivals: asyncio.Queue[Envelope] = asyncio.Queue(BATCH_MAX)
        self._wakeup = asyncio.Event()
        self._running: deque[PendingChecks] = deque()  # events whose blobs are being checked
        self._difference: tuple[Corrupt, Envelope | None] | None = None  # and its record
        self._is_stopping = threading.Event()
        self._is_store_down = False
        self._lag = Lag()
        self._pool = CheckPool(threads)

    async def run(self) -> FollowResult:
        """Verifies the run until it ends, and returns the totals.

        Raises TransientError if the tape cannot be read, RulesUnknown for unknown rules.
        """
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
        """The main loop: checks records as they arrive, until a difference, the end or `stop`.

        Blob checks run in threads. A difference is reported only once all earlier events have
        passed, since one of those may differ too. `reader` is the task that receives the records.
        """
        arrival_seconds = time.monotonic()
        while not self.stop.is_set():
            self._wakeup.clear()
            self._collect_results()
            if self._difference is not None:
                if not self._running:  # all earlier events passed
                    error, envelope = self._difference
                    await self._check_horizon(error)
                    self._raise_alarm(error, envelope)
                    return
            elif not self._arrivals.empty() and self._has_capacity():
                arrival_seconds = time.monotonic()
                await self._fold_arrivals()
                continue
            elif reader.done() and self._is_idle():
                self._handle_reader_end(reader)
                continue
            quiet_seconds = time.monotonic() - arrival_seconds
            if self._is_over(quiet_seconds):
                self._finish()
                return
            await self._wait_for_wakeup(QUIET_SECONDS - quiet_seconds)

    def _is_idle(self) -> bool:
        """Whether every record that has arrived is checked."""
        return self._arrivals.empty() and not self._running

    def _has_capacity(self) -> bool:
        """Whether running checks, and events that wait for them, are below their limits."""
        return not self._pool.is_full() and len(self._running) < RUNNING_EVENTS_MAX

    async def _fold_arrivals(self) -> None:
        """Applies the received records to the state, and starts the checks of their blobs."""
        records = [self._arrivals.get_nowait()]
        while not self._arrivals.empty() and len(records) < BATCH_MAX:
            records.append(self._arrivals.get_nowait())
        folded = await asyncio.to_thread(self._shadow.fold, records)
        self.result.unchecked_snapshots = self._shadow.unchecked_snapshots
        self._running.extend(folded.pending)
        loop = asyncio.get_running_loop()
        for pending in folded.pending:
            for check in pending.checks:
                future = self._pool.submit(replace(check, run=partial(self._run_check, check)))
                future.add_done_callback(lambda _: loop.call_soon_threadsafe(self._wakeup.set))
        if folded.error is not None:
            self._difference = folded.error, folded.failed_at

    def _run_check(self, check: BlobCheck) -> int:
        """Runs a check, retrying while the store is unavailable. Returns the bytes checked."""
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
        """Advances the verified position past the events whose checks have all passed.

        If a check has failed, its event becomes the difference, and later ones no longer matter.
        """
        result = self.result
        pool = self._pool
        failed = None
        try:
            pool.collect_ready()
        except Corrupt as error:
            failed = error
        result.merges_checked = pool.merges_checked
        result.bytes_checked = pool.bytes_checked
        while self._running and pool.has_passed(self._running[0].envelope.position):
            passed = self._running.popleft()
            result.events += 1
            result.checkpoints_deleted = self._shadow.deleted.count
            if isinstance(passed.envelope.event, SyncerTookOver):
                result.takeovers += 1
            result.position = passed.envelope.position
            result.step = passed.step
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
        """Raises BeyondHorizon if a blob is missing only because retention has deleted it.

        A verifier that lags can come too late, which is no difference. To tell, it reads the rest
        of the tape for the newest horizon, the position up to which blobs are deleted.
        """
        if not isinstance(error, BlobGone):
            return
        horizon = NO_HORIZON
        with suppress(TransientError, Corrupt):
            after = self.result.position
            while records := await self._tape.read(after):
                for record in records:
                    after = record.position
                    horizon = horizon.after(record)
        check_horizon(self.result.run, error, horizon)

    def _is_over(self, quiet_seconds: float) -> bool:
        """Whether the run is closed, and all learners have left or the tape is quiet.

        After RunClosed, learners still report the digest of their final model.
        """
        state = self._shadow.state
        if state.closed is None or not self._is_idle():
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
        may_end = self._shadow.state.closed is not None and not self._running
        with suppress(TimeoutError):
            async with asyncio.timeout(max(0.01, seconds) if may_end else None):
                await self._wakeup.wait()

    async def _read(self) -> None:
        async with aclosing(self._tape.follow(self._shadow.state.position)) as records:
            async for envelope in records:
                await self._arrivals.put(envelope)
                self._wakeup.set()

    async def _measure_lag(self) -> None:
        """Reports the lag periodically, and once each on falling behind and on catching up."""
        noted_seconds = time.monotonic()
        is_late = False
        is_down = False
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
            # Two thresholds, so that a lag near one of them does not cause a stream of notes.
            has_changed = seconds < LAG_SECONDS if is_late else seconds > BEHIND_SECONDS
            is_note_due = now_seconds - noted_seconds >= SHADOW_STATUS_SECONDS
            if has_changed:
                is_late = not is_late
                self._output.note(("falling behind: " if is_late else "caught up: ") + line)
            elif self._output.status is None and is_note_due:
                noted_seconds = now_seconds
                self._output.note(line)
            await asyncio.sleep(LAG_SECONDS)


async def verify_live(
    source: TapeSource, start: str, threads: int, output: FollowOutput
) -> FollowResult:
    """Verifies a live run as it goes, until its close, a difference or a signal.

    `start` is the value of `--from`. The `shadow` is a read-only copy of the syncer's state.
    """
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
