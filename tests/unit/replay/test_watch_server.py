"""The page's server over real HTTP: who may read, its limits, and its updates."""

import asyncio
import socket

import pytest

from replay.page.server import listen, token_for
from streams.events import DeltaOffered
from tests.support import forged_tapes as forged
from tests.support.process_cluster import until
from tests.support.served_page import next_update, served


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
        monkeypatch.setattr("replay.page.server.PAGE_PORT", port)
        with listen("127.0.0.1", None, False).socket as other:
            assert other.getsockname()[1] != port
        done = replay("watch", tape, "--port", port)
    assert done.returncode == 2 and f"cannot listen on 127.0.0.1:{port}" in done.stderr


def test_readers_are_limited_and_one_that_returns_gets_the_newest_update(tape, monkeypatch):
    monkeypatch.setattr("replay.page.server.READERS_MAX", 1)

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


@pytest.mark.parametrize("how", ["renamed", "overwritten"])
def test_the_page_moves_to_a_tape_that_takes_the_place_of_its_own(own_run, tmp_path, how):
    tape = tmp_path / "run.tape"
    other = forged.rewritten(own_run, tmp_path / "x", forged.with_fields(DeltaOffered, loss=9.0))
    tape.write_bytes(tape.read_bytes()[:5000])

    async def ask():
        async with (
            asyncio.timeout(60),
            served(tape) as (client, _, _),
            client.get("/updates") as updates,
        ):
            await next_update(updates)
            if how == "renamed":
                tape.rename(tmp_path / "old.tape")
                other.rename(tape)
            else:  # like a restored tape, it is longer and does not continue the old one
                with tape.open("r+b", buffering=0) as file:
                    file.write(other.read_bytes()[:-1])
            return await next_update(updates)

    assert asyncio.run(ask())["moment"]["position"] == len(own_run.tape)
