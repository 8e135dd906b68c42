"""Uploads to a bucket use the connections and the cores of a large host."""

import os
import secrets
import sys
import threading
from contextlib import closing

import pytest
from botocore.auth import S3SigV4Auth

from decodiloco.config import load_config
from decodiloco.errors import StoreUnreachable
from decodiloco.gateway.server import GUEST_CONNECTIONS_MAX
from decodiloco.store.backends import cloud, s3
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.blobs import LazyParts, put_all
from tests.support.hosted_run import hosted_run

MIB = 1024 * 1024
MEETING_SECONDS_MAX = 30

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def large_host(monkeypatch):
    """Sixteen cores, and a network that counts as fast however busy this machine is."""
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(16), raising=False)
    if pool := sys.modules.get("decodiloco.store.backends.transfer_pool"):
        monkeypatch.setattr(pool, "usable_cores", lambda: 16)
        monkeypatch.setattr(pool, "FAST_BYTES_PER_SECOND", 1.0)


@pytest.fixture(params=["s3", "gcs", "azure"])
def store(request):
    if request.param == "s3":
        server = request.getfixturevalue("s3_server")
        bucket, endpoint = server.url, server.endpoint
    else:
        bucket, endpoint = request.getfixturevalue(f"{request.param}_bucket"), None
    with closing(open_store(f"{bucket}/test-{secrets.token_hex(6)}", endpoint)) as store:
        yield store


def meeting_parts(contents: list[bytes]):
    """Lazy parts that load only when all of them are under way at once."""
    meeting = threading.Barrier(len(contents), timeout=MEETING_SECONDS_MAX)

    def load(content):
        meeting.wait()
        return content

    return [(len(content), lambda content=content: load(content)) for content in contents]


def test_a_large_host_sends_more_than_four_parts_at_once(store, monkeypatch):
    monkeypatch.setattr(s3, "PART_BYTES", cloud.PART_BYTES)
    contents = [bytes([index]) * cloud.PART_BYTES for index in range(9)] + [b"end\r"]
    store.put("run/first", contents[:6])

    store.put("run/second", LazyParts(meeting_parts(contents)))

    whole = b"".join(contents)
    assert bytes(store.read("run/second", 0, len(whole))) == whole
    assert store.keys("run/") == ["run/first", "run/second"]


def test_the_blobs_of_a_merge_are_sent_at_once(store):
    patch, report = meeting_parts([b"patch", b"report"])

    put_all(store, [("run/patch", LazyParts([patch])), ("run/report", LazyParts([report]))])

    assert store.keys("run/") == ["run/patch", "run/report"]


def test_the_thread_of_all_connections_hashes_no_upload(s3_server, s3_url, monkeypatch):
    hashed = []
    payload = S3SigV4Auth.payload

    def spy(signer, request):
        hashed.append(request.method)
        return payload(signer, request)

    monkeypatch.setattr(S3SigV4Auth, "payload", spy)
    with closing(open_store(s3_url, s3_server.endpoint)) as store:
        store.put("run/small", [b"bytes"])
        store.put("run/large", [bytes(33 * MIB)])

    assert hashed and "PUT" not in hashed


def test_a_large_guest_stays_within_the_connections_of_a_gateway(tmp_path):
    with hosted_run(tmp_path / "run") as hosted:
        here = load_config(hosted.invite("guest")).here
        with closing(open_store(here.store, here.store_endpoint)) as store:
            connections = store._client._files.config_kwargs["max_pool_connections"]

    assert connections == GUEST_CONNECTIONS_MAX


@pytest.mark.parametrize("store", ["gcs"], indirect=True)
def test_no_upload_to_google_leaves_its_pieces(store):
    def fail():
        raise StoreUnreachable("cut")

    store.put("run/whole", [bytes(33 * MIB)])
    with pytest.raises(StoreUnreachable, match="cut"):
        store.put("run/failed", LazyParts([(32 * MIB, lambda: bytes(32 * MIB)), (1, fail)]))
    store._files.pipe_file(f"{store.url}/run/killed{cloud.PIECE_MARK}0123-0", b"piece")

    assert store.keys("run/") == ["run/whole"]
    assert store.abort_uploads("run/", 900.0) == 0
    assert store.abort_uploads("run/", 0.0) == 1
    assert len(store._files.find(store.url)) == 1
