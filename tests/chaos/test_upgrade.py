"""An open run that an older build wrote under rules 1 goes on under this build.

`tests/golden/test_tapes.py` shows that snapshots and merge requests keep the older build's bytes,
so that processes of both builds can take each other's places.
"""

from __future__ import annotations

import asyncio
import math
import zipfile
from contextlib import asynccontextmanager

import pytest

from decodiloco.launch.folder import write_config
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.run.named_blobs import blobs_named_by
from decodiloco.store.run.stored_opening import read_opening
from replay.tape.source import find_source
from streams.events import FragmentMerged, SyncerTookOver
from streams.heartbeats import Heartbeat, send_heartbeats
from streams.nats.connection import connect
from streams.nats.provision import provision
from streams.tape import append_confirmed
from tests.chaos.cluster import ForkedCluster, watch
from tests.chaos.test_mergers import merges_of
from tests.golden.make_tapes import FOLDER, LIVE
from tests.support.hostile_learner import HostileLearner
from tests.support.process_cluster import until


async def switch_to_old_run(cluster):
    """Loads the golden live run as it was after its third merge."""
    tape = list(find_source(FOLDER / f"{LIVE}.tape").envelopes())
    tape = tape[: [each.position for each in tape if isinstance(each.event, FragmentMerged)][2]]
    with zipfile.ZipFile(FOLDER / f"{LIVE}.zip") as archive:
        archive.extractall(cluster.folder / "golden")
    old = open_store((cluster.folder / "golden/store").as_uri())
    opening, here = read_opening(old, tape[0].event), cluster.config.here
    run, store = opening.run, open_store(here.store)
    tables = {"run": {"name": run.name}, "here": {"store": here.store, "nats": here.nats}}
    cluster.config = write_config(cluster.folder, tables)
    connection = await connect(here.nats_endpoint, "opener")
    try:
        await provision(connection, run.name, run.regions, run.tape_replicas)
        for envelope in tape:
            for key, manifest in blobs_named_by(run.name, envelope.event, opening):
                store.put(key, [old.read(key, 0, manifest.bytes)])
            await append_confirmed(connection.tape(run.name), [envelope])
    finally:
        await connection.close()


@asynccontextmanager
async def live_learner(follower):
    """Sends heartbeats: no round opens once all learners are lost."""
    learner = HostileLearner(follower, "c")

    def heartbeat():
        return Heartbeat("learner", "c", {"incarnation": learner.incarnation})

    sending = asyncio.create_task(send_heartbeats(follower.backends.heartbeats, heartbeat, 0.2))
    try:
        yield learner
    finally:
        sending.cancel()


async def expect_verdicts_of_rules_1(learner):
    """Rules 2 would admit the first offer and leave out the second."""
    await until(lambda: bool(learner.follower.state.rounds), "a round is open")
    refused = await learner.offer(loss=math.nan)
    huge = await learner.offer(learner.encoded(learner.arrays(learner.fragment, scale=1e4)))
    assert (refused.reason, huge.kind) == ("not finite: loss nan", "merged")


@pytest.mark.long
async def test_a_run_of_rules_1_keeps_them_while_syncers_and_mergers_are_replaced(tmp_path):
    with ForkedCluster(tmp_path) as cluster:
        await switch_to_old_run(cluster)
        async with watch(cluster.config) as follower, live_learner(follower) as learner:
            for role, new, old in (
                ("syncer", "s1", None),
                ("merger", "m1", None),
                ("merger", "m2", "m1"),
                ("syncer", "s2", "s1"),
            ):
                cluster.start(role, new)
                if old:
                    cluster.processes[old].terminate()
                    await cluster.expect_exit(old)
                if role == "syncer":
                    await follower.wait_for(SyncerTookOver, syncer=new)
                else:
                    await merges_of(follower, new, 0)
                await learner.join()
                await expect_verdicts_of_rules_1(learner)
            await merges_of(follower, "m2", 1)
            assert {each.rules for each in follower.events_of(SyncerTookOver)} == {1}
        proof = cluster.verified()
    assert proof["merges"] == proof["merges_checked"] >= 7
