"""A run with real blobs and two scripted learners, for a real syncer to serve.

Both answer round n at learner step 4n, with a delta that depends only on learner and round, so two
executions can be compared by what they merged.
"""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass
from functools import wraps

import numpy as np

from decodiloco.config import Config, parse_config
from decodiloco.connect.backends import Backends
from decodiloco.fragments.layout import Layout, LayoutTensor
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.state import RULES_VERSION, RunState
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.formats.tensors import encode_tensors
from decodiloco.store.keys import delta_key, global_key, opening_key
from decodiloco.store.run.opening import Opening, encode_opening
from streams.codec import make_envelope
from streams.envelope import genesis_digest
from streams.events import DeltaOffered, LearnerJoined, RoundOpened, RunClosed, RunOpened
from streams.heartbeats import Heartbeat
from streams.memory import MemoryHeartbeats, MemoryInbox, MemoryTape
from tests.support.builders import adopted, digest, joined, left, offered, with_paper_outer

FRAGMENTS, ELEMENTS, STEPS, TOKENS = 3, 1000, 4, 100


def async_test(test):
    """Runs an async test in a new event loop, for at most a minute."""
    return wraps(test)(lambda **fixtures: asyncio.run(asyncio.wait_for(test(**fixtures), 60)))


def config_of(name: str, here: dict[str, str] | None = None, **settings: object) -> Config:
    """Quick heartbeats, a quorum of both, an end after six merges."""
    run = {
        "name": name,
        "fragments": FRAGMENTS,
        "inner_steps": FRAGMENTS,
        "quorum": 2,
        "learners_min": 2,
        "end": {"steps": 6},
        "window": {"step_seconds": 0.02, "upload_seconds": 0.02, "overlap": 1},
        "times": {
            "heartbeat_seconds": 0.03,
            "takeover_seconds": 0.2,
            "lost_seconds": 60.0,
            "orphan_seconds_max": 600.0,
        },
        **settings,
    }
    return parse_config({"run": run, "here": here or {"store": f"memory://{name}"}})


def values(*names: object) -> np.ndarray:
    """Random values, seeded by the arguments."""
    seed = int.from_bytes(digest(" ".join(map(str, names)))[:8], "big")
    return np.random.Generator(np.random.Philox(seed)).standard_normal(ELEMENTS, dtype=np.float32)


@dataclass
class ScriptedRun:
    """An opened run, and the learners' side of it."""

    config: Config
    backends: Backends
    opening: Opening

    async def learners(self) -> None:
        """Plays both learners until the run is closed."""
        heartbeats = asyncio.create_task(self.send_heartbeats())
        try:
            await self.send_messages()
        finally:
            heartbeats.cancel()

    async def send_heartbeats(self) -> None:
        while True:
            for name in ("a", "b"):
                await self.backends.heartbeats.send(Heartbeat("learner", name, {"learner_step": 0}))
            await asyncio.sleep(self.config.run.times.heartbeat_seconds)

    async def send_messages(self) -> None:
        """Joins, answers every round and leaves, without heartbeats."""
        inbox = self.backends.inboxes["home"]
        incarnations: dict[str, int] = {}
        sent = {"a": 0, "b": 0}
        reported = {"a": [0] * FRAGMENTS, "b": [0] * FRAGMENTS}
        for name in ("a", "b"):
            await inbox.send(
                joined(name, layout_digest=self.opening.layout.digest, versions=(0,) * FRAGMENTS)
            )
        async for envelope in self.backends.tape.follow(0):
            event = envelope.event
            if isinstance(event, LearnerJoined):
                incarnations[event.learner] = envelope.position
            elif isinstance(event, RoundOpened):
                for name in ("a", "b"):
                    sent[name] += 1
                    message = self.offer(
                        name, incarnations[name], event, sent[name], reported[name]
                    )
                    await inbox.send(message)
            elif isinstance(event, RunClosed):
                for name in ("a", "b"):
                    last = {"said": sent[name] + 1, "seen": 0, "incarnation": incarnations[name]}
                    await inbox.send(
                        left(name, **last, learner_step=1000, tokens_trained=1000 * TOKENS)
                    )
                return

    def offer(
        self, name: str, incarnation: int, event: RoundOpened, number: int, reported: list[int]
    ) -> DeltaOffered:
        """Stores a delta and returns its offer; `reported` tracks the adopted versions."""
        step, fragment = STEPS * event.round, event.fragment
        delta = encode_tensors(
            {f"t{fragment}": values(name, event.round)}, self.config.run.codecs.delta, squares=True
        )
        key = delta_key(self.config.run.name, name, incarnation, fragment, step, delta.manifest)
        self.backends.store.put(key, delta.parts)
        adoptions, inner = (), step
        if event.version - 1 > reported[fragment]:
            reported[fragment], inner = event.version - 1, STEPS
            at = {"learner_step": step - STEPS, "tokens_trained": TOKENS * (step - STEPS)}
            adoptions = (adopted(fragment, event.version - 1, **at, fetch_seconds=0.01),)
        return offered(
            name,
            incarnation=incarnation,
            said=number,
            seen=0,
            round=event.round,
            fragment=fragment,
            base_version=event.version - 1,
            learner_step=step,
            inner_steps=inner,
            tokens=TOKENS * inner,
            tokens_trained=TOKENS * step,
            step_seconds=0.02,
            upload_seconds=0.01,
            loss=3.0,
            adopted=adoptions,
            manifest=delta.manifest,
        )

    async def state(self) -> RunState:
        """Folds the whole tape, independently of any syncer."""
        state = initial_state(self.opening)
        while records := await self.backends.tape.read(state.position):
            for envelope in records:
                state = fold(state, envelope)
        return state


def memory_backends(name: str) -> Backends:
    store = open_store(f"memory://{name}")
    return Backends(MemoryTape(name), {"home": MemoryInbox(name)}, MemoryHeartbeats(name), store)


async def open_scripted_run(config: Config, backends: Backends) -> ScriptedRun:
    """Stores an opening and puts RunOpened on an empty tape."""
    name, store = config.run.name, backends.store
    tensors = tuple(
        LayoutTensor(
            name=f"t{number}",
            shape=(ELEMENTS,),
            dtype="float32",
            fragment=number,
            rule="mean" if number == 0 else "radial",
        )
        for number in range(FRAGMENTS)
    )
    manifests = []
    for number in range(FRAGMENTS):
        blob = encode_tensors({f"t{number}": values("first", number)}, "fp32")
        store.put(global_key(name, number, 0, blob.manifest), blob.parts)
        manifests.append(blob.manifest)
    layout = Layout(fragments=FRAGMENTS, tensors=tensors)
    opening = Opening(with_paper_outer(config.run), layout, tuple(manifests))
    payload, manifest = encode_opening(opening)
    store.put(opening_key(name, manifest), [payload])
    first = RunOpened(
        run=name,
        config_digest=opening.config_digest,
        layout_digest=layout.digest,
        store=store.url,
        opening=manifest,
        rules=RULES_VERSION,
    )
    await backends.tape.append(
        [make_envelope(1, genesis_digest(name), 0, "opener", None, time.time(), first)]
    )
    return ScriptedRun(config, backends, opening)
