"""Opening, waiting and the check of the tape on real servers: with keys, and in a region."""

import asyncio

import pytest

from decodiloco import open_run
from decodiloco.config import parse_config
from decodiloco.connect.archiver import run_archive
from decodiloco.connect.backends import Backends
from decodiloco.connect.run_connection import RunAddress
from decodiloco.connect.tape_check import check_tape
from decodiloco.connect.wait_for_open import wait_until_open
from decodiloco.errors import ConfigDiffers, TapeBehind, TapeLost
from decodiloco.operate.give_up import give_up_run
from decodiloco.operate.restore import restore
from decodiloco.store.backends.open_store import open_store
from decodiloco.training.gpt import build_gpt
from streams.errors import ChainBroken, StreamExists, StreamMissing
from streams.events import EventsGivenUp
from streams.nats.provision import create_stream, find_stream, tape_settings
from tests.contract.ports import connected
from tests.contract.secured_run import MODEL, secured_run
from tests.contract.test_regions import REGIONS, follow_until, hub_and_region
from tests.support.nats_cluster import NatsCluster
from tests.support.sample_run import SampleRun

pytestmark = pytest.mark.long


def config_at(url, run, folder, **settings):
    here = {
        "nats": url,
        "store": f"file://{folder}",
        "region": settings.get("regions", ["home"])[0],
    }
    return parse_config(
        {"run": {"name": run, "fragments": 2, "model": MODEL, **settings}, "here": here}
    )


async def open_(config, **options):
    await asyncio.to_thread(open_run, config, build_gpt(config.run.model), **options)


def store_report(config):
    open_store(config.here.store).put(f"{config.run.name}/report/7-{'0' * 16}", [b"report"])


async def check(connection, config):
    run, store = config.run.name, open_store(config.here.store)
    tape, heartbeats = connection.tape(run), connection.heartbeats(run)
    await check_tape(Backends(tape, {}, heartbeats, store, connections=(connection,)))


async def test_a_lost_tape_is_neither_opened_nor_waited_for(nats_server, run, tmp_path):
    config = config_at(nats_server.url, run, tmp_path)
    store_report(config)

    with pytest.raises(TapeLost, match="reached round 7"):
        await open_(config, exist_ok=True)
    with pytest.raises(TapeLost):
        await wait_until_open(RunAddress(nats_server.url, run, config.here.store), "syncer", 20)
    async with connected(nats_server.url, "test") as connection:
        for name in (f"TAPE_{run}", f"IN_{run}_home"):
            assert await find_stream(connection, name) is None


async def test_a_damaged_tape_is_not_waited_for(nats_server, run, tmp_path):
    records = SampleRun(open_store(f"file://{tmp_path}"), name=run).tape
    async with connected(nats_server.url, "test") as connection:
        await create_stream(connection, {**tape_settings(run), "deny_purge": False})
        await connection.tape(run).append(records)
        await connection.link.api_request(f"STREAM.PURGE.TAPE_{run}")

    with pytest.raises(ChainBroken, match="lost acknowledged records"):
        await wait_until_open(RunAddress(nats_server.url, run), "syncer", 20)


async def test_a_cluster_without_a_leader_is_waited_for(run, tmp_path):
    with await asyncio.to_thread(NatsCluster, tmp_path) as cluster:
        cluster.stop()
        cluster.start(0)
        address = RunAddress(f"nats://127.0.0.1:{cluster.ports[0]}", run)
        with pytest.raises(StreamMissing, match="--wait-for-open"):
            await wait_until_open(address, "syncer", 0)

        waiting = asyncio.create_task(wait_until_open(address, "syncer", 120))
        cluster.start(1)
        cluster.start(2)
        await cluster.ready()
        await open_(config_at(cluster.url, run, tmp_path / "store"))
        await waiting


async def test_only_an_archived_or_damaged_tape_is_replaced(nats_server, run, tmp_path):
    url = nats_server.url
    config = config_at(url, run, tmp_path / "first")
    await open_(config)
    await run_archive(RunAddress(url, run, config.here.store), 0, True)
    await restore(config, url, [], replace=True)
    async with connected(url, "test") as connection:
        await connection.link.api_request(f"STREAM.DELETE.TAPE_{run}")
        await create_stream(connection, {**tape_settings(run), "deny_purge": False})
        other = SampleRun(open_store(f"file://{tmp_path}/second"), name=run).tape[:1]
        await connection.tape(run).append(other)

        with pytest.raises(StreamExists, match="another run of that name"):
            await restore(config, url, [], replace=True)

        await connection.link.api_request(f"STREAM.PURGE.TAPE_{run}")
    await restore(config, url, [], replace=True)


async def test_open_can_be_repeated_after_a_crash_and_with_exist_ok(nats_server, run, tmp_path):
    config = config_at(nats_server.url, run, tmp_path)
    SampleRun(open_store(config.here.store), name=run)  # stores an opening; its event is dropped

    await asyncio.gather(open_(config, exist_ok=True), open_(config, exist_ok=True))

    with pytest.raises(StreamExists):
        await open_(config)
    with pytest.raises(ConfigDiffers):
        await open_(config_at(nats_server.url, run, tmp_path, regions=["far"]), exist_ok=True)
    async with connected(nats_server.url, "test") as connection:
        assert await connection.tape(run).last() == 1
        assert await find_stream(connection, f"IN_{run}_far") is None


async def test_every_role_waits_and_checks_with_its_own_key(tmp_path):
    tables = {"name": "keyed", "fragments": 2, "model": MODEL}
    names = ("syncer-s1", "learner-a", "merger-m1", "evaluator", "viewer")
    with secured_run(tmp_path, tables, mergers=["m1"]) as secured:
        config = secured.config_of("operator")
        addresses = [RunAddress(secured.url(name), "keyed", config.here.store) for name in names]
        for address in addresses:
            with pytest.raises(StreamMissing, match=r"does not exist .*--wait-for-open"):
                await wait_until_open(address, "test", 0)
        waiting = asyncio.gather(*(wait_until_open(each, "test", 60) for each in addresses))
        await open_(config)
        await secured.open()
        await waiting

        store_report(config)
        async with secured.connect(*names[:2]) as connections:
            for connection in connections:
                with pytest.raises(TapeBehind):
                    await check(connection, config)


async def test_a_mirror_may_lag_and_is_recreated_when_events_are_given_up(tmp_path):
    with hub_and_region(tmp_path, is_secure=False) as servers:
        config = config_at(servers.hub.url, "geo", tmp_path / "blobs", regions=list(REGIONS))
        await open_(config)
        store_report(config)
        async with connected(servers.east.url, "test") as east:
            await check(east, config)
            before = await find_stream(east, "TAPE_geo")

            await give_up_run(config, servers.hub.url, [])

            assert (await find_stream(east, "TAPE_geo"))["created"] != before["created"]
            assert isinstance((await follow_until(east, 3, "a"))[-1].event, EventsGivenUp)
