"""Real servers on 127.0.0.1, started once per session, and support for `async def` tests."""

from __future__ import annotations

import asyncio
import inspect
import secrets
import socket
from contextlib import AbstractAsyncContextManager, AsyncExitStack, nullcontext
from functools import partial

import pytest

from streams.nats.server import NatsServer
from tests.contract.commands import InProcessCli
from tests.contract.containers import running_nats, running_s3
from tests.contract.emulators import running_azure, running_gcs
from tests.contract.ports import memory_ports, nats_ports, new_run, opened_run
from tests.contract.proxy import Proxy
from tests.support.nats_cluster import NatsCluster
from tests.support.s3_server import S3Server


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem):
    """Runs an async test in a new event loop, with a time limit.

    A fixture that needs the loop returns an async context manager, and the test gets its value.
    """
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None

    async def call():
        limit_seconds = 240 if pyfuncitem.get_closest_marker("long") else 45
        async with asyncio.timeout(limit_seconds), AsyncExitStack() as stack:
            arguments = {}
            for name in inspect.signature(pyfuncitem.obj).parameters:
                value = pyfuncitem.funcargs[name]
                if isinstance(value, AbstractAsyncContextManager):
                    value = await stack.enter_async_context(value)
                arguments[name] = value
            await pyfuncitem.obj(**arguments)

    asyncio.run(call())
    return True


@pytest.fixture(scope="session")
def s3_server(tmp_path_factory):
    """An S3 server with one bucket and a writable IAM API; its keys are in the environment."""
    folder, options = tmp_path_factory.mktemp("s3"), ["-s3.iam.readOnly=false"]
    with pytest.MonkeyPatch.context() as patch, S3Server.start(folder, options=options) as server:
        for name, value in server.environment().items():
            patch.setenv(name, value)
        yield server


@pytest.fixture(scope="session")
def s3_container(s3_server):
    """Bucket and endpoint. Shares the keys of `s3_server`: the environment holds only one pair."""
    with running_s3(s3_server.environment()) as location:
        yield location


@pytest.fixture(scope="session")
def gcs_bucket(tmp_path_factory):
    with running_gcs(tmp_path_factory.mktemp("gcs")) as url:
        yield url


@pytest.fixture(scope="session")
def azure_bucket(tmp_path_factory):
    with running_azure(tmp_path_factory.mktemp("azure")) as url:
        yield url


@pytest.fixture
def s3_url(s3_server):
    return f"{s3_server.url}/test-{secrets.token_hex(6)}"


@pytest.fixture
def s3_proxy(s3_server):
    with Proxy(s3_server.endpoint) as proxy:
        yield proxy


@pytest.fixture(scope="session")
def nats_server(tmp_path_factory):
    """Shared by all tests, so each must use its own run."""
    server = NatsServer.start(tmp_path_factory.mktemp("nats"))
    yield server
    server.stop()


@pytest.fixture
def own_server(tmp_path):
    """A NATS server that the test may kill."""
    server = NatsServer.start(tmp_path / "nats")
    yield server
    server.stop()


@pytest.fixture(scope="session")
def nats_cluster(tmp_path_factory):
    """Shared by all tests, so none may kill its servers."""
    with NatsCluster(tmp_path_factory.mktemp("nats_cluster")) as cluster:
        yield cluster


@pytest.fixture
def own_cluster(tmp_path):
    """Three NATS servers that the test may kill."""
    with NatsCluster(tmp_path) as cluster:
        yield cluster


@pytest.fixture(scope="session", params=["memory", "nats", "nats-of-three", "nats-container"])
def open_ports(request):
    """A function that opens the ports of a run, for each implementation."""
    if request.param == "memory":
        yield lambda run: nullcontext(memory_ports(run))
    elif request.param == "nats":
        yield partial(nats_ports, request.getfixturevalue("nats_server").url)
    elif request.param == "nats-of-three":
        yield partial(nats_ports, request.getfixturevalue("nats_cluster").url, replicas=3)
    else:
        with running_nats() as url:
            yield partial(nats_ports, url)


@pytest.fixture
def run():
    return new_run()


@pytest.fixture
def ports(open_ports, run):
    return open_ports(run)


@pytest.fixture
def connection(nats_server, run):
    """A connection to the shared server, on which the streams of `run` exist."""
    return opened_run(nats_server.url, run)


@pytest.fixture
def cli(monkeypatch, capfd):
    return InProcessCli(monkeypatch, capfd)


@pytest.fixture
def no_connect_retries(monkeypatch):
    monkeypatch.setattr("streams.nats.reconnecting_link.FIRST_CONNECT_SECONDS", 0.0)


@pytest.fixture
def closed_address():
    """A host:port that refuses connections. It stays bound, so no other process can take it."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"


@pytest.fixture
def dead_address(closed_address, no_connect_retries, monkeypatch):
    """A closed address that fails at once. It also replaces AWS as the default S3 endpoint."""
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://{closed_address}")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    return closed_address
