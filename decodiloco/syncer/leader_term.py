"""A leader's term: turns inbox messages and pending commands into batches on the tape.

Messages, commands that are due and finished jobs each give an `EventDraft`. One batch of them is in
flight at a time, and its events reach the state only when they are read back.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from decodiloco.config import Config
from decodiloco.config.times import TAPE_APPEND_SECONDS_MAX, UPLOAD_IDLE_SECONDS_MAX
from decodiloco.connect.backends import Backends
from decodiloco.connect.waits import Waits
from decodiloco.errors import BlobMissing
from decodiloco.health.relay import lacking_fragment_in
from decodiloco.merge.versions import VersionReader
from decodiloco.protocol import draft_events
from decodiloco.protocol.commands import (
    CloseRun,
    CloseWindow,
    Command,
    DeclareLost,
    StoreVersion,
    pending_commands,
)
from decodiloco.protocol.draft_events import EventDraft, TapeWriter, plan_batch
from decodiloco.protocol.invalid_messages import InvalidMessageCounter
from decodiloco.protocol.state import RunState
from decodiloco.protocol.stored_versions import is_newest_stored, stored_of
from decodiloco.retention.checkpoints import CheckpointPruner
from decodiloco.store.run.uploads import UploadCleaner
from decodiloco.syncer.command_runner import CommandRunner
from decodiloco.syncer.follower import TapeFollower
from decodiloco.syncer.liveness import Liveness
from decodiloco.syncer.merger_client import MergerClient
from streams.envelope import Envelope
from streams.errors import ServerUnreachable
from streams.inbox import Inbox, InboxMessage
from streams.tape import BATCH_MAX, Appended, AppendRefused, Tape, append_confirmed

MESSAGES_QUEUED_MAX = 1000
DRAFTS_PER_KIND_MAX = BATCH_MAX // 4  # in a batch: timed commands, finished jobs, invalid messages
GATHERING_LEARNERS_MIN = 32
GATHERING_SECONDS = 2e-4  # for more messages, per learner of a run with over 32; then: a batch
FLOOD_PAUSE_SECONDS = 0.005  # for heartbeats to go out while messages pile up; then: a batch


class LeaderTerm:
    """One syncer's time as leader: from its takeover until the tape has another's, higher fence."""

    def __init__(
        self,
        config: Config,
        backends: Backends,
        follower: TapeFollower,
        liveness: Liveness,
        writer: TapeWriter,
        versions: VersionReader,
    ) -> None:
        self.fence = writer.fence
        self.waits = Waits("syncer", backends.host)
        self._times = config.run.times
        self._versions = versions
        self._repair: StoreVersion | None = None  # a version that a learner needs; one at a time
        self._backends = backends
        self._log = backends.host.logger("syncer")
        self._follower = follower
        self._liveness = liveness
        self._writer = writer
        self._pruner = CheckpointPruner(backends, lambda: follower.state)
        self._uploads = UploadCleaner(backends.store, backends.host, config.run.name)
        self._clock = asyncio.get_running_loop().time
        self._started_at = self._clock()
        self._messages: asyncio.Queue[InboxMessage] = asyncio.Queue(MESSAGES_QUEUED_MAX)
        self._finished_drafts: list[tuple[str, EventDraft]] = []  # with the command's key
        self._invalid_messages = InvalidMessageCounter(self._clock)
        self._logged_reasons: dict[str, str] = {}  # by command key, why each window closes
        self._next_silence_check = self._started_at  # when to look for silent learners again

    async def run(self, is_over: Callable[[], bool]) -> None:
        """Leads until a higher fence is on the tape, or the run is over."""
        calls = self._backends.calls
        mergers = None
        if calls is not None:
            mergers = MergerClient(calls, self._liveness, self._times, self._backends.host)
        runner = CommandRunner(
            self._backends, self._on_job_done, mergers, self.waits, self._versions
        )
        tasks = [
            asyncio.create_task(self._read_inbox(inbox), name=f"read inbox {region}")
            for region, inbox in sorted(self._backends.inboxes.items())
        ]
        tasks.append(asyncio.create_task(self._pruner.run(), name="prune checkpoints"))
        tasks.append(asyncio.create_task(self._abort_stale_uploads(), name="abort uploads"))
        try:
            while self._follower.state.fence == self.fence and not is_over():
                await self._write_or_wait(runner)
                # A heartbeat takes several turns of the loop. Batches of invalid messages await
                # nothing, so without a real pause each of these turns would last a whole batch.
                is_flooded = self._messages.qsize() >= BATCH_MAX
                await asyncio.sleep(FLOOD_PAUSE_SECONDS if is_flooded else 0)
                await self._raise_job_failures(runner)
                for task in tasks:
                    if task.done():
                        task.result()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            await runner.close()
            self._follower.expect(())
        state = self._follower.state
        if state.fence == self.fence:
            await self._uploads.abort(0.0)  # the run is over
        else:
            self._log.warning(
                "standing down: another syncer leads now",
                my_fence=self.fence,
                fence=state.fence,
                leader=state.leader,
                position=state.position,
            )

    async def _raise_job_failures(self, runner: CommandRunner) -> None:
        """Raises the error of a failed job, except BlobMissing after a change of leader.

        While this process was paused, a new leader may have deleted the blobs of our merge.
        """
        try:
            runner.raise_failures()
        except BlobMissing as error:
            self._log.warning("blob missing; checking for a new leader", error=str(error))
            last = await self._retry_while_unreachable("tape", self._backends.tape.last)
            await self._follower.wait_for_position(last)
            if self._follower.state.fence == self.fence:
                raise

    async def _retry_while_unreachable[T](self, what: str, call: Callable[[], Awaitable[T]]) -> T:
        """The result of `call`, retried while the server is unreachable."""
        # There is no limit here, since a lasting outage makes an append fail.
        while True:
            try:
                return await call()
            except ServerUnreachable as error:
                self._log.warning(f"{what} unreachable; retrying", error=str(error))
                await asyncio.sleep(self._times.heartbeat_seconds)

    async def _write_or_wait(self, runner: CommandRunner) -> None:
        """Writes one batch, or waits for a change if there is nothing to write."""
        state = self._follower.state
        commands = self._commands_to_check(state)
        self._log_close_reasons(state, commands)
        runner.reconcile(state, tuple(command for command in commands if self._is_due(command)))
        drafts, due_seconds = self._due_drafts(commands)
        done = self._finished_drafts[:DRAFTS_PER_KIND_MAX]
        del self._finished_drafts[:DRAFTS_PER_KIND_MAX]
        drafts += [draft for _, draft in done]
        drafts += self._invalid_messages.due_drafts(DRAFTS_PER_KIND_MAX)
        while len(drafts) < BATCH_MAX and not self._messages.empty():
            message = self._messages.get_nowait()
            self._liveness.record("learner", message.sender)
            drafts.append(draft_events.from_message(message, self._invalid_messages.add))
        if not drafts:
            await self._follower.wait_for_change(min(due_seconds, self._times.heartbeat_seconds))
            return
        await self._write_batch(drafts)
        for key, _ in done:
            runner.forget(key)
        # A batch costs two round trips, a sync and a look at every learner, however small it is.
        # So in a large run, messages gather (group commit); less so if a command is nearly due.
        is_large_run = len(state.learners) > GATHERING_LEARNERS_MIN
        if is_large_run and self._messages.qsize() < DRAFTS_PER_KIND_MAX:
            await asyncio.sleep(min(GATHERING_SECONDS * len(state.learners), due_seconds / 2))

    def _commands_to_check(self, state: RunState) -> tuple[Command, ...]:
        """The pending commands to look at now, and a version to store if a learner needs one."""
        if self._repair and _is_repaired(state, self._repair):
            self._repair = None
        # Like silence, this is checked only once in a heartbeat.
        if self._repair is None and self._clock() >= self._next_silence_check:
            self._repair = self._version_to_repair(state)
        commands = self._throttle_silence_checks(pending_commands(state))
        return (*commands, self._repair) if self._repair else commands

    def _version_to_repair(self, state: RunState) -> StoreVersion | None:
        """The command to store a newest version that a learner's heartbeat asks for, if any.

        A learner that meets a damaged patch can only go on from a newer whole version.
        """
        heard = self._liveness.recent_heartbeats(self._times.lost_seconds)
        for _, heartbeat in sorted(heard.items()):
            fragment = lacking_fragment_in(heartbeat)
            lacks_fragment = 0 <= fragment < len(state.fragments)
            if not lacks_fragment or is_newest_stored(state, fragment):
                continue
            # A due version comes first: a horizon releases its deltas once a newer one is stored.
            # A closed run no longer stores it.
            if stored_of(state, fragment).due is None or state.closed is not None:
                return StoreVersion(fragment, state.fragments[fragment])
        return None

    async def _write_batch(self, drafts: list[EventDraft]) -> None:
        """Appends the drafts as one batch; retries until it is stored or the term ends.

        The batch is planned again after each refusal, because the state has changed by then.
        """
        while self._follower.state.fence == self.fence:
            planned = plan_batch(
                self._follower.state, drafts, self._writer, self._backends.host.wall_time()
            )
            if not planned:
                return
            batch = [record.envelope for record in planned]
            self._follower.expect(planned)
            outcome = await append_and_report(
                self._backends.tape, batch, self.waits, self._times.takeover_seconds
            )
            if isinstance(outcome, Appended):
                await self._follower.wait_for_position(outcome.last)
                self._pruner.add(batch)
                return
            self._log.warning("a batch was refused", fence=self.fence, why=outcome.why)
            await self._follower.wait_for_position(batch[0].position)

    async def _abort_stale_uploads(self) -> None:
        """Aborts unfinished uploads to the store that have been idle for long, until cancelled."""
        while True:
            await self._uploads.abort(UPLOAD_IDLE_SECONDS_MAX)
            await asyncio.sleep(UPLOAD_IDLE_SECONDS_MAX)

    def _due_drafts(self, commands: tuple[Command, ...]) -> tuple[list[EventDraft], float]:
        """Drafts of the timed commands that are due, and seconds until the next is due."""
        drafts: list[EventDraft] = []
        soonest = max(0.0, self._next_silence_check - self._clock())
        for command in commands:
            if not isinstance(command, draft_events.TimedCommand):
                continue
            waited_seconds = self._waited_seconds(command)
            remaining_seconds = command.after_seconds - waited_seconds
            if remaining_seconds <= 0:
                waited = draft_events.MeasuredWaits(self._quorum_seconds(command), waited_seconds)
                drafts.append(draft_events.from_timed_command(command, waited, self._writer.writer))
            else:
                soonest = min(soonest, remaining_seconds)
        if len(drafts) > DRAFTS_PER_KIND_MAX:  # the rest goes into the next batch
            del drafts[DRAFTS_PER_KIND_MAX:]
            self._next_silence_check = self._clock()
        return drafts, soonest

    def _throttle_silence_checks(self, commands: tuple[Command, ...]) -> tuple[Command, ...]:
        """The commands without the checks for silent learners, except once in a heartbeat.

        Checking hundreds of learners after each of their messages would be too slow.
        """
        now = self._clock()
        if now < self._next_silence_check:
            # A quarantine is a DeclareLost without a delay, and stays.
            others = [
                command
                for command in commands
                if not (type(command) is DeclareLost and command.after_seconds)
            ]
            return tuple(others)
        self._next_silence_check = now + self._times.heartbeat_seconds
        return commands

    def _is_due(self, command: Command) -> bool:
        """Whether a long command may start; only CloseRun can have a delay."""
        if isinstance(command, CloseRun):
            return self._waited_seconds(command) >= command.after_seconds
        return True

    def _waited_seconds(self, command: Command) -> float:
        """How long a command has waited; for a DeclareLost, how long its learner is silent."""
        since = self._follower.folded_at(command.since, self._started_at)
        if isinstance(command, DeclareLost):
            return self._liveness.silent_seconds("learner", command.learner, since)
        return max(0.0, self._clock() - since)

    def _quorum_seconds(self, command: Command) -> float:
        """The time from the start of a round to its quorum; 0 unless this is a CloseWindow."""
        if not isinstance(command, CloseWindow) or not command.quorum_at:
            return 0.0
        quorum = self._follower.folded_at(command.quorum_at, self._clock())
        return max(0.0, quorum - self._follower.folded_at(command.since, self._started_at))

    async def _read_inbox(self, inbox: Inbox) -> None:
        """Queues the messages after the cursor that the tape records for this inbox id."""
        inbox_id = await self._retry_while_unreachable("inbox", inbox.inbox_id)
        recorded_id, sequence = self._follower.state.inboxes.get(inbox.region, (inbox_id, 0))
        if recorded_id != inbox_id:
            self._log.warning(
                "inbox was recreated; reading it from the start",
                region=inbox.region,
                inbox_id=inbox_id,
                before=recorded_id,
            )
            sequence = 0
        async for message in inbox.follow(sequence):
            await self._messages.put(message)
            self._follower.notify()

    def _on_job_done(self, key: str, draft: EventDraft) -> None:
        self._finished_drafts.append((key, draft))
        self._follower.notify()

    def _log_close_reasons(self, state: RunState, commands: tuple[Command, ...]) -> None:
        """Logs a window's reason to close when it is new."""
        current = {
            command.key: command.reason for command in commands if isinstance(command, CloseWindow)
        }
        for key, reason in current.items():
            if self._logged_reasons.get(key) != reason:
                self._log.debug(key, reason=reason, position=state.position)
        self._logged_reasons = current


def _is_repaired(state: RunState, command: StoreVersion) -> bool:
    """Whether this version or a newer one is stored. A horizon may then release its deltas."""
    newest = stored_of(state, command.fragment).newest
    return newest is not None and newest.version >= command.version.version


async def append_and_report(
    tape: Tape, batch: list[Envelope], waits: Waits, quiet_seconds: float
) -> Appended | AppendRefused:
    """Appends a batch, and reports a wait longer than `quiet_seconds` with its latest cause."""
    why = f"no reply to the append at position {batch[0].position}"

    def on_retry(reason: str) -> None:
        nonlocal why
        why = reason

    appending = asyncio.ensure_future(
        append_confirmed(tape, batch, TAPE_APPEND_SECONDS_MAX, on_retry)
    )
    try:
        while not (await asyncio.wait({appending}, timeout=quiet_seconds))[0]:
            waits.begin("tape", why)
        outcome = appending.result()
        waits.end()
        return outcome
    finally:
        waits.abandon()
        appending.cancel()
