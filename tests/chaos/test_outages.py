"""Every role waits through a store that denies access and a NATS server without space."""

import asyncio
import json
import time

import pytest

from streams.nats.server import NatsServer
from tests.chaos.cluster import collect_heartbeats, watched_cluster
from tests.contract.proxy import Proxy, error_reply, let_through
from tests.contract.test_s3_access import begin_upload
from tests.contract.test_s3_faults import unfinished_uploads
from tests.support.process_cluster import tiny, until
from tests.support.s3_server import S3Server

pytestmark = pytest.mark.long

PATIENT = tiny()["times"] | {"takeover_seconds": 4.0, "lost_seconds": 20.0}  # seven processes


@pytest.fixture
def s3(tmp_path, monkeypatch):
    with S3Server.start(tmp_path / "weed") as server:
        for name, value in server.environment().items():
            monkeypatch.setenv(name, value)
        yield server


@pytest.fixture
def proxy(s3):
    with Proxy(s3.endpoint) as proxy:
        yield proxy


async def more_merges(follower):
    step = follower.state.step
    await until(lambda: follower.state.step >= step + 4, "more merges", 120)


async def hear(follower, kind, *senders):
    """Waits until each sender's heartbeat reports a wait of this kind."""
    with collect_heartbeats(follower) as received:

        def waiting():
            return {each.sender for _, each in received if each.text("waiting_kind") == kind}

        await until(lambda: waiting() >= set(senders), f"{kind} from {senders}")


async def test_a_run_survives_a_store_that_denies_access(s3, proxy, tmp_path, full_size):
    here = {"store": s3.url, "store_endpoint": proxy.endpoint}
    settings = {"training": tiny()["training"] | {"evaluate_merges": 4}, "times": PATIENT}
    async with watched_cluster(tmp_path, here=here, **settings) as (cluster, follower):
        for key in ("tiny/delta/a/1/killed", "tiny/checkpoint/gone/killed"):
            await asyncio.to_thread(begin_upload, follower.backends.store, key)
        cluster.start_all(("one", "two"))
        cluster.start("merger", "m")
        cluster.start("evaluator", "e")
        cluster.launch(
            "archive", "decodiloco.cli", "archive", cluster.config_path, "--seconds", "0"
        )
        started = {
            "a": "aborted",
            "b": "joined",
            "m": "merges for",
            "e": "evaluated",
            "archive": "archived",
        }
        for name, text in started.items():
            await cluster.wait_for_log(name, text, 180)
        await more_merges(follower)
        assert unfinished_uploads(s3, s3.url) == ["tiny/checkpoint/gone/killed"]

        def deny(head):
            return error_reply(head, 403, "RequestTimeTooSkewed")

        # Without deltas there would be no merge to fail, and without rounds no upload.
        proxy.refusal = lambda head: deny(head) if b"PUT" in head and b"/delta/" in head else None
        await hear(follower, "store_denied", "a", "b")
        proxy.refusal = lambda head: None if b"PUT" in head and b"/delta/" in head else deny(head)
        await hear(follower, "store_denied", follower.state.leader, "m")
        proxy.refusal, end = deny, time.monotonic() + (20 if full_size else 2)
        for name in ("a", "b", follower.state.leader, "m", "archive"):
            await cluster.wait_for_log(name, "Likeliest cause: the clocks")
        await until(lambda: time.monotonic() > end, "the end of the outage")
        proxy.refusal = let_through

        await more_merges(follower)
        await cluster.close_run(follower, *cluster.processes)
        assert unfinished_uploads(s3, s3.url) == []
        assert cluster.verified()["merges_checked"] == follower.state.step


async def test_a_run_survives_a_nats_restart_on_a_full_disk(tmp_path):
    """On a full disk, the server starts with a `max_file_store` below what it has stored."""
    store_dir = json.dumps(str(tmp_path / "nats/store"))
    full = f"jetstream {{ store_dir: {store_dir}, max_file_store: 1000 }}"
    async with watched_cluster(tmp_path) as (cluster, follower):
        cluster.start_all()
        await until(lambda: len(follower.state.live_learners) == 2, "both learners", 120)
        await more_merges(follower)

        cluster.server.kill()
        cluster.server = await asyncio.to_thread(NatsServer.start, tmp_path / "nats", None, full)
        cluster.kill("b")  # the leader has something to write, and a new learner something to send
        cluster.start("learner", "c")
        await hear(follower, "log_full", "one")
        cluster.kill("one")
        cluster.start("syncer", "two")
        await hear(follower, "log_full", "two")
        for name in ("one", "two", "c"):
            await cluster.wait_for_log(name, "disk full: free space")
        cluster.server.kill()
        await cluster.restart_server()

        await cluster.wait_for_log("c", "joined")
        await more_merges(follower)
        await cluster.close_run(follower, "two", "a", "c")
        assert cluster.verified()["merges_checked"] == follower.state.step
