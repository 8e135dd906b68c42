"""A learner's I/O on the network thread: tape, inbox and heartbeats.

It follows the tape and folds each record into the `LearnerCore`. It sends the core's messages, such
as the `DeltaOffered` of an uploaded delta, to the syncer's inbox. `Transfers` moves the blobs.
`changes` wakes whoever waits for the state, and `wait_log` logs long waits.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from functools import partial

from decodiloco.config.times import LAST_MESSAGE_SECONDS, RESEND_SECONDS, SYNCER_WAIT_LOG_SECONDS
from decodiloco.connect.backends import Backends
from decodiloco.connect.retries import retry_unreachable
from decodiloco.errors import Orphaned
from decodiloco.health.relay import disk_values, lacking_values
from decodiloco.learner.core import LearnerCore
from decodiloco.learner.machine.state import LearnerState
from decodiloco.learner.report_file import ReportFile
from decodiloco.learner.tape_state import TapeState
from decodiloco.learner.transfers import Transfers
from decodiloco.learner.wait_log import WaitLog
from decodiloco.process.change_notifier import ChangeNotifier
from decodiloco.store.run.uploads import UploadCleaner
from streams.errors import PermissionDenied, TransientError
from streams.event_parts import Moments
from streams.events import LearnerLeft, LearnerMessage, RoundOpened, learner_of
from streams.heartbeats import Heartbeat, HeartbeatValue
from streams.tape import Tape

# The tape is searched backwards in batches of this size. Every round has events that concern all
# learners, so the search is short.
READ_BACK_RECORDS = 50


class Transport:
    """Feeds the tape to a `LearnerCore`, sends its messages and runs its jobs."""

    def __init__(self, core: LearnerCore, backends: Backends, region: str, waits: WaitLog) -> None:
        self.core = core
        self._tape_state: TapeState | None = None
        if backends.cache_folder is not None:
            self._tape_state = TapeState(
                core.state, core.disk, backends.cache_folder, backends.host
            )
        self._clock = backends.host.monotonic
        self.changes = ChangeNotifier()
        self.round_opened_seconds = self._clock()  # when the newest round was folded
        self.store = backends.store
        self._backends = backends
        self._region = region
        self._inbox = backends.inboxes[region]
        self._inbox_error = ""  # why the last send failed, if it did
        self.silent_seconds = 0.0  # since the last record or heartbeat of a syncer
        self.is_leave_delivered = False  # the inbox has acknowledged `LearnerLeft`
        self.wait_log = waits
        self.report_file: ReportFile | None = None  # if a launcher has asked for one
        # How long a leaving learner waits for an earlier message to reach the tape.
        self._leave_wait_seconds: float = LAST_MESSAGE_SECONDS
        self.transfers = Transfers(core, backends, waits, self.changes, self.catch_up)

    async def resume(self) -> None:
        """Gives the core what an earlier incarnation has folded. Call it before `run`."""
        if self._tape_state is not None:
            self.core.state = await self._tape_state.resume(self._backends.tape)

    async def run(self) -> None:
        """Runs all tasks until cancelled. Raises unrecoverable errors, such as a corrupt tape."""
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._follow_tape())
                group.create_task(self._receive_heartbeats())
                group.create_task(self._send_heartbeats())
                group.create_task(self._send_messages())
                group.create_task(self.transfers.start_jobs(group))
                if self._tape_state is not None:
                    group.create_task(self._tape_state.keep_saving())
        finally:
            self.transfers.close()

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
                        f"{seconds_max:.0f} s; {self._advice('check its NATS server')}"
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
            host = self._backends.host
            run = self.core.run.name
            await UploadCleaner(self.store, host, run, state.learner).abort(0.0)

    def _why_not_admitted(self) -> str:
        """The most specific known reason why the join is not on the tape yet."""
        if self.wait_log.invitation:
            why = "the host has not admitted it yet"
        else:
            why = "no syncer has admitted it yet; start one with `decodiloco syncer --id ID`"
        return self._inbox_error or self.core.state.complaint or why

    def _advice(self, check: str) -> str:
        """The end of an error message: what to `check`, unless the learner is a guest."""
        return self._unless_guest(f"{check}, then join again")

    def _unless_guest(self, text: str) -> str:
        """This text, or for a guest, who cannot repair servers, that the host does not answer."""
        return "the host does not answer" if self.wait_log.invitation else text

    async def _follow_tape(self) -> None:
        """Folds the records of the run and of this learner, the older ones and as they come."""
        state = self.core.state
        async with aclosing(self._backends.tape.follow(state.position, state.learner)) as envelopes:
            async for envelope in envelopes:
                self.silent_seconds = 0.0
                if isinstance(envelope.event, RoundOpened):
                    self.round_opened_seconds = self._clock()
                self.core.fold(envelope)
                if self._tape_state is not None:
                    self._tape_state.add(envelope)
                if self.report_file is not None:
                    self.report_file.add(envelope, self.core.state)
                self.changes.notify()

    async def _receive_heartbeats(self) -> None:
        """Notes from a syncer's heartbeats that the run is alive, and logs its problems."""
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
            # A closed run has no syncer to hear, and its model may take long to download.
            needs_admission = not (state.incarnation or state.closed)
            if needs_admission and self.silent_seconds > times.orphan_seconds_max:
                raise Orphaned(self.describe_silence())
            if self.silent_seconds > times.lost_seconds and state.incarnation:
                why = self._unless_guest("no syncer heartbeat and no new record")
                limit = f"for {times.orphan_seconds_max:.0f} s at most"
                self.wait_log.begin("syncer", f"{why}; training continues, {limit}")
            if self.report_file is not None and state.incarnation:
                self.report_file.write(state)
            values = self._heartbeat_values(state)
            if values:
                await self._backends.heartbeats.send(Heartbeat("learner", state.learner, values))
            await asyncio.sleep(times.heartbeat_seconds)

    def _heartbeat_values(self, state: LearnerState) -> dict[str, HeartbeatValue]:
        """What the next heartbeat reports; empty if there is nothing to send."""
        values = lacking_values(self.transfers.lacking)  # even before the join
        is_member = state.incarnation and not (state.left or state.ended_by)
        if is_member:
            values |= {
                "incarnation": state.incarnation,
                "learner_step": state.learner_step,
                **({"idle_steps": state.idle_steps} if state.idle_steps else {}),
                **({"global_step": state.global_step} if state.global_step else {}),
                "tokens_trained": state.tokens_trained,
                "step_seconds": state.step_seconds or 0.0,
                "loss": state.loss,
                **self.wait_log.heartbeat_values(state.tokens_trained),
                **disk_values(self.core.disk.write_error),
            }
        return values

    def describe_silence(self) -> str:
        """An error message that says for how long nothing was heard, and what to do about it."""
        return (
            f"run {self.core.run.name}: nothing was heard for {self.silent_seconds:.0f} s; "
            + self._advice("check that its NATS server and a syncer are running")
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
                    why = self._unless_guest(f"{message.kind} is not recorded yet")
                    complaint = core.state.complaint
                    self.wait_log.begin("tape", f"{why} ({complaint})" if complaint else why)

    async def _wait_recorded(self, message: LearnerMessage) -> bool:
        """Waits a limited time; returns whether the message, or its refusal, is on the tape."""
        core = self.core

        def is_recorded() -> bool:
            return core.state.in_flight is None

        def can_stop_waiting() -> bool:
            return is_recorded() or self._delays_leave(message)

        await self.changes.wait(can_stop_waiting, RESEND_SECONDS)
        if is_recorded():
            return True
        if not self._delays_leave(message):
            return False
        return await self.changes.wait(is_recorded, self._leave_wait_seconds)

    def _delays_leave(self, message: LearnerMessage) -> bool:
        """Whether the learner is leaving, and its `LearnerLeft` has to wait for this message."""
        return self.core.state.leaving is not None and not isinstance(message, LearnerLeft)

    async def _send_once(self, message: LearnerMessage) -> bool:
        """Sends the message to the inbox, and returns whether the inbox acknowledged it."""
        try:
            await self._inbox.send(message)
        except PermissionDenied:
            raise
        except TransientError as error:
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
