"""A server that reloads its accounts, as for each `invite` and `revoke`, serves every valid key."""

import asyncio
import json

from decodiloco.operate.keys import ACCOUNTS_FILE, make_keys
from streams.nats.link import Message
from streams.nats.server import reload_server
from tests.contract.nats_faults import NatsProxy, port_of
from tests.contract.ports import connected, flush, until
from tests.contract.secured_run import secured_run


class ReloadingProxy(NatsProxy):
    """Reloads the server between its greeting and the key of each of the first two clients."""

    def __init__(self, server):
        super().__init__(port_of(server.url))
        self.folder, self.answers = server.folder, []

    async def _accept(self, reader, writer):
        if len(self.answers) == 2:
            return await super()._accept(reader, writer)
        from_server, to_server = await asyncio.open_connection("127.0.0.1", self._target_port)
        self._writers += [writer, to_server]
        writer.write(await from_server.readline())
        await reader.readuntil(b"PING\r\n")
        reload_server(self.folder)
        self.answers.append(await from_server.readline())
        return writer.write(self.answers[-1])


async def test_a_key_is_accepted_after_reloads_in_its_handshake(tmp_path):
    with secured_run(tmp_path) as secured:
        await secured.open()
        async with ReloadingProxy(secured.server).open() as proxy:
            url = secured.url("operator").replace(secured.server.url, proxy.url)

            async with connected(url) as connection:
                assert await connection.tape(secured.run).last() == 0

    assert proxy.answers == [b"-ERR 'Authorization Violation'\r\n"] * 2


async def test_a_connected_process_says_that_its_key_was_revoked(tmp_path, capsys):
    with secured_run(tmp_path) as secured:
        async with secured.connect("learner-b"):
            roster_file = secured.keys / "roster.json"
            roster = json.loads(roster_file.read_text())
            roster["keys"] = [key for key in roster["keys"] if key["id"] != "b"]
            roster_file.write_text(json.dumps(roster))
            make_keys(secured.config, secured.keys, [])
            (secured.keys / ACCOUNTS_FILE).copy_into(secured.server.folder)

            reload_server(secured.server.folder)

            notice = f"does not know the key {secured.key('learner-b')}"
            await until(lambda: notice in capsys.readouterr().err)


async def test_a_request_that_nobody_got_is_repeated(nats_server):
    async with connected(nats_server.url) as client:
        link = await client.link.live_link()
        subject = "$JS.absent.API.INFO"
        link.api_prefix_for = lambda _: "$JS.absent.API"
        request = asyncio.create_task(link.api_request("INFO"))
        await flush(link)
        await flush(link)  # the first attempt has had its answer

        received = await link.subscribe(subject, 10)
        await link.publish(Message((await received.take(5)).reply, b'{"answer": 7}'))

        assert await request == {"answer": 7}
