"""Long asks in threads: started once, forgotten when owed no more, begun anew when it is needed."""

from __future__ import annotations

import asyncio

import pytest

from decodiloco.backends import Backends
from decodiloco.errors import BlobMissing
from decodiloco.merge import kernel_loading
from decodiloco.store.memory import MemoryStore
from decodiloco.syncer.batches import EventDraft
from decodiloco.syncer.command_runner import CommandRunner
from decodiloco.syncer.commands import CloseRun, StoreSnapshot
from streams.errors import Trouble
from streams.memory import MemoryHeartbeats, MemoryInbox, MemoryTape
from tests.support.scripted_run import config_of, memory_backends, open_scripted_run

CLOSE = CloseRun(0, 1, 0.0)


class SyncerDriver:
    """What a carrier gives back, and a bell."""

    def __init__(self, places: Backends) -> None:
        self.drafts: list[tuple[str, EventDraft]] = []
        self.bell = asyncio.Event()
        self.carrier = CommandRunner(places, 2, self.take)

    def take(self, key: str, draft: EventDraft) -> None:
        self.drafts.append((key, draft))
        self.bell.set()

    async def until(self, count: int) -> None:
        async with asyncio.timeout(20):
            while len(self.drafts) < count:
                self.bell.clear()
                await self.bell.wait()


def test_an_ask_is_carried_out_once_until_it_is_forgotten() -> None:
    async def story() -> None:
        places = memory_backends("carried")
        state = await (await open_scripted_run(config_of("carried"), places)).state()
        driver = SyncerDriver(places)
        driver.carrier.reconcile(state, (CLOSE,))
        await driver.until(1)
        driver.carrier.reconcile(state, (CLOSE, StoreSnapshot(0)))
        await driver.until(2)
        assert [key for key, _ in driver.drafts] == [CLOSE.key, StoreSnapshot(0).key]
        driver.carrier.forget(CLOSE.key)
        driver.carrier.reconcile(state, (CLOSE, StoreSnapshot(0)))
        await driver.until(3)
        assert driver.drafts[2][0] == CLOSE.key, "still owed after its draft came to nothing"
        await driver.carrier.close()

    asyncio.run(story())


def test_an_ask_that_is_owed_no_more_and_again_is_carried_out_again() -> None:
    async def story() -> None:
        places = memory_backends("again")
        state = await (await open_scripted_run(config_of("again"), places)).state()
        driver = SyncerDriver(places)
        for count in (1, 2):
            driver.carrier.reconcile(state, (CLOSE,))
            await driver.until(count)
            driver.carrier.reconcile(state, ())
        await driver.carrier.close()

    asyncio.run(story())


def test_what_merges_nothing_needs_no_loops(monkeypatch: pytest.MonkeyPatch) -> None:
    def missing() -> bool:
        raise Trouble("the loops could not be loaded")

    async def story() -> None:
        places = memory_backends("loopless")
        state = await (await open_scripted_run(config_of("loopless"), places)).state()
        monkeypatch.setattr(kernel_loading, "are_ready", missing)
        driver = SyncerDriver(places)
        driver.carrier.reconcile(state, (StoreSnapshot(0),))
        while not driver.drafts:
            driver.carrier.raise_failures()
            await asyncio.sleep(0.01)
        await driver.carrier.close()

    asyncio.run(story())


def test_what_a_job_dies_of_is_raised() -> None:
    async def story() -> None:
        places = memory_backends("broken")
        state = await (await open_scripted_run(config_of("broken"), places)).state()
        empty = Backends(
            MemoryTape("broken"),
            {"home": MemoryInbox("broken")},
            MemoryHeartbeats("broken"),
            MemoryStore("empty"),
        )
        driver = SyncerDriver(empty)
        driver.carrier.reconcile(state, (CLOSE,))
        async with asyncio.timeout(20):
            with pytest.raises(BlobMissing):
                while True:
                    driver.carrier.raise_failures()
                    await asyncio.sleep(0)
        assert driver.drafts == []
        await driver.carrier.close()

    asyncio.run(story())
