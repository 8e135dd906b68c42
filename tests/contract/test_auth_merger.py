"""A merger's key can only reply to requests, and only syncers can send them."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager

import pytest

from streams.heartbeats import Heartbeat
from streams.nats.connection import Connection
from streams.nats.link import Link, Message, SubscriptionQueue
from streams.subjects import merge_subject
from tests.contract.ports import flush
from tests.contract.secured_run import SecuredRun, denied, secured_run
from tests.support.builders import joined, opened, tape_of

WAIT_SECONDS = 5.0
RUN = "auth"
MERGE_SUBJECT = merge_subject(RUN, "m1")


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    with secured_run(tmp_path_factory.mktemp("merger"), mergers=("m1",)) as created:
        asyncio.run(created.open())
        yield created


@asynccontextmanager
async def listening(
    secured: SecuredRun, caller: str
) -> AsyncIterator[tuple[Link, Link, SubscriptionQueue]]:
    """Yields the links of a caller and of the merger, and the merger's request queue."""
    async with secured.connect(caller, "merger-m1") as (calling, merger):
        merger_link = await merger.link.live_link()
        queue = await merger_link.subscribe(MERGE_SUBJECT, 10)
        await flush(merger_link)
        yield await calling.link.live_link(), merger_link, queue


async def assert_denied(link: Link, subject: str) -> None:
    """Publishes without expecting a reply, and waits for the server's denial."""
    await link.publish(Message(subject, b"unasked"))
    pattern = f"may not publish to {subject.lower()}"
    with denied(pattern):
        async with asyncio.timeout(WAIT_SECONDS):
            while True:
                link.check_allowed(subject)
                await asyncio.sleep(0.01)


async def test_a_merger_may_reply_once_to_each_request(secured):
    async with listening(secured, "syncer-s1") as (syncer, merger, queue):
        for payload in (b"one", b"two"):
            answer = asyncio.ensure_future(syncer.request(Message(MERGE_SUBJECT, payload)))
            request = await queue.take(WAIT_SECONDS)
            assert request is not None and request.data == payload
            assert request.reply.startswith("_INBOX_syncer_s1.")
            await merger.publish(Message(request.reply, b"answer to " + payload))
            assert (await answer).data == b"answer to " + payload
            await assert_denied(merger, request.reply)


async def test_reply_subjects_are_unpredictable(secured):
    """A region's server sees other replies, and may publish to any reply subject."""

    async with listening(secured, "syncer-s1") as (syncer, _, queue):
        tokens = set()
        for _ in range(3):
            calling = asyncio.ensure_future(syncer.request(Message(MERGE_SUBJECT, b"")))
            request = await queue.take(WAIT_SECONDS)
            assert request is not None
            tokens.add(request.reply.rpartition(".")[2])
            calling.cancel()
        assert len(tokens) == 3
        assert all(re.fullmatch(r"[0-9a-f]{32}", token) for token in tokens)


async def test_a_merger_cannot_publish_without_a_request(secured):
    async with secured.connect("merger-m1") as (merger,):
        link = await merger.link.live_link()
        for subject in (
            "_INBOX_syncer_s1.x.1",
            "_INBOX_merger_m1.x.1",
            f"tape.{RUN}.run.round_opened",
            f"in.{RUN}.home.m1.learner_joined",
            MERGE_SUBJECT,
        ):
            await assert_denied(link, subject)
    async with secured.connect("merger-m1") as (merger,):
        tape, inbox = merger.tape(RUN), merger.inbox(RUN, "home")
        for action in (
            lambda: tape.append(tape_of([opened(RUN)], RUN)),
            lambda: tape.read(0),
            lambda: inbox.send(joined("m1")),
        ):
            with denied("merger-m1 may not publish"):
                await action()


async def test_only_a_syncer_may_call_a_merger(secured):
    """The caller chooses the reply subject, so it could make the merger write to the tape."""

    for caller in ("learner-a", "viewer", "evaluator"):
        async with listening(secured, caller) as (link, _, queue):
            listener = await link.subscribe(MERGE_SUBJECT, 10)
            with denied("may not subscribe to"):
                await listener.take(WAIT_SECONDS)
        async with listening(secured, caller) as (link, _, queue):
            await link.publish(Message(MERGE_SUBJECT, b""), f"tape.{RUN}.run.evil")
            await assert_denied(link, MERGE_SUBJECT)
            assert await queue.take(0.1) is None


async def test_a_merger_sends_only_its_own_heartbeats_and_receives_only_those_of_syncers(secured):
    async with secured.connect("syncer-s1", "learner-a", "merger-m1") as (syncer, a, merger):
        heartbeats = {
            a: Heartbeat("learner", "a", {}),
            merger: Heartbeat("merger", "m1", {"jobs": 2}),
            syncer: Heartbeat("syncer", "s1", {"fence": 1}),
        }

        async def received_by(connection: Connection, last: Heartbeat) -> list[Heartbeat]:
            found = []
            async with aclosing(connection.heartbeats(RUN).listen()) as listener:
                async for heartbeat in listener:
                    found.append(heartbeat)
                    if heartbeat == last:
                        return found
            raise AssertionError("listen() must not end")

        receiving = asyncio.gather(
            received_by(merger, heartbeats[syncer]), received_by(syncer, heartbeats[merger])
        )
        async with asyncio.timeout(WAIT_SECONDS):
            while not receiving.done():
                for connection, heartbeat in heartbeats.items():
                    await connection.heartbeats(RUN).send(heartbeat)
                await asyncio.sleep(0.01)
        assert set(map(str, (await receiving)[0])) == {str(heartbeats[syncer])}
        with denied("merger-m1 may not publish"):
            while True:  # heartbeats are not acknowledged, so a later send raises
                await merger.heartbeats(RUN).send(heartbeats[syncer])
                await asyncio.sleep(0.01)
        listener = await (await merger.link.live_link()).subscribe(f"pulse.{RUN}.*.*", 10)
        with denied("may not subscribe to"):
            await listener.take(WAIT_SECONDS)
