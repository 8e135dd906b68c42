"""The disk of a NATS server is measured although its streams have no limit."""

import asyncio
import json

import pytest

from decodiloco.connect.run_connection import RunAddress
from decodiloco.monitor.status.probes import DiskProbe, check_nats_disk
from streams.errors import UsageError
from streams.nats.connection import connect
from streams.nats.provision import provision
from streams.nats.server import NatsServer
from tests.support.builders import RUN, opened, sealed


async def write_an_event(url):
    connection = await connect(url, "test")
    try:
        await provision(connection, RUN, ["home"])
        await connection.tape(RUN).append([sealed(opened())])
    finally:
        await connection.close()


def test_folders_and_monitoring_ports_are_measured_and_others_named(tmp_path, request):
    server = NatsServer.start(tmp_path, extra_config='http: "127.0.0.1:-1"\n')
    request.addfinalizer(server.stop)
    (url,) = json.loads(next(tmp_path.glob("*.ports")).read_text())["monitoring"]
    wrong = [server.url.replace("nats:", "http:"), str(tmp_path / "missing")]
    probe = DiskProbe(RunAddress(server.url, RUN), tmp_path.as_uri(), [url, *wrong])
    request.addfinalizer(probe.close)
    unknown = {}

    before, store = asyncio.run(probe.measure(30, unknown.__setitem__))
    asyncio.run(write_an_event(server.url))
    after, _ = asyncio.run(probe.measure(30, unknown.__setitem__))

    assert (before.holds, store.holds, list(unknown)) == ("log", "store", wrong)
    assert after.used_bytes - before.used_bytes == before.free_bytes - after.free_bytes > 0


@pytest.mark.parametrize("where", ["nats://host", "http://user:secret@host"])
def test_other_addresses_are_refused_without_their_password(where):
    with pytest.raises(UsageError, match="monitoring port") as refusal:
        check_nats_disk(where)
    assert "secret" not in str(refusal.value)
