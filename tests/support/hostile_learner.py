"""A scripted learner that can send arbitrary offers to real backends, and a tape follower.

By default an offer is valid: four steps of a hundred tokens from the newest version.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass
from operator import attrgetter
from typing import Any

import numpy as np

from decodiloco.connect.backends import Backends
from decodiloco.fragments.schedule import fragment_of_round
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.state import RunState
from decodiloco.store.formats.tensors import PreparedBlob, encode_tensors
from decodiloco.store.keys import key_of_offer
from decodiloco.store.run.opening import Opening
from streams.envelope import Envelope
from streams.events import (
    DeltaOffered,
    DeltaRefused,
    FragmentMerged,
    LearnerJoined,
    MergeAbandoned,
    WindowClosed,
)
from tests.support.builders import adopted, joined, offered

STEPS, TOKENS = 4, 100


@dataclass(frozen=True)
class OfferOutcome:
    """The outcome of an offer, with the record that decided it and the reason, if any."""

    kind: str
    reason: str
    envelope: Envelope
    position: int = 0


class RunObserver:
    """Follows and folds a tape, and lets tests wait for records."""

    def __init__(self, backends: Backends, opening: Opening) -> None:
        self.backends = backends
        self.state: RunState = initial_state(opening)
        self.tape: list[Envelope] = []
        self._news = asyncio.Condition()

    async def follow(self) -> None:
        async with aclosing(self.backends.tape.follow(0)) as records:
            async for envelope in records:
                self.state = fold(self.state, envelope)
                async with self._news:
                    self.tape.append(envelope)
                    self._news.notify_all()

    async def first[T](
        self, found: Callable[[Envelope], T | None], after: int = 0, seconds: float = 60.0
    ) -> T:
        """Waits for the first record after a position for which `found` returns a value."""
        at = after
        async with asyncio.timeout(seconds):
            while True:
                while at < len(self.tape):
                    at += 1
                    thing = found(self.tape[at - 1])
                    if thing is not None:
                        return thing
                async with self._news:
                    while len(self.tape) <= at:
                        await self._news.wait()

    async def wait_for(self, kind: type, after: int = 0, seconds=60.0, **fields) -> Envelope:
        """Waits for the first record after a position with this event type and these fields."""

        def select(envelope: Envelope) -> Envelope | None:
            event = envelope.event
            matches = (getattr(event, name) == value for name, value in fields.items())
            return envelope if isinstance(event, kind) and all(matches) else None

        return await self.first(select, after, seconds)

    async def merges(self, count: int, after: int | None = None) -> list[Envelope]:
        """Waits for `count` merges after a position, by default the current one."""
        at = len(self.tape) if after is None else after
        merges: list[Envelope] = []
        while len(merges) < count:
            merges.append(await self.wait_for(FragmentMerged, at))
            at = merges[-1].position
        return merges

    def events_of[T](self, kind: type[T]) -> list[T]:
        return [envelope.event for envelope in self.tape if isinstance(envelope.event, kind)]


@asynccontextmanager
async def following(backends: Backends, opening: Opening) -> AsyncGenerator[RunObserver]:
    follower = RunObserver(backends, opening)
    task = asyncio.create_task(follower.follow())
    try:
        yield follower
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        if not task.cancelled() and task.exception() is not None:
            raise task.exception()


class HostileLearner:
    def __init__(self, follower: RunObserver, name: str) -> None:
        self.follower = follower
        self.name = name
        self.step = 0
        self.message_number = 0
        self.incarnation = 0

    @property
    def inbox(self) -> Any:
        """The home inbox, which also accepts arbitrary bytes with `send_raw`."""
        return self.follower.backends.inboxes["home"]

    async def join(self) -> int:
        """Joins the run and returns the new incarnation."""
        state, nonce = self.follower.state, secrets.token_bytes(16)
        known = state.learners.get(self.name)
        self.step, self.message_number = (known.learner_step if known else 0), 0
        message = joined(
            self.name,
            nonce=nonce,
            seen=state.position,
            layout_digest=state.layout.digest,
            versions=state.versions,
            learner_step=self.step,
            tokens_trained=known.tokens_trained if known else 0,
        )
        await self.inbox.send(message)
        self.incarnation = (await self.follower.wait_for(LearnerJoined, nonce=nonce)).position
        return self.incarnation

    def arrays(self, fragment: int, scale: float = 1e-3) -> dict[str, np.ndarray]:
        """A random delta with the right shapes, seeded by the step."""
        rng = np.random.Generator(np.random.Philox(self.step))
        return {
            tensor.name: scale * rng.standard_normal(tensor.shape, dtype=np.float32)
            for tensor in self.follower.state.layout.tensors_of(fragment)
        }

    def encoded(self, arrays: Mapping[str, np.ndarray]) -> PreparedBlob:
        """Encodes a delta as an honest learner does."""
        return encode_tensors(arrays, self.follower.state.config.codecs.delta, squares=True)

    def message(self, delta: PreparedBlob, **fields: object) -> DeltaOffered:
        """An offer of four more steps for the newest round. `fields` override its values."""
        state = self.follower.state
        learner, fragment = state.learners[self.name], self.fragment
        begin, newest = self.step, state.versions[fragment]
        self.step, self.message_number = self.step + STEPS, self.message_number + 1
        seen = ()
        if newest > learner.adopted[fragment]:
            seen = (adopted(fragment, newest, learner_step=begin, tokens_trained=TOKENS * begin),)
        else:
            begin = learner.anchor_steps[fragment]
        return offered(
            self.name,
            **{
                "incarnation": self.incarnation,
                "said": self.message_number,
                "round": state.next_round - 1,
                "fragment": fragment,
                "base_version": newest,
                "learner_step": self.step,
                "inner_steps": self.step - begin,
                "tokens": TOKENS * (self.step - begin),
                "tokens_trained": TOKENS * self.step,
                "step_seconds": 0.01,
                "upload_seconds": 0.01,
                "adopted": seen,
                "manifest": delta.manifest,
                **fields,
            },
        )

    @property
    def fragment(self) -> int:
        """The fragment of the newest round."""
        state = self.follower.state
        return fragment_of_round(state.next_round - 1, len(state.fragments))

    async def offer(
        self, delta: PreparedBlob | None = None, stored: bool = True, **fields: object
    ) -> OfferOutcome:
        """Stores a delta (a valid one by default), offers it, and waits for the outcome."""
        delta = delta or self.encoded(self.arrays(self.fragment))
        message = self.message(delta, **fields)
        if stored:
            key = key_of_offer(self.follower.state.run, message)
            await asyncio.to_thread(self.follower.backends.store.put, key, delta.parts)
        return await self.send(message)

    async def send(self, message: DeltaOffered) -> OfferOutcome:
        """Sends an offer and waits for the outcome."""
        before = len(self.follower.tape)
        await self.inbox.send(message)
        admitted = await self.follower.first(lambda e: _admitted(e, message), before)
        if isinstance(admitted.event, DeltaRefused):
            return OfferOutcome("refused", admitted.event.reason, admitted)
        return await self.follower.first(
            lambda e: outcome_in(e, admitted.position), admitted.position
        )


def _admitted(envelope: Envelope, message: DeltaOffered) -> Envelope | None:
    event = envelope.event
    if not isinstance(event, DeltaOffered | DeltaRefused):
        return None
    identity = attrgetter("learner", "incarnation", "said")
    return envelope if identity(event) == identity(message) else None


def outcome_in(envelope: Envelope, position: int) -> OfferOutcome | None:
    """The outcome of the offer at a position, if this record decides it."""
    match envelope.event:
        case FragmentMerged() | MergeAbandoned() as event:
            for each in event.left_out:
                if each.position == position:
                    kind = "left_out" if isinstance(event, FragmentMerged) else "abandoned"
                    return OfferOutcome(kind, each.reason, envelope, position)
            if isinstance(event, FragmentMerged) and position in event.contributions:
                return OfferOutcome("merged", "", envelope, position)
        case WindowClosed(superseded=superseded) if position in superseded:
            return OfferOutcome("superseded", "", envelope, position)
        case _:
            pass
    return None
