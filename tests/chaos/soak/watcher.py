"""Observes a run's tape and inbox over a direct connection that bypasses the fault proxies."""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import Callable
from contextlib import aclosing

from streams.envelope import Envelope
from streams.events import DeltaOffered, FragmentMerged, RoundOpened, RunClosed, SyncerTookOver
from streams.inbox import InboxMessage
from streams.nats.connection import Connection
from tests.chaos.soak.settings import REGION

MESSAGES_MAX = 4000


class SoakWatcher:
    def __init__(self, connection: Connection, run: str) -> None:
        self._tape = connection.tape(run)
        self._inbox = connection.inbox(run, REGION)
        self.messages: deque[InboxMessage] = deque(maxlen=MESSAGES_MAX)
        self.leader = ""
        self.step = 0
        self.tokens = 0
        self.position = 0
        self.closed: RunClosed | None = None
        self.merged_at: list[float] = []
        self.merged_without_loss = 0
        self._without_loss: set[int] = set()  # positions of offers

    async def follow(self) -> None:
        """Follows the tape until cancelled."""
        async with aclosing(self._tape.follow(self.position)) as records:
            async for envelope in records:
                self._apply(envelope)

    async def listen(self) -> None:
        """Collects inbox messages until cancelled."""
        after = self.messages[-1].source.sequence if self.messages else 0
        async with aclosing(self._inbox.follow(after)) as messages:
            async for message in messages:
                self.messages.append(message)

    async def until(self, condition: Callable[[], bool], seconds: float) -> bool:
        """Waits for a condition. Returns False on a time-out."""
        deadline = time.monotonic() + seconds
        while not condition():
            if time.monotonic() > deadline:
                return False
            await asyncio.sleep(0.02)
        return True

    def _apply(self, envelope: Envelope) -> None:
        self.position = envelope.position
        match envelope.event:
            case SyncerTookOver(syncer=syncer):
                self.leader = syncer
            case RoundOpened(tokens=tokens):
                self.tokens = tokens
            case DeltaOffered(loss=loss) if math.isnan(loss):
                self._without_loss.add(envelope.position)
            case FragmentMerged(step=step, contributions=offers):
                self.merged_without_loss += len(self._without_loss.intersection(offers))
                self.step = step
                self.merged_at.append(time.monotonic())
            case RunClosed() as closed:
                self.closed = closed
            case _:
                pass
