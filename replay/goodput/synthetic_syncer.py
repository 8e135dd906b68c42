"""The syncer of a synthetic run: the production state machine on a simulated clock."""

from __future__ import annotations

from collections.abc import Callable

from decodiloco.launch.faults.schedule import SENDER
from decodiloco.merge.self_test import self_test
from decodiloco.protocol.admission import InvalidMessage
from decodiloco.protocol.commands import (
    BeginClosing,
    ChangeSettings,
    CloseRun,
    CloseWindow,
    DeclareLost,
    MergeFragment,
    OpenRound,
    StoreVersion,
    pending_commands,
)
from decodiloco.protocol.draft_events import (
    EventDraft,
    MeasuredWaits,
    TapeWriter,
    TimedCommand,
    compose_batch,
    from_close,
    from_invalid_messages,
    from_merge,
    from_message,
    from_stored_version,
    from_timed_command,
)
from decodiloco.protocol.machine import fold, initial_state
from replay.goodput.synthetic_context import SyntheticContext
from replay.tape.synthetic_marker import FINGERPRINT, NAME
from streams.codec import encode_event, make_envelope
from streams.envelope import Envelope, Source, genesis_digest
from streams.events import HardshipInjected, LearnerMessage, RunOpened, SyncerTookOver, sender_of
from streams.inbox import InboxMessage

BEGIN_SECONDS = 1_700_000_000.0  # Unix time of the first event; for display only
TIME_TOLERANCE_SECONDS = 1e-9


class SyntheticSyncer:
    """Admits messages, runs pending commands when they are due, and writes `tape`.

    It stores no snapshots: they would need real blobs, and no other syncer takes over.
    """

    def __init__(
        self, context: SyntheticContext, opened: RunOpened, publish: Callable[[Envelope], None]
    ) -> None:
        """Begins a tape with the run's creation and this syncer's takeover as its only leader.

        `publish` passes each later record on to the learners.
        """
        self._context = context
        self._publish = publish
        self._folded_at: dict[int, float] = {}  # the simulated time of each record, by position
        self._merges_started: set[str] = set()
        self._alarms: set[float] = set()  # the times for which a timer is set
        self._sequences: dict[str, int] = {}  # the last message number of each inbox
        first = make_envelope(
            1, genesis_digest(opened.run), 0, "opener", None, BEGIN_SECONDS, opened
        )
        self.state = fold(initial_state(context.opening), first)
        self.tape = [first]
        took_over = SyncerTookOver(
            syncer=NAME,
            fence=1,
            rules=opened.rules,
            self_test=self_test(),
            fingerprint=FINGERPRINT,
        )
        self.write(EventDraft(lambda _: took_over))

    def receive(self, message: LearnerMessage, region: str) -> None:
        """Handles a message from a region's inbox."""
        self._sequences[region] = self._sequences.get(region, 0) + 1
        source = Source(region, NAME, self._sequences[region])
        received = InboxMessage(source, sender_of(message), message.kind, encode_event(message))
        self.write(from_message(received, self._refuse))

    def record_fault(self, kind: str, learner: str) -> None:
        """Records a fault for `decodiloco up --faults`, which could not infer a pause otherwise."""
        if not self.state.closing:
            numbers = {"life": 1, "said": self.state.position, "seed": self.state.step}
            fault = HardshipInjected(speaker=SENDER, hardship=kind, target=learner, **numbers)
            self.receive(fault, self._context.config.regions[0])

    def declare_lost(self, learner: str, is_running: Callable[[int], bool]) -> None:
        """Records a learner as lost after its heartbeats' time-out, unless it has restarted.

        The state machine has a pending command for that as long as the learner counts as live.
        """
        for command in pending_commands(self.state):
            if isinstance(command, DeclareLost) and command.learner == learner:
                if not is_running(command.incarnation):
                    silent = MeasuredWaits(waited_seconds=self._context.config.times.lost_seconds)
                    self.write(from_timed_command(command, silent, NAME))
                return

    def write(self, draft: EventDraft) -> None:
        """Appends the draft's events to the tape, then runs the commands that are due."""
        now = self._context.scheduler.now
        batch = compose_batch(self.state, [draft], TapeWriter(NAME, fence=1), BEGIN_SECONDS + now)
        for envelope in batch:
            self.state = fold(self.state, envelope)
            self._folded_at[envelope.position] = now
            self.tape.append(envelope)
            self._publish(envelope)
        if batch:
            self._run_commands()

    def _run_commands(self) -> None:
        """Carries out what the syncer's state machine asks for, up to the first new record.

        Writing a record calls this again with the new state. A command that is not due yet sets a
        timer, and a merge only starts.
        """
        for command in pending_commands(self.state):
            match command:
                case MergeFragment():
                    self._merge(command)
                case StoreVersion():  # takes no time, since rounds go on beside it
                    self.write(from_stored_version(command))
                    return
                case OpenRound() | CloseWindow() | ChangeSettings() | BeginClosing():
                    if self._is_due(command.since, command.after_seconds):
                        self.write(from_timed_command(command, self._waited(command), NAME))
                        return
                case CloseRun():
                    if self._is_due(command.since, command.after_seconds):
                        digest = self._context.manifests.digest("model")
                        self.write(from_close(self.state.versions, digest))
                        return
                case _:
                    pass  # `declare_lost` handles DeclareLost, and snapshots are skipped

    def _is_due(self, since: int, after_seconds: float) -> bool:
        """Whether `after_seconds` have passed since position `since`; if not, sets a timer."""
        now = self._context.scheduler.now
        time = self._folded_at.get(since, 0.0) + after_seconds
        if time - now <= TIME_TOLERANCE_SECONDS:
            return True
        if time not in self._alarms:
            self._alarms.add(time)
            self._context.scheduler.call_later(time - now, lambda: self._wake(time))
        return False

    def _wake(self, time: float) -> None:
        self._alarms.discard(time)
        self._run_commands()

    def _waited(self, command: TimedCommand) -> MeasuredWaits:
        """For a round that stops collecting deltas: its time until the quorum, and in all.

        Other commands record no waits.
        """
        if not isinstance(command, CloseWindow):
            return MeasuredWaits()
        since = self._folded_at[command.since]
        return MeasuredWaits(
            self._folded_at[command.quorum_at] - since, self._context.scheduler.now - since
        )

    def _merge(self, command: MergeFragment) -> None:
        if command.key in self._merges_started:
            return
        self._merges_started.add(command.key)
        seconds = self._context.cluster.merge_seconds
        self._context.scheduler.call_later(seconds, lambda: self._finish_merge(command))

    def _finish_merge(self, command: MergeFragment) -> None:
        codec = self.state.settings_of(command.round).codecs.fragment
        merged = self._context.manifests.merged(self.state.rounds[command.round], codec)
        self.write(from_merge(command, merged, self._context.cluster.merge_seconds))

    def _refuse(self, message: InboxMessage, verdict: InvalidMessage) -> None:
        """Records a refusal. The only expected one is a join just after the run has closed."""
        assert self.state.closed is not None, f"refused a synthetic learner: {verdict.reason}"
        refusal = from_invalid_messages(message, verdict.reason, 1, verdict.subject)
        self._context.scheduler.call_later(0.0, lambda: self.write(refusal))
