"""TLS as the how-to sets it up: clients need the right CA, and errors name the setting."""

from __future__ import annotations

import asyncio

import pytest

from streams.access.permissions import Identity
from streams.address import add_key_files
from streams.errors import ServerUnreachable, UsageError
from streams.nats.connection import connect
from streams.nats.provision import provision, provision_consumers
from streams.nats.server import NatsServer
from tests.contract.secured_run import make_certificates, secured_run
from tests.support.builders import joined
from tests.support.hosted_run import free_port


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    folder = tmp_path_factory.mktemp("tls")
    make_certificates(folder)
    make_certificates(folder / "stranger")
    tls = f'tls {{ cert_file: "{folder}/server.pem", key_file: "{folder}/server.key" }}\n'
    with secured_run(folder, extra_config=tls) as created:
        yield created


async def test_a_client_that_trusts_the_ca_connects(secured):
    ca = str(secured.keys.parent / "ca.pem")
    operator = await connect(add_key_files(secured.server.url, secured.key("operator"), ca), "op")
    await provision(operator, secured.run, ["home"])
    url = secured.server.url.replace("nats://127.0.0.1", "tls://localhost")
    learner = await connect(add_key_files(url, secured.key("learner-a"), ca), "learner-a")
    await provision_consumers(operator, Identity(secured.run, "learner", "a", ("home",)))
    assert await learner.inbox(secured.run, "home").send(joined("a")) == 1
    assert await learner.tape(secured.run).read(0) == []
    for connection in (operator, learner):
        await connection.close()


@pytest.mark.long
@pytest.mark.parametrize("ca", [None, "stranger/ca.pem"])
async def test_an_untrusted_certificate_error_names_the_setting(secured, ca, no_connect_retries):
    trusted = str(secured.keys.parent / ca) if ca else None
    with pytest.raises(ServerUnreachable, match=r"here\.nats_ca"):
        await connect(add_key_files(secured.server.url, secured.key("learner-a"), trusted), "test")


@pytest.mark.parametrize("ca", ["nowhere.pem", "keys/accounts.conf"])
async def test_an_invalid_ca_file_is_named(secured, ca):
    path = str(secured.keys.parent / ca)
    with pytest.raises(UsageError, match=rf"CA file {path}: .*here.nats_ca"):
        await connect(add_key_files(secured.server.url, secured.key("learner-a"), path), "test")


async def test_a_server_is_reached_by_its_own_secure_websocket(secured, tmp_path):
    folder, port = secured.keys.parent, free_port()
    tls = f'tls {{ cert_file: "{folder}/server.pem", key_file: "{folder}/server.key" }}'
    config = f'websocket {{ listen: "127.0.0.1:{port}", {tls} }}\n'
    server = await asyncio.to_thread(NatsServer.start, tmp_path, extra_config=config)
    try:
        connection = await connect(f"wss://127.0.0.1:{port}?ca={folder}/ca.pem", "test")
        info = await connection.link.api_request("INFO")
        await connection.close()
    finally:
        await asyncio.to_thread(server.stop)

    assert info["streams"] == 0
