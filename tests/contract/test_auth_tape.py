"""Reading the tape with a restricted key: through a learner's consumers, or by polling."""

from __future__ import annotations

import asyncio
import json
import random
from contextlib import aclosing, asynccontextmanager
from dataclasses import replace

import pytest

from decodiloco.connect.archiver import archive
from decodiloco.operate.keys import read_roster
from decodiloco.operate.restore import restore
from decodiloco.store.backends.open_store import open_store
from streams.codec import make_envelope
from streams.errors import ChainBroken, PermissionDenied, ServerUnreachable, StreamMissing
from streams.nats.connection import Connection
from streams.nats.link import API_SECONDS, Message
from streams.nats.provision import provision
from streams.nats.server import NatsServer
from streams.tape import Appended, Tape, append_confirmed
from tests.contract.secured_run import ACCOUNTS_CONFIG, secured_run
from tests.support.builders import joined, opened, round_opened, tape_of
from tests.support.scripted_run import config_of, memory_backends, open_scripted_run

pytestmark = pytest.mark.long


@pytest.fixture
def secured(tmp_path):
    with secured_run(tmp_path) as created:
        yield created


@asynccontextmanager
async def restarted(server: NatsServer):
    server = await asyncio.to_thread(NatsServer.start, server.folder, extra_config=ACCOUNTS_CONFIG)
    try:
        yield
    finally:
        await asyncio.to_thread(server.stop)


async def test_a_missing_consumer_error_names_the_command(secured):
    async with secured.connect("operator", "learner-a") as (operator, a):
        await provision(operator, secured.run, ["home"])
        tape = a.tape(secured.run)
        for request in (tape.read(0, 1), anext(tape.follow(0, "a"))):
            with pytest.raises(StreamMissing, match="decodiloco keys --apply"):
                await request


async def write(tape: Tape, run: str, stop: int, pause_seconds: float = 0.0) -> None:
    """Appends three events, the third for learner b only, then rounds one at a time."""
    events = tape_of([opened(run), joined("a"), joined("b")], run)
    await tape.append(events)
    previous = events[-1].digest
    for position in range(4, stop):
        event = round_opened(round=position)
        envelope = make_envelope(position, previous, 0, "s1", None, 0.0, event)
        previous = envelope.digest
        await tape.append([envelope])
        await asyncio.sleep(pause_seconds)


async def positions(tape: Tape, stop: int) -> list[int]:
    found = []
    async for envelope in tape.follow(0, "a"):
        found.append(envelope.position)
        if envelope.position == stop - 1:
            break
    return found


async def test_two_incarnations_that_share_a_consumer_miss_nothing(secured):
    await secured.open()
    async with secured.connect("syncer-s1", "learner-a", "learner-a") as (syncer, *learners):
        async with asyncio.timeout(15), asyncio.TaskGroup() as group:
            group.create_task(write(syncer.tape(secured.run), secured.run, 24))
            incarnations = [
                group.create_task(positions(item.tape(secured.run), 24)) for item in learners
            ]
            for _ in range(20):
                await learners[0].tape(secured.run).read(0)
        for incarnation in incarnations:
            assert incarnation.result() == [1, 2, *range(4, 24)]


async def test_a_follower_misses_nothing_if_another_incarnation_resets_its_consumer(secured):
    """The other incarnation resets the shared consumer at random and takes records from it."""
    rng = random.Random(4)

    async def interfere(other: Connection, stop: int) -> None:
        link = await other.link.live_link()
        await link.subscribe("_INBOX_learner_a.other.*", 10)
        while True:
            reset = "api.auth.CONSUMER.RESET.TAPE_auth.learner_a"
            body = json.dumps({"seq": rng.randrange(1, stop)}).encode()
            await link.publish(Message(reset, body), "_INBOX_learner_a.none.1")
            if rng.random() < 0.7:
                body = json.dumps({"batch": rng.randrange(1, 4), "expires": 30_000_000}).encode()
                take = "api.auth.CONSUMER.MSG.NEXT.TAPE_auth.learner_a"
                await link.publish(Message(take, body), "_INBOX_learner_a.other.1")
            await asyncio.sleep(rng.choice((0.001, 0.02, 0.1)))

    await secured.open()
    names = ("syncer-s1", "learner-a", "learner-a")
    async with secured.connect(*names) as (syncer, other, learner):
        tape, stop = syncer.tape(secured.run), 80
        interfering = asyncio.create_task(interfere(other, stop))
        try:
            async with asyncio.timeout(20), asyncio.TaskGroup() as group:
                group.create_task(write(tape, secured.run, stop, pause_seconds=0.01))
                found = group.create_task(positions(learner.tape(secured.run), stop))
            assert found.result() == [1, 2, *range(4, stop)]
            async with asyncio.timeout(20):
                for _ in range(10):
                    again = await positions(learner.tape(secured.run), stop)
                    assert again == [1, 2, *range(4, stop)]
        finally:
            interfering.cancel()


async def test_a_learner_resumes_after_the_server_is_killed(secured):
    await secured.open()
    async with secured.connect("syncer-s1", "learner-a") as (syncer, a):
        tape, run = syncer.tape(secured.run), secured.run
        events = tape_of([opened(run), joined("a"), joined("b"), round_opened()], run)
        await tape.append(events[:2])
        follower = a.tape(run).follow(0, "a")
        async with asyncio.timeout(15), aclosing(follower):
            assert [(await anext(follower)).position for _ in range(2)] == [1, 2]
            secured.server.kill()
            async with restarted(secured.server):
                assert await append_confirmed(tape, events[2:]) == Appended(4)
                assert (await anext(follower)).position == 4


async def test_polling_survives_an_outage_longer_than_the_request_timeout(secured):
    await secured.open()
    async with secured.connect("syncer-s1", "viewer") as (syncer, viewer):
        tape, run = syncer.tape(secured.run), secured.run
        events = tape_of([opened(run), joined("a")], run)
        await tape.append(events[:1])
        async with asyncio.timeout(30), aclosing(viewer.tape(run).follow(0)) as follower:
            assert (await anext(follower)).position == 1
            waiting = asyncio.ensure_future(anext(follower))
            link = await viewer.link.live_link()
            secured.server.kill()
            await link.ended.wait()
            with pytest.raises(ServerUnreachable):
                await viewer.link.live_link(API_SECONDS + 1)
            async with restarted(secured.server):
                assert await append_confirmed(tape, events[1:]) == Appended(2)
                assert (await waiting).position == 2


@pytest.mark.parametrize("key", ["viewer", "evaluator"])
async def test_polling_detects_a_truncated_tape(secured, key):
    await secured.open()
    async with (
        secured.connect(key) as (connection,),
        asyncio.timeout(15),
        aclosing(connection.tape(secured.run).follow(9)) as follower,
    ):
        with pytest.raises(ChainBroken, match="lost acknowledged records"):
            await anext(follower)


@pytest.mark.parametrize("damage", ["emptied", "other events", "consumer deleted", "gone"])
async def test_a_learner_detects_a_changed_tape(secured, damage):
    await secured.open()
    async with secured.connect("syncer-s1", "learner-a", "operator") as (syncer, a, operator):
        run = secured.run
        events = [opened(run), joined("a"), round_opened(), round_opened(round=1)]
        await syncer.tape(run).append(tape_of(events, run))
        async with asyncio.timeout(25), aclosing(a.tape(run).follow(0, "a")) as follower:
            assert [(await anext(follower)).position for _ in range(4)] == [1, 2, 3, 4]
            waiting = asyncio.ensure_future(anext(follower))
            if damage == "consumer deleted":
                await operator.link.api_request(f"CONSUMER.DELETE.TAPE_{run}.learner_a")
            else:
                await operator.link.api_request(f"STREAM.DELETE.TAPE_{run}")
            if damage in ("emptied", "other events"):
                await secured.open()
            if damage == "other events":
                events[3:] = [round_opened(round=7), round_opened(round=8)]
                await syncer.tape(run).append(tape_of(events, run))
            expected = {
                "emptied": (ChainBroken, "position 4.*has lost acknowledged records"),
                "other events": (ChainBroken, "position 4.*was recreated or altered"),
                "consumer deleted": (StreamMissing, "has no consumer for learner a"),
                "gone": (StreamMissing, f"run {run} has no tape"),
            }
            with pytest.raises(expected[damage][0], match=expected[damage][1]):
                await waiting


async def test_restore_recreates_the_consumers_of_learners(secured, tmp_path):
    store = open_store((tmp_path / "store").as_uri())

    await secured.open()
    run = secured.run
    async with secured.connect("syncer-s1", "learner-a", "operator") as (syncer, a, operator):
        elsewhere = replace(memory_backends(run), store=store)
        await open_scripted_run(config_of(run), elsewhere)
        first = (await elsewhere.tape.read(0))[0].event
        tape = tape_of([first, joined("a"), joined("b"), round_opened()], run)
        await syncer.tape(run).append(tape)
        await archive(syncer.tape(run), store, asyncio.Event(), 0.0, once=True)
        await operator.link.api_request(f"STREAM.DELETE.TAPE_{run}")
        syncer_config = secured.config_of("syncer-s1", store=store.url)
        with pytest.raises(PermissionDenied):
            await restore(syncer_config, syncer_config.here.nats_endpoint, [])
        roster = read_roster(secured.keys, run).values()
        learners = [item for item in roster if item.role == "learner"]

        operator_config = secured.config_of("operator", store=store.url)
        found = await restore(operator_config, operator_config.here.nats_endpoint, learners)

        assert (found.chain.position, found.chain.digest) == (4, tape[-1].digest)
        assert await positions(a.tape(run), 5) == [1, 2, 4]
        assert [item.digest for item in await syncer.tape(run).read(0)] == [
            item.digest for item in tape
        ]
