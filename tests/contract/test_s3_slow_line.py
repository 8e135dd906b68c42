"""An S3 request that moves is never interrupted; one that hangs is. The store allows 2 silent s."""

import secrets
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from decodiloco.errors import StoreUnreachable
from decodiloco.monitor.status.probes import TimedStore
from decodiloco.store.backends.s3 import S3Store
from tests.contract.proxy import Proxy
from tests.contract.slow_line import SlowLine

pytestmark = pytest.mark.long

FAST = 1e9


def impatient(url, endpoint):
    return closing(S3Store(url, endpoint, limit_seconds=2.0))


def test_two_uploads_that_wait_in_the_buffers_of_a_relay_are_sent_once(s3_server, s3_url):
    blobs = {f"run/{name}": secrets.token_bytes(40_000) for name in "ab"}

    with (
        SlowLine(s3_server.endpoint, 150e3, FAST) as line,
        impatient(s3_url, line.endpoint) as store,
        ThreadPoolExecutor(2) as pool,
    ):
        list(pool.map(store.put, blobs, ([blob] for blob in blobs.values())))

        assert {key: store.read(key, 0, 40_000) for key in blobs} == blobs
        assert line.carried_bytes["up"] < 3 * 40_000
        assert store.progress.silent_seconds() is None


def test_a_slow_download_outlasts_the_limits_of_the_store_and_of_status(s3_server, s3_url):
    blob = secrets.token_bytes(60_000)
    with impatient(s3_url, s3_server.endpoint) as store:
        store.put("run/blob", [blob])

    with (
        SlowLine(s3_server.endpoint, FAST, 120e3) as line,
        closing(TimedStore(s3_url, line.endpoint, 1.4)) as store,
    ):
        assert store.read("run/blob", 0, len(blob)) == blob
        assert line.carried_bytes["down"] < 1.2 * len(blob)


def test_an_upload_to_a_server_that_takes_bytes_and_answers_nothing_fails(s3_proxy, s3_url):
    def keep_silent(head, chunk):
        if not chunk.startswith(b"HTTP/1.1 100"):
            s3_proxy.closed.wait()
        return chunk

    s3_proxy.fault = keep_silent

    with (
        impatient(s3_url, s3_proxy.endpoint) as store,
        pytest.raises(StoreUnreachable, match=r"no answer in time.*no byte has moved"),
    ):
        store.put("run/blob", [bytes(500_000)])


def test_a_request_that_hangs_alone_is_ended_although_the_server_answers_probes(s3_proxy, s3_url):
    def keep_puts_silent(head, chunk):
        if head.startswith(b"PUT") and not chunk.startswith(b"HTTP/1.1 100"):
            s3_proxy.closed.wait()
        return chunk

    s3_proxy.fault = keep_puts_silent

    with (
        impatient(s3_url, s3_proxy.endpoint) as store,
        pytest.raises(StoreUnreachable, match="no byte has moved"),
    ):
        store.put("run/blob", [bytes(2000)])


def test_a_download_that_breaks_after_the_limit_of_retries_is_repeated(s3_server, s3_url):
    blob = secrets.token_bytes(60_000)
    with impatient(s3_url, s3_server.endpoint) as store:
        store.put("run/blob", [blob])

    def cut_once(head, chunk):
        if line.carried_bytes["down"] < 45_000 or line.rates["down"] == FAST:  # after 3 s
            return chunk
        line.rates["down"] = FAST
        return None

    with (
        SlowLine(s3_server.endpoint, FAST, 120e3) as line,
        Proxy(line.endpoint) as proxy,
        impatient(s3_url, proxy.endpoint) as store,
    ):
        proxy.fault = cut_once
        assert store.read("run/blob", 0, len(blob)) == blob
        assert line.rates["down"] == FAST
