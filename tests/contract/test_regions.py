"""A hub and a region configured from deploy/geo, with and without authentication."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Iterator
from contextlib import aclosing, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from decodiloco.config import Config, parse_config
from decodiloco.operate.checks import check_server
from decodiloco.operate.keys import ACCOUNTS_FILE, KeyRequest, apply_keys, make_keys
from streams.address import add_key_files
from streams.codec import make_envelope
from streams.envelope import Envelope, genesis_digest
from streams.errors import PermissionDenied, StreamUnfit
from streams.events import HardshipInjected
from streams.nats.connection import Connection, connect
from streams.nats.link import Message, NoAnswer
from streams.nats.mirrors import find_mirror
from streams.nats.provision import provision
from streams.tape import Appended
from tests.contract.ports import flush
from tests.contract.secured_run import make_certificates
from tests.geo.servers import GEO, GeoServer, free_ports
from tests.support.builders import joined

pytestmark = pytest.mark.long

RUN = "geo"
REGIONS = ("hub", "east")
READ_SECONDS_MAX = 20.0


@dataclass(frozen=True)
class HubAndRegion:
    """The servers of the hub and of region east; `keys` is None without authentication."""

    config: Config
    hub: GeoServer
    east: GeoServer
    keys: Path | None

    async def connect(self, server: GeoServer, name: str) -> Connection:
        key = str(self.keys / f"{name}.nk") if self.keys else None
        ca = str(self.hub.folder / "ca.pem") if self.keys else None
        return await connect(add_key_files(server.url, key, ca), name)

    async def open(self) -> None:
        operator = await self.connect(self.hub, "operator")
        await provision(operator, RUN, REGIONS)
        await operator.close()
        if self.keys:
            here = {"nats": self.hub.url, "nats_ca": str(self.hub.folder / "ca.pem")}
            settings = self.config.model_copy(
                update={"here": self.config.here.model_copy(update=here)}
            )
            await apply_keys(settings, self.keys)


@contextmanager
def hub_and_region(folder: Path, is_secure: bool) -> Iterator[HubAndRegion]:
    tables = {"run": {"name": RUN, "regions": list(REGIONS)}}
    config = parse_config({**tables, "here": {"store": f"file://{folder}/blobs", "region": "hub"}})
    keys = folder / "keys" if is_secure else None
    ports = free_ports(3)
    listens = [f"127.0.0.1:{port}" for port in ports]
    confs = {name: GEO / f"{name}.conf" for name in ("hub", "region")}
    for site in ("hub", "east"):
        (folder / site).mkdir()
    if keys:
        wanted = [
            KeyRequest("learner", "a@east"),
            KeyRequest("learner", "h@hub"),
            KeyRequest("leaf", "east"),
        ]
        wanted.append(KeyRequest("merger", "m1"))
        make_keys(config, keys, wanted)
        make_certificates(folder)
        for site, conf in (("hub", "hub"), ("east", "region")):
            for file in ("server.pem", "server.key", "ca.pem", f"keys/{ACCOUNTS_FILE}"):
                shutil.copy(folder / file, folder / site)
            confs[conf] = folder / site / "server.conf"
            shutil.copy(GEO / f"{conf}-secure.conf", confs[conf])
    hub = GeoServer(folder / "hub", confs["hub"], {"LISTEN": listens[0], "LEAF_LISTEN": listens[1]})
    leaf = ("tls" if keys else "nats") + f"://{listens[1]}"
    settings = {"LISTEN": listens[2], "REGION": "east", "HUB_LEAF": leaf, "RUN": RUN}
    if keys:
        settings["LEAF_SEED"] = (keys / "leaf-east.nk").read_text().splitlines()[-1]
    east = GeoServer(folder / "east", confs["region"], settings)
    try:
        east.wait_for_log("JetStream using domains")
        yield HubAndRegion(config, hub, east, keys)
    finally:
        east.stop()
        hub.stop()


@pytest.fixture(params=[False, True], ids=["open", "secure"], scope="module")
def servers(request, tmp_path_factory):
    with hub_and_region(tmp_path_factory.mktemp("geo"), request.param) as created:
        asyncio.run(created.open())
        yield created


async def append_events(connection: Connection, count: int) -> list[Envelope]:
    tape = connection.tape(RUN)
    last = await tape.read(await tape.last() - 1, 1) if await tape.last() else []
    previous, position = (last[0].digest, last[0].position) if last else (genesis_digest(RUN), 0)
    batch = []
    for number in range(position + 1, position + 1 + count):
        message = HardshipInjected(
            speaker="t", life=1, said=number, hardship="none", target="t", seed=0
        )
        batch.append(make_envelope(number, previous, 1, "s1", None, 0.0, message))
        previous = batch[-1].digest
    assert isinstance(await tape.append(batch), Appended)
    return batch


async def follow_until(connection: Connection, last: int, learner: str) -> list[Envelope]:
    found = []
    async with (
        asyncio.timeout(READ_SECONDS_MAX),
        aclosing(connection.tape(RUN).follow(0, learner)) as records,
    ):
        async for record in records:
            found.append(record)
            if record.position == last:
                return found
    raise AssertionError


async def test_messages_reach_the_hub_and_the_tape_reaches_the_region(servers):
    syncer = await servers.connect(servers.hub, "syncer-s1")
    learner = await servers.connect(servers.east, "learner-a")
    sequence = await learner.inbox(RUN, "east").send(joined("a", region="east"))
    async with (
        asyncio.timeout(READ_SECONDS_MAX),
        aclosing(syncer.inbox(RUN, "east").follow(0)) as entries,
    ):
        async for entry in entries:
            assert (entry.source.inbox, entry.source.sequence) == ("east", sequence)
            assert (entry.sender, entry.kind) == ("a", "learner_joined")
            break
    batch = await append_events(syncer, 5)
    assert (await follow_until(learner, batch[-1].position, "a"))[-5:] == batch
    assert (await learner.tape(RUN).read(batch[0].position - 1, 5)) == batch
    for connection in (syncer, learner):
        await connection.close()


async def test_a_region_survives_a_restart_of_the_hub(servers):
    syncer = await servers.connect(servers.hub, "syncer-s1")
    learner = await servers.connect(servers.east, "learner-a")
    await append_events(syncer, 3)
    await asyncio.to_thread(servers.hub.stop)
    sequence = await learner.inbox(RUN, "east").send(joined("a", region="east", nonce=b"2" * 16))
    servers.hub.start()
    async with (
        asyncio.timeout(READ_SECONDS_MAX),
        aclosing(syncer.inbox(RUN, "east").follow(0)) as entries,
    ):
        async for entry in entries:
            if entry.source.sequence == sequence:
                break
    batch = await append_events(syncer, 3)
    assert (await follow_until(learner, batch[-1].position, "a"))[-3:] == batch
    for connection in (syncer, learner):
        await connection.close()


async def test_a_mirror_cannot_be_written(servers):
    syncer = await servers.connect(servers.east, "syncer-s1")
    mirror = await find_mirror(syncer, RUN)
    assert mirror is not None and mirror.domain == "hub"
    with pytest.raises(StreamUnfit, match=r"is a mirror of the tape.* the hub's servers"):
        await append_events(syncer, 1)
    await syncer.close()


@pytest.mark.parametrize("servers", [True], ids=["secure"], indirect=True)
async def test_a_regions_server_cannot_write_or_delete_the_tape(servers):
    """Neither with a stolen leaf key, nor over the leaf connection as the region's operator."""

    operator = await servers.connect(servers.hub, "operator")
    streams = (f"TAPE_{RUN}", f"IN_{RUN}_hub")
    before = [(await operator.link.api_request(f"STREAM.INFO.{item}"))["state"] for item in streams]
    thief = await servers.connect(servers.hub, "leaf-east")
    inside = await servers.connect(servers.east, "operator")
    for connection in (thief, inside):
        link = await connection.link.live_link()
        for subject in (
            f"tape.{RUN}.run.run_closed",
            f"in.{RUN}.hub.operator.run_closing",
            f"$JS.hub.API.STREAM.PURGE.TAPE_{RUN}",
            f"$JS.hub.API.STREAM.DELETE.TAPE_{RUN}",
        ):
            with pytest.raises((PermissionDenied, NoAnswer)):
                await link.request(Message(subject, b""), seconds=0.5)
    after = [(await operator.link.api_request(f"STREAM.INFO.{item}"))["state"] for item in streams]
    assert [item["last_seq"] for item in after] == [item["last_seq"] for item in before]
    for connection in (operator, thief, inside):
        await connection.close()


@pytest.mark.parametrize("servers", [True], ids=["secure"], indirect=True)
async def test_merge_requests_and_merger_heartbeats_stay_at_the_hub(servers):
    """A merger replies to any subject, and whoever reads a request could reply first."""
    requests, heartbeats = f"merge.{RUN}.m1", f"pulse.{RUN}.merger.m1"
    allowed = f"pulse.{RUN}.syncer.s1"

    syncer = await servers.connect(servers.hub, "syncer-s1")
    merger = await servers.connect(servers.hub, "merger-m1")
    thief = await servers.connect(servers.hub, "leaf-east")
    inside = await servers.connect(servers.east, "operator")
    links = [await item.link.live_link() for item in (syncer, merger, thief, inside)]
    at_merger = await links[1].subscribe(requests, 10)
    at_syncer = await links[0].subscribe(f"pulse.{RUN}.*.*", 10)
    everything = [await link.subscribe(">", 100) for link in links[2:]]
    for link in links:
        await flush(link)
    for link in links[2:]:
        await link.publish(Message(requests, b""), f"tape.{RUN}.run.evil")
        await link.publish(Message(heartbeats, b""))
        await flush(link)
    async with asyncio.timeout(READ_SECONDS_MAX):
        for listener in everything:  # the allowed message is sent last, so it arrives last
            subjects: set[str] = set()
            while allowed not in subjects:
                await links[0].publish(Message(requests, b"secret"), "_INBOX_syncer_s1.x.1")
                await links[0].publish(Message(allowed, b""))
                while (message := await listener.take(0.1)) is not None:
                    if message.data or message.subject == allowed:
                        subjects.add(message.subject)
            assert requests not in subjects
    while (message := await at_merger.take(0.2)) is not None:
        assert message.data == b"secret"
    while (message := await at_syncer.take(0.2)) is not None:
        assert message.subject != heartbeats
    for connection in (syncer, merger, thief, inside):
        await connection.close()


async def test_the_mirror_of_a_lost_tape_is_recreated(servers):
    operator = await servers.connect(servers.hub, "operator")
    await append_events(operator, 3)
    await operator.link.api_request(f"STREAM.DELETE.TAPE_{RUN}")
    await provision(operator, RUN, REGIONS)
    east = await servers.connect(servers.east, "operator")
    assert await east.tape(RUN).last() == 0
    batch = await append_events(operator, 2)
    assert await follow_until(east, 2, "a") == batch
    for connection in (operator, east):
        await connection.close()


def test_doctor_reports_the_latency_between_hub_and_region(servers):
    async def fill_the_mirror():
        hub, east = [await servers.connect(s, "operator") for s in (servers.hub, servers.east)]
        await follow_until(east, (await append_events(hub, 1))[0].position, "a")
        await asyncio.gather(hub.close(), east.close())

    asyncio.run(fill_the_mirror())
    ca = str(servers.hub.folder / "ca.pem") if servers.keys else None
    operator_key = str(servers.keys / "operator.nk") if servers.keys else None
    reports = {}
    syncer_key = str(servers.keys / "syncer-s1.nk") if servers.keys else None
    for server, region, key in (
        (servers.hub, "hub", syncer_key),
        (servers.hub, "hub", operator_key),
        (servers.east, "east", operator_key),
    ):
        here = {"nats": server.url, "nats_key": key, "nats_ca": ca, "region": region}
        config = servers.config.model_copy(
            update={"here": servers.config.here.model_copy(update=here)}
        )
        reports[region], times = asyncio.run(check_server(config))
        assert times["link_seconds"] > 0
    assert "ms to east" in reports["hub"] and "a mirror of" not in reports["hub"]
    assert "ms to hub" in reports["east"] and "a mirror of the tape of hub" in reports["east"]
