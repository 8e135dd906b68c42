"""A learner without tensors: the real state machine and outbox, stepping on a timer.

It uploads precomputed deltas, and treats a merged version as fetched as soon as it is recorded.
"""

from __future__ import annotations

import asyncio
import secrets
from contextlib import suppress

from benchmarks.load.deltas import Deltas
from decodiloco.config.times import RESEND_SECONDS
from decodiloco.connect.backends import Backends
from decodiloco.fragments.schedule import rounds_ahead
from decodiloco.learner.machine import fold as machine
from decodiloco.learner.machine.commands import background_commands, boundary_commands
from decodiloco.learner.machine.local_events import (
    CheckpointCaptured,
    DeltaUploaded,
    DeltaUploadStarted,
    FetchCompleted,
    FetchStarted,
    FragmentsCopied,
    LocalEvent,
    MessageSent,
    ModelLoaded,
    StepTrained,
    VersionsApplied,
)
from decodiloco.learner.machine.outbox import join_message, next_message
from decodiloco.learner.machine.state import (
    ApplyVersions,
    CopyFragments,
    FetchVersion,
    LearnerState,
    Leave,
    StoreCheckpoint,
    SubmitDelta,
)
from decodiloco.process.change_notifier import ChangeNotifier
from decodiloco.store.keys import delta_key
from decodiloco.store.run.opening import Opening
from streams.envelope import Envelope
from streams.errors import TransientError
from streams.event_parts import Moments
from streams.events import LearnerMessage, RoundOpened
from streams.heartbeats import Heartbeat

TOKENS = 100
STEP_BEGUN = 0.2  # of a step: how late a learner may be before it skips one


class LoadLearner:
    """One incarnation."""

    def __init__(
        self, name: str, opening: Opening, backends: Backends, deltas: Deltas, step_seconds: float
    ) -> None:
        self.state: LearnerState = machine.begin(opening, name)
        self._backends = backends
        self._inbox = backends.inboxes["home"]
        self._deltas = deltas
        self._step_seconds = step_seconds
        self._clock = asyncio.get_running_loop().time
        self._round_opened_at = self._clock()
        self._changes = ChangeNotifier()

    def has_joined(self) -> bool:
        return self.state.incarnation > 0

    def read_tape(self, envelope: Envelope) -> None:
        self.state = machine.fold(self.state, envelope)
        if isinstance(envelope.event, RoundOpened):
            self._round_opened_at = self._clock()
        if self.has_joined():
            self._run_transfers()
        self._changes.notify()

    async def play(self, first_seconds: float) -> None:
        """Joins, waits `first_seconds`, and trains until cancelled."""
        await self._join()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._send_messages())
            group.create_task(self._send_heartbeats())
            group.create_task(self._train(first_seconds))

    async def _join(self) -> None:
        versions = tuple(fragment.newest for fragment in self.state.fragments)
        self._apply(ModelLoaded(versions, secrets.token_bytes(16)))
        nothing = Moments(source="zero", age_steps=0)
        while not self.has_joined():
            await self._send(join_message(self.state, "home", "load", nothing))
            await self._changes.wait(self.has_joined, RESEND_SECONDS)

    async def _send_heartbeats(self) -> None:
        while True:
            state = self.state
            values: dict[str, int | float | str] = {
                "incarnation": state.incarnation,
                "learner_step": state.learner_step,
                "tokens_trained": state.tokens_trained,
                "step_seconds": self._step_seconds,
                "loss": state.loss,
            }
            await self._backends.heartbeats.send(Heartbeat("learner", state.learner, values))
            await asyncio.sleep(state.opening.run.times.heartbeat_seconds)

    async def _train(self, first_seconds: float) -> None:
        """Steps at a fixed pace, whatever the run does; a learner that is late makes up for it."""
        due = self._clock() + first_seconds
        while True:
            await asyncio.sleep(max(0.0, due - self._clock()))
            self._boundary()
            due = max(due + self._step_seconds, self._clock() + STEP_BEGUN * self._step_seconds)

    def _boundary(self) -> None:
        self._apply(StepTrained(TOKENS, 1.0, b"", self._step_seconds))
        for command in boundary_commands(self.state, self._ahead()):
            match command:
                case CopyFragments():
                    self._apply(FragmentsCopied(command.fragments))
                case ApplyVersions():
                    self._apply(VersionsApplied(command.versions, command.refresh))
                case StoreCheckpoint():
                    self._apply(CheckpointCaptured(command.learner_step))  # and never sent
                case Leave():
                    raise AssertionError("a run under load has no end")
        self._run_transfers()

    def _ahead(self) -> range:
        state, since_seconds = self.state, self._clock() - self._round_opened_at
        pace_seconds = state.pace_seconds or self._step_seconds
        fragments = len(state.fragments)
        return rounds_ahead(state.round, pace_seconds, since_seconds, self._step_seconds, fragments)

    def _run_transfers(self) -> None:
        """Uploads deltas for open rounds and fetches merged versions."""
        for command in background_commands(self.state):
            if isinstance(command, SubmitDelta):
                self._offer(command)
            else:
                self._fetch(command)
        self._changes.notify()

    def _offer(self, command: SubmitDelta) -> None:
        copy, state = command.copy, self.state
        self._apply(DeltaUploadStarted(command.round, copy))
        delta = self._deltas.of(state.learner, copy.fragment)
        manifest = delta.manifest
        key = delta_key(
            state.opening.run.name,
            state.learner,
            state.incarnation,
            copy.fragment,
            copy.learner_step,
            manifest,
        )
        self._backends.store.put(key, delta.parts)
        self._apply(DeltaUploaded(command.round, copy, manifest, 0.001))

    def _fetch(self, command: FetchVersion) -> None:
        self._apply(FetchStarted(command.fragment, command.version))
        self._apply(FetchCompleted(command.fragment, command.version, 0.001))

    async def _send_messages(self) -> None:
        while True:
            message = next_message(self.state)
            if message is None:
                await self._changes.wait(lambda: next_message(self.state) is not None)
                continue
            self._apply(MessageSent(message))
            while self.state.in_flight == message:
                await self._send(message)
                await self._changes.wait(lambda: self.state.in_flight is None, RESEND_SECONDS)

    async def _send(self, message: LearnerMessage) -> None:
        """Ignores timeouts, since the caller resends."""
        with suppress(TransientError):
            await self._inbox.send(message)

    def _apply(self, event: LocalEvent) -> None:
        self.state = machine.fold(self.state, event)
