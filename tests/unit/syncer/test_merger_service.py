"""The merger process serves until the run is closed or no syncer is left."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from decodiloco.connect.backends import Backends
from decodiloco.errors import Orphaned
from decodiloco.merger.request import MergeFailed, decode_answer
from decodiloco.merger.service import Merger
from streams.heartbeats import Heartbeat
from tests.support.memory_calls import MemoryCalls
from tests.support.scripted_run import async_test, config_of, memory_backends


def backends_of(name: str) -> Backends:
    return replace(memory_backends(name), calls=MemoryCalls(name))


def merger_of(name: str, backends: Backends, **times: float) -> Merger:
    wanted = {"heartbeat_seconds": 0.1, "takeover_seconds": 0.5, **times}
    return Merger(config_of(name, times=wanted), "m1", backends)


@async_test
async def test_a_merger_serves_until_a_syncer_reports_that_the_run_is_closed():
    backends = backends_of("closed")
    running = asyncio.create_task(merger_of("closed", backends).run())
    async for heartbeat in backends.heartbeats.listen():
        if heartbeat == Heartbeat("merger", "m1", {"working": 0, "merges": 0}):
            break
    assert backends.calls is not None
    answer = await backends.calls.call("m1", b"nothing of the kind")
    assert answer is not None and isinstance(decode_answer(answer), MergeFailed)
    await backends.heartbeats.send(Heartbeat("syncer", "s1", {"closed": 0, "leading": 1}))
    await backends.heartbeats.send(Heartbeat("learner", "a", {"closed": 1}))
    await asyncio.sleep(0.05)
    assert not running.done()
    await backends.heartbeats.send(Heartbeat("syncer", "s1", {"closed": 1, "leading": 1}))
    await running
    assert await backends.calls.call("m1", b"") is None


@async_test
async def test_it_ends_when_no_syncer_is_heard_any_more():
    backends = backends_of("orphaned")
    with pytest.raises(BaseExceptionGroup) as caught:
        await merger_of("orphaned", backends, lost_seconds=0.6, orphan_seconds_max=1.0).run()
    (error,) = caught.value.exceptions
    assert isinstance(error, Orphaned)
    assert "no syncer was heard for 1 s; start one" in str(error)
