"""A leader reports in its heartbeat that it waits for the tape, as long as it does."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import aclosing

from decodiloco.connect.backends import Backends
from decodiloco.monitor.status.report import status_report
from decodiloco.monitor.status.run_view import empty_view
from decodiloco.monitor.status.watch import format_report
from decodiloco.store.backends.memory import memory_store
from decodiloco.syncer.service import run_syncer
from streams.envelope import Envelope
from streams.heartbeats import Heartbeat, Heartbeats
from streams.memory import MemoryHeartbeats, MemoryInbox, MemoryTape
from streams.tape import AppendOutcome
from tests.support.scripted_run import async_test, config_of, open_scripted_run

TIMES = {"heartbeat_seconds": 0.02, "takeover_seconds": 0.1, "lost_seconds": 20.0}


class StuckTape(MemoryTape):
    """A tape whose fourth append blocks until `unblocked` is set."""

    def __init__(self, run: str) -> None:
        super().__init__(run)
        self.appends = 0
        self.unblocked = asyncio.Event()

    async def append(self, batch: Sequence[Envelope]) -> AppendOutcome:
        self.appends += 1
        if self.appends == 4:
            await self.unblocked.wait()
        return await super().append(batch)


async def next_heartbeat(heartbeats: Heartbeats, waits: bool) -> Heartbeat:
    """The leader's next heartbeat that reports a wait, or none."""
    async with aclosing(heartbeats.listen()) as received:
        async for each in received:
            if each.values.get("leading") == 1 and bool(each.text("waiting")) == waits:
                return each
    raise AssertionError("the heartbeats ended")


@async_test
async def test_status_shows_that_the_leader_waits_for_the_tape():
    name = "stuck"
    tape, heartbeats = StuckTape(name), MemoryHeartbeats(name)
    backends = Backends(tape, {"home": MemoryInbox(name)}, heartbeats, memory_store(name))
    config = config_of(name, times=TIMES)
    run = await open_scripted_run(config, backends)
    playing = asyncio.gather(run.learners(), run_syncer(config, "s", backends))
    waiting = await next_heartbeat(heartbeats, waits=True)
    assert waiting.text("waiting") == "tape"
    view = empty_view(run.opening)
    for envelope in await tape.read(0):
        view.apply(envelope)
    lines = format_report(status_report(view, {"syncer/s": waiting}, 0.0))
    assert "s leads (fencing token 1), waits for the tape; standby: none" in lines[1]
    tape.unblocked.set()
    assert (await next_heartbeat(heartbeats, waits=False)).values["fence"] == 1
    await playing
    assert (await run.state()).closed is not None
