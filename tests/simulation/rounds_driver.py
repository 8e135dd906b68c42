"""The state machines of syncer and learners with fixed latencies, to measure the round schedule.

One second is one step of a nominal learner. No tensor moves: uploads, downloads, merges and the
tape only take their time. Each token is one inner step, so token fates count work.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from decodiloco.fragments.schedule import rounds_ahead
from decodiloco.learner.machine import commands, outbox
from decodiloco.learner.machine import fold as machine
from decodiloco.learner.machine import state as learner_state
from decodiloco.learner.machine.local_events import (
    DeltaUploaded,
    DeltaUploadStarted,
    FetchCompleted,
    FetchStarted,
    FragmentsCopied,
    MessageSent,
    ModelLoaded,
    StepTrained,
    VersionsApplied,
)
from decodiloco.merge.order import StoredMerge
from decodiloco.protocol import commands as syncer_commands
from decodiloco.protocol.draft_events import (
    EventDraft,
    MeasuredWaits,
    TapeWriter,
    compose_batch,
    from_merge,
    from_message,
    from_stored_version,
    from_timed_command,
)
from decodiloco.protocol.machine import fold
from streams.codec import encode_event
from streams.envelope import Envelope, Source
from streams.event_parts import Moments
from streams.events import CheckpointStored, LearnerMessage, sender_of
from streams.inbox import InboxMessage
from tests.support.builders import manifest
from tests.support.syncer_driver import SyncerDriver, delta_manifest

TAPE_SECONDS, MERGE_SECONDS, JITTER = 0.05, 0.1, 0.05


@dataclass(frozen=True)
class RoundsCase:
    """A cluster: seconds a step of each learner, seconds of an upload and of a download."""

    steps: tuple[float, ...]
    transfer_seconds: float = 0.2
    fragments: int = 24
    inner_steps: int = 24
    quorum: int = 1
    overlap: int = 2


class TimedSyncer:
    """The syncer's machine with a clock: it runs each command when it is due."""

    def __init__(self, world: RoundsSimulation, case: RoundsCase) -> None:
        window = {"overlap": case.overlap, "upload_seconds": case.transfer_seconds}
        self.driver = SyncerDriver(
            case.fragments,
            inner_steps=case.inner_steps,
            quorum=case.quorum,
            learners_min=len(case.steps),
            window=window,
            times={"lost_seconds": 1e6, "orphan_seconds_max": 1e7},
            training={"checkpoint_steps": 10**6},
        )
        self.world = world
        self.folded_at: dict[int, float] = {}
        self.merging: set[str] = set()
        self.sequence = 0
        self.wakes: set[float] = set()

    def receive(self, message: LearnerMessage) -> None:
        self.sequence += 1
        received = InboxMessage(
            Source("home", "inbox", self.sequence),
            sender_of(message),
            message.kind,
            encode_event(message),
        )
        self.write(from_message(received, lambda _, verdict: refuse(verdict)))

    def write(self, draft: EventDraft) -> None:
        batch = compose_batch(self.driver.state, [draft], TapeWriter("syncer-1", 1), 0.0)
        for envelope in batch:
            self.driver.state = fold(self.driver.state, envelope)
            self.folded_at[envelope.position] = self.world.now
            for learner in self.world.learners:
                self.world.later(TAPE_SECONDS, lambda le=learner, e=envelope: le.read_tape(e))
        if batch:
            self.run_commands()

    def run_commands(self) -> None:
        """Carries out what is due; comes back when the next wait ends."""
        for command in syncer_commands.pending_commands(self.driver.state):
            if isinstance(command, syncer_commands.MergeFragment):
                if command.key not in self.merging:
                    self.merging.add(command.key)
                    self.world.later(MERGE_SECONDS, lambda a=command: self.write(self.merged(a)))
            elif isinstance(command, syncer_commands.StoreVersion):
                self.write(from_stored_version(command))
                return
            elif isinstance(command, (syncer_commands.OpenRound, syncer_commands.CloseWindow)):
                since = self.folded_at.get(command.since, 0.0)
                left = since + command.after_seconds - self.world.now
                if left > 1e-9:
                    self.wake_at(since + command.after_seconds)
                    continue
                quorum_at = getattr(command, "quorum_at", 0)
                quorum = self.folded_at.get(quorum_at, since) - since
                waited = MeasuredWaits(quorum, self.world.now - since)
                self.write(from_timed_command(command, waited, "syncer-1"))
                return

    def wake_at(self, moment: float) -> None:
        if moment not in self.wakes:
            self.wakes.add(moment)
            self.world.later(moment - self.world.now, self.run_commands)

    def merged(self, command: syncer_commands.MergeFragment) -> EventDraft:
        blob = manifest(f"round {command.round}")
        offers = self.driver.state.rounds[command.round].offers
        return from_merge(
            command, StoredMerge(offers, (), blob, blob, blob, 0.0, ()), MERGE_SECONDS
        )


class TimedLearner:
    """A learner's machine with a clock: trains, copies, uploads, fetches, adopts and sends."""

    def __init__(
        self, world: RoundsSimulation, name: str, step_seconds: float, case: RoundsCase
    ) -> None:
        self.world, self.step_seconds, self.case = world, step_seconds, case
        self.state = machine.begin(world.syncer.driver.opening, name)
        self.opened_at = 0.0
        loaded = ModelLoaded((0,) * case.fragments, name.encode().ljust(16, b"."))
        self.apply(loaded)
        moments = Moments(source="zero", age_steps=0)
        world.later(0.0, lambda: world.syncer.receive(
            outbox.join_message(self.state, "home", "test", moments)))  # fmt: skip

    def apply(self, event: object) -> None:
        self.state = machine.fold(self.state, event)

    def read_tape(self, envelope: Envelope) -> None:
        joined = self.state.incarnation
        if envelope.event.kind == "round_opened":
            self.opened_at = self.world.now
        self.state = machine.fold(self.state, envelope)
        if self.state.incarnation and not joined:
            self.world.later(self.world.random.random() * self.step_seconds, self.boundary)
        self.run_background()

    def boundary(self) -> None:
        self.apply(StepTrained(1, 1.0, b"", self.step_seconds))
        since = self.world.now - self.opened_at
        state = self.state
        ahead = rounds_ahead(
            state.round, state.pace_seconds, since, self.step_seconds, self.case.fragments
        )
        for command in commands.boundary_commands(state, ahead):
            if isinstance(command, learner_state.CopyFragments):
                self.apply(FragmentsCopied(command.fragments))
            elif isinstance(command, learner_state.ApplyVersions):
                self.apply(VersionsApplied(command.versions, command.refresh))
        self.run_background()
        jitter = 1 + JITTER * (2 * self.world.random.random() - 1)
        self.world.later(self.step_seconds * jitter, self.boundary)

    def run_background(self) -> None:
        takes = self.case.transfer_seconds * (1 + 0.2 * (2 * self.world.random.random() - 1))
        for command in commands.background_commands(self.state):
            if isinstance(command, learner_state.SubmitDelta):
                self.apply(DeltaUploadStarted(command.round, command.copy))
                blob = delta_manifest(f"{self.state.learner} {command.round}")
                stored = DeltaUploaded(command.round, command.copy, blob, takes)
                self.world.later(takes, lambda s=stored: self.finish_transfer(s))
            else:
                self.apply(FetchStarted(command.fragment, command.version))
                fetched = FetchCompleted(command.fragment, command.version, takes)
                self.world.later(takes, lambda f=fetched: self.finish_transfer(f))
        message = outbox.next_message(self.state)
        if message is not None:
            assert not isinstance(message, CheckpointStored)
            self.apply(MessageSent(message))
            self.world.later(TAPE_SECONDS, lambda: self.world.syncer.receive(message))

    def finish_transfer(self, event: object) -> None:
        self.apply(event)
        self.run_background()


class RoundsSimulation:
    """A discrete-event simulation of one case."""

    def __init__(self, case: RoundsCase, seed: int) -> None:
        self.now, self.random = 0.0, Random(seed)
        self.heap: list[tuple[float, int, Callable[[], None]]] = []
        self.count = 0
        self.syncer = TimedSyncer(self, case)
        self.learners = [
            TimedLearner(self, f"l{number}", seconds, case)
            for number, seconds in enumerate(case.steps)
        ]

    def later(self, seconds: float, callback: Callable[[], None]) -> None:
        self.count += 1
        heapq.heappush(self.heap, (self.now + seconds, self.count, callback))

    def run(self, until: float) -> None:
        while self.heap and self.heap[0][0] <= until:
            self.now, _, callback = heapq.heappop(self.heap)
            callback()


def refuse(verdict: object) -> None:
    raise AssertionError(f"a valid message was refused: {verdict}")
