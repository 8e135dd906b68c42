"""A join may take longer than `orphan_seconds_max`, as long as it makes progress."""

import asyncio
import time
from contextlib import aclosing

import pytest

from decodiloco.errors import Orphaned
from decodiloco.learner import transfers, transport
from streams.events import SyncerTookOver
from streams.memory import MemoryTape
from tests.support.builders import message_refused
from tests.support.learner_cluster import ORPHAN_SOON, MemoryCluster


class DelayedTape(MemoryTape):
    """Shares another tape's records, delivers ten per second, and stalls after `stop`."""

    def __init__(self, shared, stop=2**53):
        vars(self).update(vars(shared))
        self._stop = stop

    async def follow(self, after, learner=None):
        async with aclosing(super().follow(after, learner)) as records:
            async for record in records:
                await asyncio.sleep(0.1 if record.position <= self._stop else 3600.0)
                yield record


@pytest.fixture
def cluster(monkeypatch):
    """A run of five fragments whose tape has 15 records for every learner."""
    monkeypatch.setattr(transfers, "TRANSFER_WAIT_LOG_SECONDS", 0.02)
    monkeypatch.setattr(transport, "SYNCER_WAIT_LOG_SECONDS", 0.02)
    monkeypatch.setattr(transfers, "TRANSFERS_AT_ONCE", 1)
    cluster = MemoryCluster(fragments=5, times=ORPHAN_SOON)
    for _ in range(13):
        cluster.append(message_refused())
    with cluster.syncer():
        cluster.wait_for(SyncerTookOver)
        yield cluster


def test_a_download_queued_behind_others_does_not_time_out(cluster):
    cluster.learner_store.hook = lambda key: time.sleep(0.25 if "/global/" in key else 0)
    assert cluster.join("b").session.leave()


def test_a_slow_tape_is_read_to_its_end(cluster):
    assert cluster.join("b", tape=DelayedTape(cluster.tape)).session.leave()


def test_a_stalled_tape_times_out(cluster):
    with pytest.raises(Orphaned, match=r"up to 2 of \d+, and no further in 1"):
        cluster.join("b", tape=DelayedTape(cluster.tape, stop=2))
