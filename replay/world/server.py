"""What the simulated NATS server holds: the tape, the inboxes and the subscriptions."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Generic, TypeVar

from decodiloco.config import RunConfig
from replay.world.process import Process
from streams.calls import CallHandler
from streams.envelope import Envelope, Source
from streams.events import learner_of
from streams.heartbeats import Heartbeat
from streams.inbox import InboxMessage
from streams.tape import BATCH_MAX, Appended, AppendRefused

T = TypeVar("T")

INBOX_ID = "first"


class WorldStream(Generic[T]):
    """Items in order, each for all followers or for those of one learner."""

    def __init__(self) -> None:
        self.items: list[T] = []
        self.audiences: list[str | None] = []
        self.waiting: list[tuple[str | None, Callable[[], None]]] = []

    def add(self, item: T, learner: str | None = None) -> None:
        self.items.append(item)
        self.audiences.append(learner)
        self.wake(learner)

    def wake(self, learner: str | None = None) -> None:
        """Wakes the followers that an item for this learner concerns."""
        waiting, self.waiting = self.waiting, []
        for follower, wake in waiting:
            if learner is None or follower in (None, learner):
                wake()
            else:
                self.waiting.append((follower, wake))


class WorldServer:
    """`on_record` sees each record at the moment it is stored.

    `attempted` and `acknowledged` are the writers' own view (digest: position), for checks.
    """

    def __init__(self, run: RunConfig, on_record: Callable[[Envelope], None]) -> None:
        self.run = run.name
        self.tape: WorldStream[Envelope] = WorldStream()
        self.inboxes = {region: WorldStream[InboxMessage]() for region in run.regions}
        self.listeners: dict[Process, Callable[[Heartbeat], None]] = {}
        self.handlers: dict[str, tuple[Process, CallHandler]] = {}
        self.attempted: dict[bytes, int] = {}
        self.acknowledged: dict[bytes, int] = {}
        self.duplicates_messages = False
        self.is_full = False
        self._on_record = on_record

    def append(self, batch: Sequence[Envelope]) -> Appended | AppendRefused:
        assert 1 <= len(batch) <= BATCH_MAX
        if batch[0].position != len(self.tape.items) + 1:
            return AppendRefused(f"the tape ends at {len(self.tape.items)}")
        for envelope in batch:
            self.tape.add(envelope, learner_of(envelope.event))
            self._on_record(envelope)
        return Appended(batch[-1].position)

    def put(self, region: str, sender: str, kind: str, payload: bytes) -> int:
        """Stores a message in an inbox and returns its sequence."""
        inbox = self.inboxes[region]
        sequence = len(inbox.items) + 1
        inbox.add(InboxMessage(Source(region, INBOX_ID, sequence), sender, kind, payload))
        return sequence

    def publish(self, heartbeat: Heartbeat) -> None:
        """Syncers get all heartbeats and others those of syncers, as their keys permit."""
        for process, deliver in self.listeners.items():
            if heartbeat.role == "syncer" or process.machine.role == "syncer":
                deliver(heartbeat)
