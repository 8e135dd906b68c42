"""A region's store cache: nginx, configured from deploy/geo, in front of a real S3 server.

A proxy between the two counts the bytes that the store sends.
"""

from __future__ import annotations

import secrets
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import pairwise
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import numpy as np
import pytest

from decodiloco.errors import BlobCorrupt, BlobMissing, StoreDenied, StoreUnreachable
from decodiloco.store.backends import s3
from decodiloco.store.backends.s3 import S3Store
from decodiloco.store.backends.s3_client import Credentials
from decodiloco.store.formats.header import CHUNK_BYTES
from decodiloco.store.formats.tensors import encode_tensors, read_tensors
from streams.manifest import Manifest
from tests.contract.proxy import Proxy
from tests.contract.secured_run import make_certificates
from tests.geo.servers import free_ports
from tests.geo.store_cache import LoggedRequest, Nginx, StoreCache, missing

MIB = 1024 * 1024
REVALIDATION_BYTES_MAX = 4096
STALE_SECONDS = 2.1  # entries are valid for 1 s, and nginx counts whole seconds
SKIP_REASON = missing()

pytestmark = [pytest.mark.long, pytest.mark.skipif(bool(SKIP_REASON), reason=SKIP_REASON)]


class TrafficMeter:
    """Delays the store's replies by `seconds`; `take_bytes` returns and resets their size."""

    def __init__(self, s3_proxy: Proxy) -> None:
        self.seconds = 0.0
        self._bytes = 0
        self._proxy = s3_proxy
        s3_proxy.fault = self._count

    def _count(self, head: bytes, chunk: bytes) -> bytes:
        self._bytes += len(chunk)
        if chunk.startswith(b"HTTP/1.1"):
            self._proxy.closed.wait(self.seconds)
        return chunk

    def take_bytes(self) -> int:
        total, self._bytes = self._bytes, 0
        return total


@pytest.fixture
def meter(s3_proxy):
    return TrafficMeter(s3_proxy)


@pytest.fixture
def cache(s3_proxy, tmp_path):
    (port,) = free_ports(1)
    store = s3_proxy.endpoint.removeprefix("http://")
    with StoreCache(tmp_path / "cache", f"127.0.0.1:{port}", store) as cache:
        yield cache


@pytest.fixture
def readers(cache, s3_url):
    """The stores of two learners in the region."""
    first, second = (S3Store(s3_url, cache.endpoint) for _ in range(2))
    yield first, second
    first.close()
    second.close()


@pytest.fixture
def hub(s3_server, s3_url):
    """The store of a syncer, which bypasses the cache."""
    store = S3Store(s3_url, s3_server.endpoint)
    yield store
    store.close()


def merged(elements: int) -> tuple[str, Manifest, tuple[bytes | memoryview, ...]]:
    """Key, manifest and parts of a random merged fragment."""
    values = np.frombuffer(secrets.token_bytes(4 * elements), np.uint32) & 0x3FFFFFFF
    encoded = encode_tensors({"w": values.view(np.float32)}, "fp32")
    key = f"geo/global/f1/7-{encoded.manifest.digest.hex()[:16]}"
    return key, encoded.manifest, encoded.parts


def await_stale(cache: StoreCache) -> None:
    """Waits until all cache entries need revalidation."""
    cached_seconds = max(path.stat().st_mtime for path in cache.entries())
    while time.time() < cached_seconds + STALE_SECONDS:
        time.sleep(0.05)


def test_concurrent_reads_fetch_a_blob_once(readers, hub, meter):
    key, manifest, parts = merged(5 * CHUNK_BYTES // 8)  # two chunks and a half
    hub.put(key, parts)
    meter.take_bytes()
    meter.seconds = 0.3  # so that the two requests overlap

    with ThreadPoolExecutor(2) as both:
        mine, other = both.map(lambda store: read_tensors(store, key, manifest)["w"], readers)

    assert mine.tobytes() == other.tobytes()
    assert manifest.bytes < meter.take_bytes() < 1.05 * manifest.bytes


def test_a_later_read_only_revalidates(readers, hub, meter, cache):
    key, manifest, parts = merged(MIB)
    hub.put(key, parts)
    read_tensors(readers[0], key, manifest)
    await_stale(cache)
    meter.take_bytes()

    read_tensors(readers[1], key, manifest)

    assert 0 < meter.take_bytes() < REVALIDATION_BYTES_MAX
    assert [(entry.cache_status, entry.store_status) for entry in logged_requests(cache)[-2:]] == [
        ("MISS", "206"),
        ("REVALIDATED", "304"),
    ]


def test_the_cache_serves_nothing_to_a_reader_that_the_store_denies(
    readers, hub, s3_server, cache, s3_url
):
    key, manifest, parts = merged(MIB)
    hub.put(key, parts)
    read_tensors(readers[0], key, manifest)
    await_stale(cache)

    stranger = S3Store(s3_url, cache.endpoint, Credentials(s3_server.key, secrets.token_hex(20)))
    with pytest.raises(StoreDenied):
        read_tensors(stranger, key, manifest)
    stranger.close()

    assert read_tensors(readers[0], key, manifest)["w"].size == MIB


def test_the_cache_follows_creation_and_deletion(readers, hub, cache):
    key, manifest, parts = merged(1000)
    with pytest.raises(BlobMissing):
        read_tensors(readers[0], key, manifest)
    assert readers[0].size(key) is None

    hub.put(key, parts)
    assert readers[0].size(key) == manifest.bytes
    assert read_tensors(readers[0], key, manifest)["w"].size == 1000

    hub.delete(key)
    await_stale(cache)
    with pytest.raises(BlobMissing):
        read_tensors(readers[1], key, manifest)


@pytest.mark.parametrize("kind", ["delta/e1/3/f0-24", "checkpoint/e1/24"])
@pytest.mark.parametrize("size_bytes", [1000, s3.SINGLE_PUT_BYTES_MAX + 5])
def test_puts_are_written_through(readers, hub, kind, size_bytes):
    key, blob = f"geo/{kind}-0123456789abcdef", secrets.token_bytes(size_bytes)

    readers[0].put(key, [blob])
    assert hub.read(key, 0, size_bytes) == blob

    readers[1].put(key, [blob])  # already stored, which is not an error
    with pytest.raises(BlobCorrupt, match="put again with 3"):
        readers[1].put(key, [b"not"])
    assert readers[0].keys("geo/") == hub.keys("geo/") == [key]
    readers[0].delete(key)
    assert hub.size(key) is None


def test_only_blobs_that_several_learners_read_are_cached(readers, cache):
    kinds = ("opening/", "global/f3/0-", "checkpoint/e1/24-", "delta/e1/3/f0-24-", "outer/f0/1-")
    kinds += ("global/f3/1-patch-", "outer/f0/1-residual-")
    for kind in kinds:
        readers[0].put(f"geo/{kind}0123456789abcdef", [b"some"])
        assert readers[0].size(f"geo/{kind}0123456789abcdef") == 4
        readers[0].read(f"geo/{kind}0123456789abcdef", 1, 3)

    assert len(cache.entries()) == 4
    assert {entry.cache_status for entry in logged_requests(cache) if entry.method == "HEAD"} == {
        "BYPASS",
        "-",
    }


@pytest.mark.parametrize("part", ["header", "chunk"])
def test_a_corrupt_cache_entry_is_bypassed_and_replaced(readers, hub, cache, meter, part):
    key, manifest, parts = merged(MIB)
    hub.put(key, parts)
    good = read_tensors(readers[0], key, manifest)["w"]
    corrupt(cache, bytes(parts[0][:64] if part == "header" else parts[1][-64:]))

    again = read_tensors(readers[1], key, manifest)["w"]

    assert again.tobytes() == good.tobytes()
    await_stale(cache)
    assert "BYPASS" in {
        entry.cache_status for entry in logged_requests(cache) if entry.method == "GET"
    }
    meter.take_bytes()
    read_tensors(readers[0], key, manifest)
    assert meter.take_bytes() < REVALIDATION_BYTES_MAX, "the corrupt entry was not replaced"


@pytest.mark.parametrize("authority", ["", "stranger"])
def test_an_https_store_needs_a_trusted_certificate(s3_server, hub, s3_url, tmp_path, authority):
    key, manifest, parts = merged(1000)
    hub.put(key, parts)
    make_certificates(tmp_path)
    add_two_intermediates(tmp_path)
    make_certificates(tmp_path / "stranger")
    cache_port, store_port = free_ports(2)
    https_config = f"""server {{
      listen 127.0.0.1:{store_port} ssl;
      ssl_certificate {tmp_path}/server.pem;
      ssl_certificate_key {tmp_path}/server.key;
      location / {{ proxy_pass {s3_server.endpoint}; proxy_set_header Host $http_host; }}
    }}"""
    trusted = tmp_path / authority / "ca.pem"
    with (
        Nginx(tmp_path / "https", https_config),
        StoreCache(
            tmp_path / "cache",
            f"127.0.0.1:{cache_port}",
            f"127.0.0.1:{store_port}",
            trusted=trusted,
        ),
        closing(S3Store(s3_url, f"http://localhost:{cache_port}", limit_seconds=10.0)) as reader,
    ):
        if not authority:
            assert read_tensors(reader, key, manifest)["w"].size == 1000
        else:
            with pytest.raises(StoreUnreachable, match="Bad Gateway"):
                read_tensors(reader, key, manifest)


def add_two_intermediates(folder: Path) -> None:
    """Replaces the server's certificate by a chain as long as those of Let's Encrypt."""
    chain = ""
    for issuer, name in pairwise(("ca", "upper", "lower", "server")):
        subject = "localhost" if name == "server" else name
        command = (
            f"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN={subject} -CA {issuer}.pem "
            f"-CAkey {issuer}.key -keyout {name}.key -out {name}.pem"
        )
        subprocess.run(command.split(), cwd=folder, check=True, capture_output=True)
        chain = (folder / f"{name}.pem").read_text() + chain
    (folder / "server.pem").write_text(chain)


def logged_requests(cache: StoreCache) -> list[LoggedRequest]:
    """The access log. nginx logs after it replies, so one more request flushes the last entry."""
    with suppress(HTTPError):
        urlopen(cache.endpoint, timeout=10)
    return [entry for entry in cache.requests() if entry.path != "/"]


def corrupt(cache: StoreCache, part: bytes) -> None:
    """Flips a bit in the cached copy of `part`."""
    for path in cache.entries():
        cached = bytearray(path.read_bytes())
        at = cached.find(part)
        if at >= 0:
            cached[at] ^= 1
            path.write_bytes(cached)
            return
    raise AssertionError("the cache does not keep these bytes")
