"""The page's server over real HTTP: who may read, its limits, and its updates."""

import asyncio
import json
import socket
from contextlib import asynccontextmanager

import pytest
from aiohttp import ClientSession

from replay.tape.source import find_source
from replay.watch.listener import listen, token_for
from replay.watch.server import serving
from replay.watch.watcher import RunWatcher
from tests.support.process_cluster import until


@asynccontextmanager
async def served(tape, with_token=False):
    listener = listen("127.0.0.1", 0, with_token)
    watcher = RunWatcher(lambda: find_source(tape), "RUN", print)
    async with serving(watcher, listener), ClientSession(listener.url.split("?")[0]) as client:
        following = asyncio.create_task(watcher.follow(None))
        await until(lambda: watcher.history, "the tape is read")
        yield client, listener, watcher
        following.cancel()


async def next_update(response, mode="recorded"):
    async for line in response.content:
        if line.startswith(b"data: ") and (update := json.loads(line[6:]))["mode"] == mode:
            return update
    raise AssertionError("the stream ended")


def test_bad_requests_and_foreign_host_names_are_refused(tape):
    expected = {
        "/moment?position=5": 200,
        "/moment?step=2": 200,
        "/moment?position=0": 404,
        "/moment?position=x": 400,
        "/round?step=999": 404,
        "/round": 400,
        "/run.tape": 404,
    }
    hosts = {"localhost:9": 200, "[::1]:9": 200, "localhost.example": 403, "a:b": 403}

    async def ask():
        async with served(tape) as (client, _, _):
            assert {path: (await client.get(path)).status for path in expected} == expected
            for host, status in hosts.items():
                assert (await client.get("/timeline", headers={"Host": host})).status == status
            assert (await client.post("/")).status == 405

    asyncio.run(ask())


def test_a_token_guards_every_route(tape):
    async def ask():
        async with served(tape, with_token=True) as (client, listener, _):
            for path in ("/", "/updates", "/timeline", "/moment", "/round"):
                for token, status in (("", 403), ("é", 403), (listener.token, 200)):
                    async with client.get(path, params={"step": 1, "token": token}) as response:
                        assert response.status == status

    asyncio.run(ask())


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "", "192.0.2.1", "node7"])
def test_any_address_but_loopback_gets_a_token(host):
    assert token_for(host, False) and not token_for("127.0.0.1", False)


def test_a_busy_port_is_an_error_only_if_it_was_asked_for(replay, tape, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as busy:
        port = busy.getsockname()[1]
        monkeypatch.setattr("replay.watch.listener.DEFAULT_PORT", port)
        with listen("127.0.0.1", None, False).socket as other:
            assert other.getsockname()[1] != port
        done = replay("watch", tape, "--port", port)
    assert done.returncode == 2 and f"cannot listen on 127.0.0.1:{port}" in done.stderr


def test_readers_are_limited_and_one_that_returns_gets_the_newest_update(tape, monkeypatch):
    monkeypatch.setattr("replay.watch.server.READERS_MAX", 1)

    async def ask():
        async with served(tape) as (client, _, watcher):
            async with client.get("/updates") as first:
                update = await next_update(first)
                assert (await client.get("/updates")).status == 503
            await until(lambda: not watcher.updates.readers, "the reader is gone")
            async with client.get("/updates") as again:
                assert await next_update(again) == update

    asyncio.run(ask())


def test_a_tape_that_is_deleted_is_reported_and_read_when_it_is_back(own_run, tmp_path):
    tape = tmp_path / "run.tape"

    async def ask():
        async with served(tape) as (client, _, _), client.get("/updates") as updates:
            before = await next_update(updates)
            tape.unlink()
            assert "run.tape" in (await next_update(updates, "unreachable"))["notice"]
            assert (await client.get("/moment?position=3")).status == 503
            own_run.save_tape(tmp_path / "new.tape")
            (tmp_path / "new.tape").replace(tape)
            assert await next_update(updates) == before

    asyncio.run(ask())
