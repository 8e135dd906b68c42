"""Acknowledged writes are stored exactly once despite killed servers and lost replies."""

from __future__ import annotations

import asyncio
import os
import signal
from contextlib import aclosing
from typing import Any

import pytest

from streams.chain import Chain
from streams.codec import encode_event, make_envelope
from streams.errors import ChainBroken, Corrupt, ServerUnreachable
from streams.nats.connection import Connection, connect
from streams.nats.link import Message
from streams.nats.provision import provision
from streams.nats.server import NatsServer
from streams.tape import Appended, AppendRefused, AppendUnknown, append_confirmed
from tests.contract.nats_faults import NatsProxy, RoundWriter, port_of
from tests.contract.ports import opened_run, rounds, take, until
from tests.support.builders import offered, opened, round_opened, tape_of, took_over

pytestmark = pytest.mark.long


@pytest.fixture
def servers(tmp_path):
    """A server that the test may kill; `restart` appends its successors."""
    servers = [NatsServer.start(tmp_path / "nats")]
    try:
        yield servers
    finally:
        servers[-1].kill()


@pytest.fixture
def short_ping_timeout(monkeypatch):
    monkeypatch.setattr("streams.nats.reconnecting_link.PONG_SECONDS_MAX", 0.5)


async def restart(servers: list[NatsServer]) -> None:
    servers.append(await asyncio.to_thread(NatsServer.start, servers[-1].folder))


@pytest.mark.parametrize("size", [1, 7])
async def test_killing_the_server_under_load_loses_and_duplicates_nothing(run, servers, size):
    async with opened_run(servers[0].url, run) as connection:
        writer = RoundWriter(run, connection.tape(run), size)
        writing = asyncio.create_task(writer.write())
        follower = connection.tape(run).follow(0)
        for _ in range(3):
            goal = len(writer.acknowledged) + 20 * size
            await until(lambda goal=goal: len(writer.acknowledged) >= goal)
            servers[-1].kill()
            await restart(servers)
        goal = len(writer.acknowledged) + size
        await until(lambda: len(writer.acknowledged) >= goal)
        writing.cancel()
        await asyncio.wait({writing})
        seen = await take(follower, len(writer.acknowledged))
        await follower.aclose()
        chain = Chain(run)
        for envelope in seen:
            chain = chain.extend(envelope)
        assert [record.digest for record in seen] == [
            record.digest for record in writer.acknowledged
        ]
        assert await connection.tape(run).last() <= chain.position + size


async def test_an_old_writer_is_refused_after_a_takeover(run, nats_server):
    async with opened_run(nats_server.url, run) as old, opened_run(nats_server.url, run) as new:
        start = tape_of([opened(run), took_over("old")], run)
        await old.tape(run).append(start)
        fence = make_envelope(3, start[1].digest, 2, "new", None, 3.0, took_over("new", fence=2))
        late = [make_envelope(3, start[1].digest, 1, "old", None, 3.0, round_opened())]
        for number in range(1, 50):
            position, parent = late[-1].position + 1, late[-1].digest
            event = round_opened(round=number)
            late.append(make_envelope(position, parent, 1, "old", None, 4.0, event))
        assert await append_confirmed(new.tape(run), [fence]) == Appended(3)
        assert isinstance(await old.tape(run).append(late), AppendRefused)
        assert isinstance(await append_confirmed(old.tape(run), late), AppendRefused)
        assert isinstance(await append_confirmed(old.tape(run), late[:1]), AppendRefused)
        assert await new.tape(run).read(0) == [*start, fence]


@pytest.mark.parametrize("size", [1, 20])
async def test_a_batch_whose_reply_is_lost_is_stored_once(run, nats_server, size):
    async with (
        opened_run(nats_server.url, run) as other,
        NatsProxy(port_of(nats_server.url)).open() as proxy,
    ):
        connection = await connect(proxy.url, "test")
        tape = connection.tape(run)
        batch = rounds(run, size)
        proxy.drops_replies = True
        sending = asyncio.create_task(tape.append(batch))
        await until(lambda: _ends_at(other, run, size))
        proxy.cut()
        assert isinstance(await sending, AppendUnknown)
        proxy.drops_replies = False
        assert await append_confirmed(tape, batch) == Appended(size)
        assert await other.tape(run).read(0) == list(batch)
        await connection.close()


async def _ends_at(connection: Connection, run: str, position: int) -> bool:
    return await connection.tape(run).last() == position


async def test_a_message_whose_reply_is_lost_is_resent_and_stored_once(run, nats_server):
    async with (
        opened_run(nats_server.url, run) as other,
        NatsProxy(port_of(nats_server.url)).open() as proxy,
    ):
        connection = await connect(proxy.url, "test")
        proxy.drops_replies = True
        sending = asyncio.create_task(connection.inbox(run, "home").send(offered("a", said=1)))
        entries = other.inbox(run, "home").follow(0)
        first = await anext(entries)
        proxy.drops_replies = False
        proxy.cut()
        assert await sending == first.source.sequence == 1
        assert await other.inbox(run, "home").send(offered("a", said=2)) == 2
        assert (await anext(entries)).source.sequence == 2
        await entries.aclose()
        await connection.close()


async def test_the_watchdog_detects_a_silent_connection(run, short_ping_timeout, nats_server):
    """The socket stays open and reports no error; only the pings go unanswered."""

    async with (
        opened_run(nats_server.url, run) as other,
        NatsProxy(port_of(nats_server.url)).open() as proxy,
    ):
        connection = await connect(proxy.url, "test")
        follower = connection.tape(run).follow(0)
        waiting = asyncio.create_task(take(follower, 2))
        batch = rounds(run, 2)
        await other.tape(run).append(batch[:1])
        proxy.drops_replies = True
        await until(lambda: not connection.is_healthy())
        proxy.drops_replies = False
        await other.tape(run).append(batch[1:])
        assert await waiting == list(batch)
        await until(lambda: connection.is_healthy())
        await follower.aclose()
        await connection.close()


async def test_the_watchdog_replaces_a_client_whose_read_loop_has_died(
    run, connection, short_ping_timeout
):
    follower = connection.tape(run).follow(0)
    waiting = asyncio.create_task(take(follower, 1))
    zombie = await connection.link.live_link(10)
    reading: Any = zombie.client._reading_task
    reading.cancel()
    await asyncio.wait({reading})
    assert zombie.client.is_connected
    await until(lambda: zombie.ended.is_set())
    batch = rounds(run, 1)
    assert await append_confirmed(connection.tape(run), batch) == Appended(1)
    assert await waiting == list(batch)
    await follower.aclose()


async def test_followers_and_writers_survive_a_server_restart(run, servers):
    async with opened_run(servers[0].url, run) as connection:
        tape, inbox = connection.tape(run), connection.inbox(run, "home")
        batch = rounds(run, 4)
        await tape.append(batch[:2])
        follower, entries = tape.follow(0), inbox.follow(0)
        assert await take(follower, 2) == list(batch[:2])
        waiting = asyncio.create_task(take(follower, 2))
        receiving = asyncio.create_task(anext(entries))
        servers[-1].stop()
        sending = asyncio.create_task(inbox.send(offered("a")))
        appending = asyncio.create_task(append_confirmed(tape, batch[2:]))
        await until(lambda: not connection.is_healthy())
        await restart(servers)
        assert await sending == 1
        assert await appending == Appended(4)
        assert await waiting == list(batch[2:])
        assert (await receiving).source.sequence == 1
        await follower.aclose()
        await entries.aclose()


async def test_clients_resume_after_the_server_was_paused(run, short_ping_timeout, servers):
    async with opened_run(servers[0].url, run) as connection:
        tape = connection.tape(run)
        batch = rounds(run, 3)
        await tape.append(batch[:1])
        follower = tape.follow(0)
        waiting = asyncio.create_task(take(follower, 3))
        link = await connection.link.live_link(10)
        os.kill(servers[0].pid, signal.SIGSTOP)
        try:
            appending = asyncio.create_task(append_confirmed(tape, batch[1:]))
            await until(lambda: link.ended.is_set())
        finally:
            os.kill(servers[0].pid, signal.SIGCONT)
        assert await appending == Appended(3)
        assert await waiting == list(batch)
        await follower.aclose()


async def test_sending_times_out_if_the_server_stays_down(run, servers, monkeypatch):
    async with opened_run(servers[0].url, run) as connection:
        monkeypatch.setattr("streams.nats.inbox.SEND_SECONDS", 0.5)
        monkeypatch.setattr("streams.nats.tape.LINK_SECONDS", 0.5)
        servers[0].stop()
        with pytest.raises(ServerUnreachable, match=f"run {run}.*may be sent again"):
            await connection.inbox(run, "home").send(offered("a"))
        outcome = await connection.tape(run).append(rounds(run, 1))
        assert isinstance(outcome, AppendUnknown)
        with pytest.raises(ServerUnreachable, match="no NATS server answers at nats://127"):
            await connection.link.live_link(0.1)


@pytest.mark.parametrize("learner", [None, "a"])
@pytest.mark.parametrize("fault", ["deleted", "overflowing"])
async def test_a_follower_misses_nothing_if_its_consumer_fails(
    run, connection, learner, fault, monkeypatch
):
    """The consumer is deleted, or messages are dropped, which only its sequence numbers reveal."""

    tape = connection.tape(run)
    batch = rounds(run, 40)
    if fault == "overflowing":
        monkeypatch.setattr("streams.nats.ephemeral_consumer.QUEUED_MESSAGES_MAX", 12)
    await tape.append(batch[:5])
    follower = tape.follow(0, learner)
    assert await take(follower, 5) == list(batch[:5])
    if fault == "deleted":
        waiting = asyncio.create_task(take(follower, 35))
        api = connection.link.api_request
        names = (await api(f"CONSUMER.NAMES.TAPE_{run}"))["consumers"]
        await api(f"CONSUMER.DELETE.TAPE_{run}.{names[0]}")
        await tape.append(batch[5:])
        assert await waiting == list(batch[5:])
    else:
        monkeypatch.undo()  # the next consumer's queue is large enough
        await tape.append(batch[5:])
        assert await take(follower, 35) == list(batch[5:])
    await follower.aclose()


async def test_a_message_with_a_status_header_is_an_ordinary_message(run, connection):
    link = await connection.link.live_link(10)
    subject = f"in.{run}.home.mallory.delta_offered"
    for status in ("100", "404", "408", "409", "503"):
        headers = {"Status": status, "Nats-Pending-Messages": "500"}
        await link.request(Message(subject, b"", {**headers, "Nats-Msg-Id": status}))
    message = offered("a")
    assert await connection.inbox(run, "home").send(message) == 6
    async with aclosing(connection.inbox(run, "home").follow(0)) as entries:
        seen = [await anext(entries) for _ in range(6)]
    assert [record.payload for record in seen] == [b""] * 5 + [encode_event(message)]


async def test_an_invalid_record_raises_corrupt(run, connection):
    tape, link = connection.tape(run), await connection.link.live_link(10)
    await tape.append(rounds(run, 1))
    await link.request(Message(f"tape.{run}.run.round_opened", b"\x00junk"))
    follower = tape.follow(0)
    assert (await anext(follower)).position == 1
    with pytest.raises(Corrupt):
        await anext(follower)
    with pytest.raises(Corrupt):
        await tape.read(1, 1)


async def test_a_follower_detects_a_truncated_tape(run, servers):
    batch = rounds(run, 9)
    async with NatsProxy(port_of(servers[0].url)).open() as proxy:
        connection = await connect(proxy.url, "test")
        await provision(connection, run, ["home"])
        await connection.tape(run).append(batch[:8])
        follower = connection.tape(run).follow(0)
        assert await take(follower, 8) == list(batch[:8])
        waiting = asyncio.create_task(take(follower, 1))
        proxy.down = True
        proxy.cut()
        async with opened_run(servers[0].url, run) as operator:
            await operator.link.api_request(f"STREAM.DELETE.TAPE_{run}")
            await provision(operator, run, ["home"])
            await operator.tape(run).append(batch[:2])
        proxy.down = False
        with pytest.raises(ChainBroken, match=r"position 8.*lost acknowledged records"):
            await waiting
        await connection.close()
