"""Crashes a syncer at every point of its work, with scripted learners.

Another syncer replays the tape and takes over. The contributions and bytes of every merge, and the
token accounts, must equal those of a run without a crash.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

import pytest

from decodiloco.config import Config
from decodiloco.connect.backends import Backends
from decodiloco.store.blobs import BlobStore
from decodiloco.store.run.named_blobs import blobs_named_by
from decodiloco.syncer.service import run_syncer
from replay.tape.horizon import horizon_of
from streams.envelope import Envelope
from streams.events import (
    DeltaOffered,
    FragmentMerged,
    HorizonRaised,
    RoundOpened,
    StoreSwept,
    SyncerTookOver,
    VersionStored,
    WindowClosed,
)
from streams.inbox import Inbox, InboxMessage
from streams.tape import AppendOutcome, AppendUnknown, Tape
from tests.support.inventories import inventory_of
from tests.support.scripted_run import ScriptedRun, config_of, memory_backends, open_scripted_run

pytestmark = pytest.mark.long


class Killed(Exception):
    """Simulates the death of the process."""


@dataclass
class Trap:
    """Raises Killed the n-th time that a point is reached."""

    point: str
    nth: int = 1
    passed: int = 0
    sprung: bool = False

    def at(self, point: str) -> None:
        if point == self.point and not self.sprung:
            self.passed += 1
            if self.passed == self.nth:
                self.sprung = True
                raise Killed(f"{point}, time {self.nth}")


@dataclass
class TrappedTape:
    """A tape with crash points. `loses` selects the batches whose acknowledgement is lost."""

    tape: Tape
    trap: Trap
    loses: Callable[[Sequence[Envelope]], bool] = lambda batch: False
    lost: set[int] = field(default_factory=set)

    def __getattr__(self, name):
        return getattr(self.tape, name)

    async def append(self, batch: Sequence[Envelope]) -> AppendOutcome:
        names = [name for kind, name in NAMES if any(isinstance(e.event, kind) for e in batch)]
        for name in ["batch", *names]:
            self.trap.at(f"{name} sent")
        outcome = await self.tape.append(batch)
        for name in ["batch", *names]:
            self.trap.at(f"{name} stored, answer lost")
        if self.loses(batch) and batch[0].position not in self.lost:
            self.lost.add(batch[0].position)
            return AppendUnknown("the answer was lost")
        return outcome

    async def follow(self, after: int, learner: str | None = None) -> AsyncGenerator[Envelope]:
        async for envelope in self.tape.follow(after, learner):
            if isinstance(envelope.event, WindowClosed):
                self.trap.at("window closed")
            yield envelope


NAMES = (
    (FragmentMerged, "merge"),
    (SyncerTookOver, "takeover"),
    (RoundOpened, "opening"),
    (HorizonRaised, "horizon"),
    (StoreSwept, "sweep"),
    (VersionStored, "version"),
)


@dataclass
class TrappedInbox:
    """An inbox with a crash point after an offer is read."""

    inbox: Inbox
    trap: Trap

    def __getattr__(self, name):
        return getattr(self.inbox, name)

    async def follow(self, after: int) -> AsyncGenerator[InboxMessage]:
        async for message in self.inbox.follow(after):
            if message.kind == DeltaOffered.kind:
                self.trap.at("inbox read")
            yield message


@dataclass
class TrappedStore:
    """A store with crash points after reads, writes and deletions."""

    store: BlobStore
    trap: Trap

    def __getattr__(self, name):
        return getattr(self.store, name)

    def put(self, key: str, parts: Sequence[bytes | memoryview]) -> None:
        self.store.put(key, parts)
        for folder, name in (("global", "parameters"), ("outer", "momentum"), ("report", "report")):
            if f"/{folder}/" in key:
                self.trap.at(f"{name} stored")

    def read(
        self, key: str, start: int, stop: int, bypass_cache: bool = False
    ) -> bytes | memoryview:
        payload = self.store.read(key, start, stop, bypass_cache)
        if "/delta/" in key:
            self.trap.at("first byte fetched")
        return payload

    def delete(self, key: str) -> None:
        self.store.delete(key)
        self.trap.at("blob deleted")


def trapped(run: ScriptedRun, trap: Trap) -> Backends:
    """The run's backends with crash points, for one syncer."""
    backends = run.backends
    return replace(
        backends,
        tape=TrappedTape(backends.tape, trap),
        inboxes={"home": TrappedInbox(backends.inboxes["home"], trap)},
        store=TrappedStore(backends.store, trap),
    )


@dataclass(frozen=True)
class RunOutcome:
    """What a crash must not change."""

    members: dict[int, list[tuple[str, int]]]
    blobs: dict[int, tuple[bytes, bytes]]
    fates: dict[str, list[dict[str, int]]]
    fences: int = field(compare=False)


def short_retention(name: str) -> Config:
    """A config with short retention, so that blobs are deleted during the run."""
    keeps = {"retention": {"keep_merges": 1}, "snapshot_merges": 1, "store_every_versions": 2}
    return config_of(name, **keeps, end={"steps": 15})


async def run_with_crashes(name: str, trap: Trap) -> RunOutcome:
    """Runs to the end, starting a new syncer after each crash, and checks the store."""
    run = await open_scripted_run(short_retention(name), memory_backends(name))
    learners = asyncio.create_task(run.learners())
    served = False
    for attempt in range(4):
        syncer = run_syncer(run.config, f"s{attempt}", trapped(run, trap))
        with suppress(Killed):
            await asyncio.wait_for(syncer, 30)
            served = True
            break
    assert served, "no syncer came to the run's end"
    await asyncio.wait_for(learners, 5)
    await check_the_store(run)
    return await outcome_of(run)


async def check_the_store(run: ScriptedRun) -> None:
    """Blobs below the last completed sweep are deleted; those above the horizon exist."""
    records = await run.backends.tape.read(0, 10_000)
    swept = [each.event for each in records if isinstance(each.event, StoreSwept)]
    assert len(swept) >= 2 and swept[-1].blobs > 0
    raised = horizon_of(records)
    name, events = run.config.run.name, [(each.position, each.event) for each in records]
    unswept = raised.raised_at if raised.position > swept[-1].position else 0
    needed = inventory_of(name, events)
    done = inventory_of(name, [each for each in events if each[0] != unswept])
    opening, store = (await run.state()).opening, run.backends.store
    for envelope in records:
        for key, manifest in blobs_named_by(run.config.run.name, envelope.event, opening):
            if (
                envelope.position == 1
                or "/report/" in key
                or needed.has_blobs_at(envelope.position)
            ):
                assert store.size(key) == manifest.bytes, (envelope.position, key)
            elif not done.has_blobs_at(envelope.position):
                assert store.size(key) is None, (envelope.position, key)


async def outcome_of(run: ScriptedRun) -> RunOutcome:
    offers: dict[int, tuple[str, int]] = {}
    members: dict[int, list[tuple[str, int]]] = {}
    blobs: dict[int, tuple[bytes, bytes]] = {}
    for envelope in await run.backends.tape.read(0, 10_000):
        event = envelope.event
        if isinstance(event, DeltaOffered):
            offers[envelope.position] = (event.learner, event.learner_step)
        if isinstance(event, FragmentMerged):
            assert event.round not in blobs, "a round was merged twice"
            members[event.round] = [offers[position] for position in event.contributions]
            blobs[event.round] = (event.parameters.digest, event.momentum.digest)
    state = await run.state()
    fates = {
        name: [learner.token_fates(number) for number in range(len(state.fragments))]
        for name, learner in state.learners.items()
    }
    return RunOutcome(members, blobs, fates, state.fence)


POINTS = [
    "inbox read",
    "batch sent",
    "batch stored, answer lost",
    "opening sent",
    "opening stored, answer lost",
    "window closed",
    "first byte fetched",
    "parameters stored",
    "momentum stored",
    "report stored",
    "merge sent",
    "merge stored, answer lost",
    "takeover sent",
    "takeover stored, answer lost",
    "horizon sent",
    "horizon stored, answer lost",
    "blob deleted",
    "version sent",
    "version stored, answer lost",
    "sweep sent",
    "sweep stored, answer lost",
]


@pytest.fixture(scope="module")
def undisturbed() -> RunOutcome:
    return asyncio.run(run_with_crashes("quiet", Trap("never")))


def test_the_undisturbed_run_is_complete(undisturbed):
    assert undisturbed.fences == 1
    assert sorted(undisturbed.blobs) == list(range(1, len(undisturbed.blobs) + 1))
    assert len(undisturbed.blobs) >= 9
    for fates in undisturbed.fates.values():
        for fate in fates:
            assert sum(fate.values()) == 100_000


@pytest.mark.parametrize("nth", [1, 3])
@pytest.mark.parametrize("point", POINTS)
def test_a_syncer_may_die_at_any_point(undisturbed, point, nth):
    name = f"{point} {nth}".replace(" ", "-").replace(",", "")
    trap = Trap(point, nth)
    if point.startswith("takeover") and nth > 1:
        trap = TwoTraps(point, 2)  # a second takeover needs an earlier crash
    run = asyncio.run(run_with_crashes(name, trap))
    assert trap.sprung, f"the point {point!r} was never reached {nth} times"
    deaths = 2 if isinstance(trap, TwoTraps) else 1
    without_fence = point == "takeover sent" or (point == "batch sent" and nth == 1)
    assert run.fences == 1 + deaths - without_fence
    assert run == undisturbed


@dataclass
class TwoTraps(Trap):
    """Also crashes at a merge, so that there is a second takeover to crash in."""

    first: Trap = field(default_factory=lambda: Trap("merge sent", 2))

    def at(self, point: str) -> None:
        self.first.at(point)
        super().at(point)


def test_lost_acknowledgements_change_nothing(undisturbed):
    async def run_losing_acknowledgements() -> RunOutcome:
        run = await open_scripted_run(short_retention("deaf"), memory_backends("deaf"))
        learners = asyncio.create_task(run.learners())
        backends = trapped(run, Trap("never"))
        lossy = TrappedTape(run.backends.tape, Trap("never"), loses=lambda batch: True)
        await asyncio.wait_for(run_syncer(run.config, "s", replace(backends, tape=lossy)), 60)
        await learners
        return await outcome_of(run)

    assert asyncio.run(run_losing_acknowledgements()) == undisturbed
