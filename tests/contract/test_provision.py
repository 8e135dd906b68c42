"""Provisioning creates streams with safe settings, and names the wrong setting of other streams."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest

from streams.errors import (
    PermissionDenied,
    ServerUnreachable,
    StreamMissing,
    StreamUnfit,
    TransientError,
    UsageError,
)
from streams.nats.connection import connect
from streams.nats.provision import inbox_settings, provision, tape_settings
from streams.nats.server import NatsServer
from tests.contract.nats_faults import raises_within
from tests.contract.ports import connected, new_run, opened_run
from tests.support.builders import joined, offered, opened, tape_of
from tests.support.listed_runs import list_runs


@pytest.fixture
def client(nats_server):
    """A connection on which no stream was created yet."""
    return connected(nats_server.url)


async def test_provisioning_again_changes_nothing(run, connection):
    inbox_id = await connection.inbox(run, "home").inbox_id()
    await connection.tape(run).append(tape_of([opened(run)], run))
    await asyncio.gather(*(provision(connection, run, ["home", "far"]) for _ in range(4)))
    assert await connection.inbox(run, "home").inbox_id() == inbox_id
    assert await connection.inbox(run, "far").inbox_id() != inbox_id
    assert await connection.tape(run).last() == 1


async def test_list_runs_returns_the_runs_that_have_a_tape(client):
    names = [new_run() for _ in range(3)]
    before = await list_runs(client)
    for name in names:
        await provision(client, name, ["home"])
    assert await list_runs(client) == sorted([*before, *names])


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("storage", "memory"),
        ("discard", "old"),
        ("max_age", 3600_000_000_000),
        ("max_msgs", 1000),
        ("max_msg_size", 1000),
        ("deny_delete", False),
        ("deny_purge", False),
        ("allow_atomic", False),
        ("allow_rollup_hdrs", True),
        ("retention", "interest"),
        ("subjects", ["tape.other.>"]),
        ("metadata", {"schema": "9", "genesis": ""}),
    ],
)
async def test_a_tape_that_could_lose_or_alter_events_is_rejected(run, nats_server, field, value):
    settings: dict[str, Any] = {**tape_settings(run), field: value}
    if field == "allow_rollup_hdrs":
        settings["deny_purge"] = False  # the server allows only one of the two
    if field == "subjects":
        settings["subjects"] = [f"elsewhere.{run}.>"]
    connection = await connect(nats_server.url, "test")
    await connection.link.api_request(f"STREAM.CREATE.TAPE_{run}", settings)
    named = "deny_purge" if field == "allow_rollup_hdrs" else field
    with pytest.raises(StreamUnfit, match=f"TAPE_{run} is not fit for events: {named}"):
        await provision(connection, run, ["home"])
    await connection.link.api_request(f"STREAM.DELETE.TAPE_{run}")
    await connection.close()


async def test_an_inbox_without_an_id_is_rejected(run, nats_server):
    connection = await connect(nats_server.url, "test")
    await connection.link.api_request(f"STREAM.CREATE.IN_{run}_home", inbox_settings(run, "home"))
    with pytest.raises(StreamUnfit, match=r"metadata\.life is missing"):
        await provision(connection, run, ["home"])
    await connection.close()


async def test_a_stream_with_overlapping_subjects_is_reported(run, nats_server):
    connection = await connect(nats_server.url, "test")
    other = {**tape_settings(run), "name": f"OTHER_{run}"}
    await connection.link.api_request(f"STREAM.CREATE.OTHER_{run}", other)
    with pytest.raises(StreamUnfit, match=r"another stream already uses tape\."):
        await provision(connection, run, ["home"])
    await connection.link.api_request(f"STREAM.DELETE.OTHER_{run}")
    await connection.close()


async def test_a_follower_detects_a_recreated_inbox(run, connection):
    inbox = connection.inbox(run, "home")
    await inbox.send(joined())
    entries = inbox.follow(0)
    assert (await anext(entries)).sender == "a"
    stream = f"IN_{run}_home"
    new = {**inbox_settings(run, "home"), "metadata": {"schema": "1", "life": "second"}}
    await connection.link.api_request(f"STREAM.DELETE.{stream}")
    await connection.link.api_request(f"STREAM.CREATE.{stream}", new)
    with pytest.raises((StreamUnfit, StreamMissing), match=f"{stream}|no inbox"):
        await anext(entries)


async def test_the_error_for_an_unopened_run_names_the_command(run, nats_server):
    connection = await connect(nats_server.url, "test")
    tape, inbox = connection.tape(run), connection.inbox(run, "nowhere")
    batch = tape_of([opened(run), joined()], run)
    for request in (
        tape.last(),
        tape.read(0),
        tape.read(0, 1),
        tape.append(batch),
        tape.append(batch[:1]),
        anext(tape.follow(0)),
    ):
        with raises_within(3, StreamMissing, f"run {run} has no tape.*`decodiloco open`"):
            await request
    for request in (inbox.inbox_id(), inbox.send(offered("a")), anext(inbox.follow(0))):
        with raises_within(3, StreamMissing, f"run {run} has no inbox 'nowhere'"):
            await request
    await connection.close()


async def test_a_missing_server_is_named_within_a_few_seconds(closed_address):
    with raises_within(5, ServerUnreachable, f"no NATS server answers at nats://{closed_address} "):
        await connect(f"nats://somebody:secret@{closed_address}", "test")


@pytest.mark.parametrize("url", ["", "{}", "http://{}", "nats://", "nats://{}port", "nats://{}/x"])
def test_an_invalid_address_is_a_usage_error(dead_address, url):
    with pytest.raises(UsageError, match="write nats://host:port"):
        asyncio.run(connect(url.format(dead_address), "test"))


async def test_closing_a_connection_ends_its_followers(run, connection):
    tape = connection.tape(run)
    waiting = asyncio.create_task(anext(tape.follow(0)))
    listening = asyncio.create_task(anext(connection.heartbeats(run).listen()))
    assert await tape.last() == 0
    await connection.close()
    for task in (waiting, listening):
        with pytest.raises(TransientError, match="was closed"):
            await task
    with pytest.raises(TransientError, match="was closed"):
        await tape.last()
    assert not connection.is_healthy()


def test_a_missing_permission_is_named_at_once(tmp_path):
    limits = {
        "publish": {"deny": ["tape.>", "$JS.API.CONSUMER.>"]},
        "subscribe": {"allow": ["_INBOX.>"]},
    }
    users: list[dict[str, object]] = [
        {"user": "owner", "password": "x"},
        {"user": "reader", "password": "x", "permissions": limits},
    ]

    async def scenario(address: str) -> None:
        run = new_run()
        async with opened_run(f"nats://owner:x@{address}", run):
            reader = await connect(f"nats://reader:x@{address}", "reader-1")
            tape, inbox = reader.tape(run), reader.inbox(run, "home")
            batch = tape_of([opened(run), joined(), joined("b")], run)
            for request in (tape.append(batch), tape.append(batch[:1])):
                with raises_within(
                    2, PermissionDenied, rf"reader-1 may not publish to tape\.{run}"
                ):
                    await request
            with raises_within(
                2, PermissionDenied, r"reader-1 may not publish to \$js\.api\.consumer"
            ):
                await anext(tape.follow(0))
            assert await inbox.send(offered("a")) == 1
            await reader.close()
        with raises_within(2, PermissionDenied, "does not accept these credentials"):
            await connect(f"nats://owner:wrong@{address}", "test")

    accounts = f"accounts {{ RUN: {{ jetstream: enabled, users: {json.dumps(users)} }} }}"
    server = NatsServer.start(tmp_path, extra_config=accounts)
    try:
        asyncio.run(scenario(server.url.removeprefix("nats://")))
    finally:
        server.stop()


async def test_closing_a_connection_ends_its_followers_while_the_server_is_down(run, own_server):
    async with opened_run(own_server.url, run) as connection:
        waiting = asyncio.create_task(anext(connection.tape(run).follow(0)))
        link = await connection.link.live_link()
        own_server.stop()
        await link.ended.wait()
        await connection.close()
        with pytest.raises(TransientError, match="was closed"):
            await waiting
