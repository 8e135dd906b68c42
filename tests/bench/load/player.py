"""A learner without a model: the production machine and outbox, stepping by the clock.

It joins, copies, offers, adopts and speaks as any learner does, one word at a time, and says a word
again until the tape has it. Only tensors are missing: a delta is made once and stored under each
name, and a merged fragment counts as fetched when it is heard of.
"""

from __future__ import annotations

import asyncio
import secrets
from contextlib import suppress

from decodiloco.backends import Backends
from decodiloco.config.times import RESEND_SECONDS
from decodiloco.fragments.schedule import rounds_ahead
from decodiloco.learner import machine
from decodiloco.learner.commands import background_commands, boundary_commands
from decodiloco.learner.local_events import (
    CheckpointCaptured,
    FetchCompleted,
    FetchStarted,
    FragmentsCopied,
    LocalEvent,
    MessageSent,
    ModelLoaded,
    OfferStarted,
    OfferStored,
    StepTrained,
    VersionsAdopted,
)
from decodiloco.learner.outbox import join_message, next_message
from decodiloco.learner.state import (
    AdoptVersions,
    CopyFragments,
    FetchVersion,
    LearnerState,
    Leave,
    OfferDelta,
    StoreCheckpoint,
)
from decodiloco.learner.threads import ChangeNotifier
from decodiloco.store.keys import delta_key
from decodiloco.store.opening import Opening
from streams.envelope import Envelope
from streams.errors import Trouble
from streams.event_parts import Moments
from streams.events import DeltaOffered, LearnerMessage, RoundOpened
from streams.heartbeats import Heartbeat
from tests.bench.load.deltas import Deltas

TOKENS = 100
STEP_BEGUN = 0.2  # of a step: how late a learner may be before it skips one


class Player:
    """One life of one learner. `waits`: seconds from a word said to its fact heard."""

    def __init__(
        self, name: str, opening: Opening, places: Backends, deltas: Deltas, step_seconds: float
    ) -> None:
        self.state: LearnerState = machine.begin(opening, name)
        self.waits: list[float] = []
        self._places = places
        self._inbox = places.inboxes["home"]
        self._deltas = deltas
        self._step_seconds = step_seconds
        self._clock = asyncio.get_running_loop().time
        self._round_heard_at = self._clock()
        self._said_at = 0.0
        self._changes = ChangeNotifier()

    def has_joined(self) -> bool:
        """Whether the tape has this life's first word."""
        return self.state.incarnation > 0

    def read_tape(self, envelope: Envelope) -> None:
        """A fact has arrived that is for this learner."""
        before = self.state.in_flight
        self.state = machine.fold(self.state, envelope)
        if isinstance(envelope.event, RoundOpened):
            self._round_heard_at = self._clock()
        if isinstance(before, DeltaOffered) and self.state.in_flight is None:
            self.waits.append(self._clock() - self._said_at)
        if self.has_joined():
            self._beside()
        self._changes.notify()

    async def play(self, first_seconds: float) -> None:
        """Joins, then trains for ever, its first step that much later."""
        await self._join()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._speak())
            group.create_task(self._beat())
            group.create_task(self._train(first_seconds))

    async def _join(self) -> None:
        versions = tuple(fragment.newest for fragment in self.state.fragments)
        self._tell(ModelLoaded(versions, secrets.token_bytes(16)))
        nothing = Moments(source="zero", age_steps=0)
        while not self.has_joined():
            await self._say(join_message(self.state, "home", "load", nothing))
            await self._changes.wait(self.has_joined, RESEND_SECONDS)

    async def _beat(self) -> None:
        while True:
            state = self.state
            values: dict[str, int | float | str] = {
                "incarnation": state.incarnation,
                "learner_step": state.learner_step,
                "tokens_trained": state.tokens_trained,
                "step_seconds": self._step_seconds,
                "loss": state.loss,
            }
            await self._places.heartbeats.send(Heartbeat("learner", state.learner, values))
            await asyncio.sleep(state.opening.run.times.heartbeat_seconds)

    async def _train(self, first_seconds: float) -> None:
        """Steps at a fixed pace, whatever the run does; a learner that is late makes up for it."""
        due = self._clock() + first_seconds
        while True:
            await asyncio.sleep(max(0.0, due - self._clock()))
            self._boundary()
            due = max(due + self._step_seconds, self._clock() + STEP_BEGUN * self._step_seconds)

    def _boundary(self) -> None:
        self._tell(StepTrained(TOKENS, 1.0, b"", self._step_seconds))
        for ask in boundary_commands(self.state, self._ahead()):
            match ask:
                case CopyFragments():
                    self._tell(FragmentsCopied(ask.fragments))
                case AdoptVersions():
                    self._tell(VersionsAdopted(ask.versions, ask.refresh))
                case StoreCheckpoint():
                    self._tell(CheckpointCaptured(ask.learner_step))  # and never said
                case Leave():
                    raise AssertionError("a run under load has no end")
        self._beside()

    def _ahead(self) -> range:
        state, since_seconds = self.state, self._clock() - self._round_heard_at
        pace_seconds = state.pace_seconds or self._step_seconds
        fragments = len(state.fragments)
        return rounds_ahead(state.round, pace_seconds, since_seconds, self._step_seconds, fragments)

    def _beside(self) -> None:
        """Stores the deltas of rounds that are open, and takes what was merged."""
        for ask in background_commands(self.state):
            if isinstance(ask, OfferDelta):
                self._offer(ask)
            else:
                self._fetch(ask)
        self._changes.notify()

    def _offer(self, ask: OfferDelta) -> None:
        copy, state = ask.copy, self.state
        self._tell(OfferStarted(ask.round, copy))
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
        self._places.store.put(key, delta.parts)
        self._tell(OfferStored(ask.round, copy, manifest, 0.001))

    def _fetch(self, ask: FetchVersion) -> None:
        self._tell(FetchStarted(ask.fragment, ask.version))
        self._tell(FetchCompleted(ask.fragment, ask.version, 0.001))

    async def _speak(self) -> None:
        while True:
            word = next_message(self.state)
            if word is None:
                await self._changes.wait(lambda: next_message(self.state) is not None)
                continue
            self._tell(MessageSent(word))
            self._said_at = self._clock()
            while self.state.in_flight == word:
                await self._say(word)
                await self._changes.wait(lambda: self.state.in_flight is None, RESEND_SECONDS)

    async def _say(self, word: LearnerMessage) -> None:
        """No end where a server does not answer in time: the word is said again."""
        with suppress(Trouble):
            await self._inbox.send(word)

    def _tell(self, happening: LocalEvent) -> None:
        self.state = machine.fold(self.state, happening)
