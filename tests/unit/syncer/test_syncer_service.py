"""A whole syncer on memory backends: outages, silent learners, standbys and deposed leaders."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from dataclasses import replace

import pytest

from decodiloco.config import Config
from decodiloco.connect.backends import Backends
from decodiloco.errors import BlobMissing
from decodiloco.merge.versions import VersionReader
from decodiloco.protocol.draft_events import EventDraft, PlannedRecord, TapeWriter, plan_batch
from decodiloco.protocol.machine import initial_state
from decodiloco.protocol.state import RunState
from decodiloco.store.keys import global_key
from decodiloco.syncer.follower import TapeFollower
from decodiloco.syncer.leader_term import LeaderTerm
from decodiloco.syncer.liveness import Liveness
from decodiloco.syncer.service import run_syncer
from streams.codec import make_envelope
from streams.envelope import Envelope
from streams.errors import ServerUnreachable
from streams.events import Event, LearnerLost, SyncerTookOver, WindowClosed
from streams.memory import MemoryHeartbeats, MemoryInbox, MemoryTape
from streams.tape import AppendOutcome
from tests.support.builders import joined, took_over
from tests.support.scripted_run import (
    ScriptedRun,
    async_test,
    config_of,
    memory_backends,
    open_scripted_run,
)


class ShakyTape(MemoryTape):
    """Unreachable for two calls of `last` after the three of a syncer's start."""

    calls = 0

    async def last(self) -> int:
        self.calls += 1
        if self.calls in (4, 5):
            raise ServerUnreachable("no NATS server answers")
        return await super().last()


class ShakyInbox(MemoryInbox):
    """Unreachable for the first call of `inbox_id`."""

    calls = 0

    async def inbox_id(self) -> str:
        self.calls += 1
        if self.calls == 1:
            raise ServerUnreachable("no NATS server answers")
        return await super().inbox_id()


async def served(config: Config, backends: Backends, *syncers: str) -> ScriptedRun:
    """Opens a run and lets these syncers serve it to its end."""
    run = await open_scripted_run(config, backends)
    await asyncio.gather(run.learners(), *(run_syncer(config, name, backends) for name in syncers))
    assert (await run.state()).closed is not None
    return run


async def recorded(backends: Backends, kind: type) -> list[Event]:
    records = await backends.tape.read(0, 10_000)
    return [record.event for record in records if isinstance(record.event, kind)]


@async_test
async def test_a_takeover_survives_an_unreachable_server():
    tape, inbox = ShakyTape("shaky"), ShakyInbox("shaky")
    backends = replace(memory_backends("shaky"), tape=tape, inboxes={"home": inbox})
    run = await served(config_of("shaky"), backends, "s")
    assert (await run.state()).fence == 1
    assert tape.calls >= 6 and inbox.calls == 2


@async_test
async def test_a_start_survives_an_unreachable_server():
    tape = ShakyTape("late")
    tape.calls = 3
    backends = replace(memory_backends("late"), tape=tape)
    run = await served(config_of("late"), backends, "s")
    assert (await run.state()).fence == 1


@async_test
async def test_messages_keep_a_learner_without_heartbeats_live():
    times = {"heartbeat_seconds": 0.03, "takeover_seconds": 0.1, "lost_seconds": 0.25}
    config = config_of("mute", times={**times, "orphan_seconds_max": 600.0}, end={"steps": 60})
    backends = memory_backends("mute")
    run = await open_scripted_run(config, backends)
    await asyncio.gather(run_syncer(config, "s", backends), run.send_messages())
    assert len(await recorded(backends, LearnerLost)) < 10


@async_test
async def test_a_second_syncer_stands_by_and_both_end_with_the_run():
    backends = memory_backends("pair")
    await served(config_of("pair"), backends, "s1", "s2")
    fences = [event.fence for event in await recorded(backends, SyncerTookOver)]
    assert fences == list(range(1, len(fences) + 1))


class PausedTape(MemoryTape):
    """Hides the records after `position` until the syncer calls `last` or appends."""

    def __init__(self, run: str, position: int) -> None:
        super().__init__(run)
        self._position = position
        self._resumed = asyncio.Event()

    async def follow(self, after: int, learner: str | None = None) -> AsyncGenerator[Envelope]:
        async for envelope in super().follow(after, learner):
            if envelope.position > self._position:
                await self._resumed.wait()
            yield envelope

    async def last(self) -> int:
        self._resumed.set()
        return await super().last()

    async def append(self, batch: Sequence[Envelope]) -> AppendOutcome:
        self._resumed.set()
        return await super().append(batch)


async def frozen_before_a_merge(name: str, is_deposed: bool) -> None:
    """Resumes a leader whose merge input was deleted, optionally after another's takeover."""
    config = config_of(name)
    times = config.run.times.model_copy(update={"fetch_seconds_max": 0.05})
    config = config.model_copy(update={"run": config.run.model_copy(update={"times": times})})
    run = await served(config, memory_backends(name), "s")
    records = await run.backends.tape.read(0, 10_000)
    window = [each for each in records if isinstance(each.event, WindowClosed)][3]
    tape = PausedTape(name, window.position)
    others = records[: window.position]
    if is_deposed:
        event = took_over("another", fence=2)
        others.append(
            make_envelope(window.position + 1, window.digest, 2, "another", None, 0.0, event)
        )
    await MemoryTape.append(tape, others)
    backends = Backends(
        tape, {"home": MemoryInbox(name)}, MemoryHeartbeats(name), run.backends.store
    )
    follower = TapeFollower(backends, initial_state(run.opening))
    following = asyncio.create_task(follower.follow())
    await follower.wait_for_position(window.position)
    state = follower.state
    (round_,) = state.rounds.values()
    base = initial_state(run.opening).fragments[round_.fragment]  # the nearest stored version
    backends.store.delete(global_key(name, round_.fragment, base.version, base.parameters))
    liveness = Liveness("s", times, asyncio.get_running_loop().time)
    term = LeaderTerm(
        config, backends, follower, liveness, TapeWriter("s", 1), VersionReader(backends.store)
    )
    await term.run(lambda: False)
    following.cancel()
    assert follower.state.leader == "another"


@async_test
async def test_a_deposed_leader_whose_blobs_were_swept_stands_down():
    await frozen_before_a_merge("frozen", is_deposed=True)


@async_test
async def test_a_current_leader_fails_with_the_key_of_a_missing_blob():
    with pytest.raises(BlobMissing, match="still/global/"):
        await frozen_before_a_merge("still", is_deposed=False)


@async_test
async def test_a_planned_state_is_used_only_for_the_record_that_was_planned():
    run = await open_scripted_run(config_of("foreseen"), memory_backends("foreseen"))
    follower = TapeFollower(run.backends, initial_state(run.opening))
    following = asyncio.create_task(follower.follow())
    try:
        await follower.wait_for_position(1)
        stored, other = takeover_by("s", follower.state), takeover_by("t", follower.state)
        follower.expect(other)
        await run.backends.tape.append([each.envelope for each in stored])
        await follower.wait_for_position(2)
        assert follower.state == stored[-1].state and follower.state.leader == "s"

        joins = [EventDraft(lambda _, who=who: joined(who)) for who in "ab"]
        batch = plan_batch(follower.state, joins, TapeWriter("s", 1), 2.0)
        follower.expect(batch)
        await run.backends.tape.append([each.envelope for each in batch])
        await follower.wait_for_position(4)
        assert follower.state is batch[-1].state  # it was not folded again
        assert follower.state == await run.state()
    finally:
        following.cancel()


def takeover_by(syncer: str, state: RunState) -> list[PlannedRecord]:
    return plan_batch(state, [EventDraft(lambda _: took_over(syncer))], TapeWriter(syncer, 1), 1.0)
