"""One header permanently stops a replicated stream on the pinned nats-server (2.14.0 to 2.15.1).

A publish with a wrong `Nats-Expected-Last-Msg-Id` enters the replicated log unchecked, and each
replica treats the mismatch as a disk failure. A stream with one replica checks first and is safe.
So untrusted clients write only to inboxes with one replica, and never to the tape.
"""

from __future__ import annotations

import asyncio

import pytest

from streams.errors import PermissionDenied
from streams.nats.connection import Connection, connect
from streams.nats.link import ApiError, Message, parse_api_reply
from streams.nats.provision import provision
from streams.subjects import inbox_stream, inbox_subject, tape_stream, tape_subject
from streams.tape import Appended, AppendOutcome, AppendUnknown
from tests.contract.ports import until
from tests.contract.secured_run import SecuredRun, secured_cluster
from tests.support.builders import joined, offered, opened, round_opened, tape_of
from tests.support.nats_cluster import NatsCluster

RUN = "auth"
POISON = {"Nats-Expected-Last-Msg-Id": "nope"}
MISMATCH = 10070
FROZEN = "critical write error"
EVENTS = tape_of([opened(RUN), joined("a"), joined("b"), round_opened()], RUN)


@pytest.mark.exhaustive
@pytest.mark.long
def test_the_pinned_server_still_has_the_bug_for_which_inboxes_have_one_replica(own_cluster):
    """If this fails, the server is fixed and `provision` can give inboxes three replicas."""

    async def scenario() -> list[AppendOutcome]:
        connection = await connect(own_cluster.url, "test")
        await provision(connection, RUN, ["home"], replicas=3)
        assert await connection.tape(RUN).append(EVENTS[:2]) == Appended(2)
        assert await publish_poison(connection, tape_subject(RUN, EVENTS[2].event)) == MISMATCH
        outcomes = [await connection.tape(RUN).append(EVENTS[2:])]
        for number in range(3):
            own_cluster.kill(number)
        for number in range(3):
            own_cluster.start(number)
        await until(lambda: _have_frozen(own_cluster, 2))
        outcomes.append(await connection.tape(RUN).append(EVENTS[2:]))
        await connection.close()
        return outcomes

    outcomes = asyncio.run(scenario())
    assert [type(item) for item in outcomes] == [AppendUnknown, AppendUnknown], (
        "frozen, restarted or not"
    )


async def _have_frozen(nats_cluster: NatsCluster, starts: int) -> bool:
    """Whether a majority hit the error in `starts` starts; the third may wait for a leader."""
    return sum(nats_cluster.log(number).count(FROZEN) >= starts for number in range(3)) >= 2


@pytest.mark.long
def test_a_learner_can_send_the_header_to_its_inbox_only_and_harms_nobody(tmp_path):
    async def scenario(secured: SecuredRun) -> None:
        await secured.open()
        async with secured.connect("operator", "syncer-s1", "learner-a") as (operator, syncer, a):
            streams = [tape_stream(RUN), inbox_stream(RUN, "home")]
            found = [
                (await operator.link.idempotent_request(f"STREAM.INFO.{name}"))["config"]
                for name in streams
            ]
            assert [config["num_replicas"] for config in found] == [3, 1]
            assert await syncer.tape(RUN).append(EVENTS[:2]) == Appended(2)
            message = offered("a")
            inbox = inbox_subject(RUN, "home", "a", message)
            assert await publish_poison(a, inbox) == MISMATCH
            link = await a.link.live_link()
            await link.publish(Message(inbox, b"", POISON), tape_subject(RUN, EVENTS[2].event))
            assert await a.inbox(RUN, "home").send(message) == 1
            with pytest.raises(PermissionDenied):
                await publish_poison(a, tape_subject(RUN, EVENTS[2].event))
            assert await syncer.tape(RUN).append(EVENTS[2:]) == Appended(4)
            await until(lambda: _ends_at(operator, 4))

    with secured_cluster(tmp_path) as secured:
        asyncio.run(scenario(secured))
        assert not any(FROZEN in secured.server.log(number) for number in range(3))


async def publish_poison(connection: Connection, subject: str) -> int:
    """Publishes the header and returns the error code of the reply."""
    link = await connection.link.live_link()
    with pytest.raises(ApiError) as caught:
        parse_api_reply(subject, await link.request(Message(subject, b"", POISON)))
    return caught.value.code


async def _ends_at(connection: Connection, position: int) -> bool:
    info = await connection.link.idempotent_request(f"STREAM.INFO.{tape_stream(RUN)}")
    replicas = info["cluster"]["replicas"]
    return info["state"]["last_seq"] == position and all(item["current"] for item in replicas)
