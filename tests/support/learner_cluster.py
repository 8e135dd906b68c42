"""A run on in-memory backends, with real sessions, threads and syncer, and injectable faults."""

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import count

import torch

import decodiloco
from decodiloco.config import parse_config
from decodiloco.connect.backends import Backends
from decodiloco.process.network_thread import NetworkThread
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.syncer.service import run_syncer
from streams.codec import make_envelope
from streams.envelope import Envelope
from streams.events import Event
from streams.memory import MemoryHeartbeats, MemoryInbox, MemoryTape
from streams.tape import Appended
from tests.support.stepped_run import small_model, train_plainly

TIMES = {"takeover_seconds": 0.2, "heartbeat_seconds": 0.05, "lost_seconds": 2.0}
ORPHAN_SOON = TIMES | {"lost_seconds": 0.5, "orphan_seconds_max": 1.0}
NO_CHECKPOINTS = {"checkpoint_steps": 100_000}
WAIT_SECONDS_MAX = 60


class HookedStore(MemoryStore):
    """Shares another store's blobs, and calls a hook that may block or raise before each access."""

    def __init__(self, shared: MemoryStore) -> None:
        vars(self).update(vars(shared))
        self.hook: Callable[[str], object] = lambda key: None

    def put(self, key, parts):
        if "/doctor/" not in key:  # a busy machine makes a learner probe the latency at any time
            self.hook(key)
        super().put(key, parts)

    def read(self, key, start, stop, bypass_cache=False):
        if "/doctor/" not in key:
            self.hook(key)
        return super().read(key, start, stop, bypass_cache)

    def delete(self, key):
        assert "/doctor/" in key, "a learner must not delete the run's blobs"
        super().delete(key)

    def close(self):
        raise AssertionError("a learner must not close backends that it was given")


class BreakableInbox(MemoryInbox):
    failure: Exception | None = None

    async def send(self, message):
        if self.failure is not None:
            raise self.failure
        return await super().send(message)


class TrainingLoop:
    """A user's training loop around a session."""

    def __init__(self, config, learner, model, backends) -> None:
        self.model = model
        self.optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
        self.session = decodiloco.join(config, learner, model, self.optimizer, backends)
        self.steps = 0

    def train(self, steps: int = 1) -> None:
        for _ in range(steps):
            self.steps += 1
            loss = train_plainly(self.model, self.optimizer, self.steps + 1000 * self.session.slot)
            self.session.step(tokens=8, loss=loss, cursor={"at": self.steps})

    def train_until(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while not condition():
            assert time.monotonic() < deadline
            self.train()

    def train_to_end(self) -> None:
        self.train_until(lambda: self.session.finished)


class MemoryCluster:
    """An open run. Faults of the learners' store do not affect the syncer."""

    def __init__(self, **settings: object) -> None:
        window = {"step_seconds": 0.01, "upload_seconds": 0.01}
        run = {"name": "trial", "fragments": 2, "inner_steps": 2, "times": TIMES, "window": window}
        self.config = parse_config({"run": run | settings, "here": {"store": "memory://unused"}})
        self.tape, self.inbox = MemoryTape("trial"), BreakableInbox("trial")
        store = MemoryStore("trial")
        self.backends = Backends(self.tape, {"home": self.inbox}, MemoryHeartbeats("trial"), store)
        self.learner_store = HookedStore(store)
        self._seeds = count(1)
        decodiloco.open_run(self.config, small_model(), self.backends)

    def join(self, learner: str = "a", model=None, **backends) -> TrainingLoop:
        """By default each learner joins with different parameters, which the run overwrites."""
        given = replace(self.backends, **{"store": self.learner_store, **backends})
        return TrainingLoop(self.config, learner, model or small_model(next(self._seeds)), given)

    @contextmanager
    def syncer(self) -> Iterator[None]:
        network = NetworkThread("syncer")
        running = network.start(run_syncer(self.config, "s", self.backends))
        try:
            yield
        finally:
            running.cancel()
            network.stop()

    def append(self, event: Event) -> None:
        """Appends an event in the name of the last writer."""
        while True:
            last = self.records()[-1]
            record = make_envelope(
                last.position + 1, last.digest, last.fence, last.writer, None, 0.0, event
            )
            if isinstance(asyncio.run(self.tape.append([record])), Appended):
                return

    def records(self) -> list[Envelope]:
        return asyncio.run(self.tape.read(0, 100_000))

    def events_of(self, *kinds: type) -> list:
        return [record.event for record in self.records() if isinstance(record.event, kinds)]

    def wait_for(self, kind: type) -> None:
        async def follow():
            async for record in self.tape.follow(0):
                if isinstance(record.event, kind):
                    return

        asyncio.run(asyncio.wait_for(follow(), WAIT_SECONDS_MAX))
