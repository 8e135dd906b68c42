"""What strangers and guests can take of a gateway: connections, disk, and time."""

from __future__ import annotations

import asyncio
import errno
import http.client
import math
import resource
import shutil
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import partial

import pytest

from decodiloco.config import load_config
from decodiloco.errors import StoreUnreachable
from decodiloco.fragments.layout import Layout
from decodiloco.gateway.quota import BASE_BYTES, quota_bytes
from decodiloco.gateway.server import UNPROVEN_MAX
from decodiloco.store.backends.local import LocalStore
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.blobs import LazyParts
from decodiloco.store.keys import opening_key
from decodiloco.store.run.opening import encode_opening
from streams.access.invitation import read_invitation
from tests.contract.test_invitations import connected, request, store_of
from tests.support.hosted_run import RUN, allow_descriptors, hosted_run, silent_connections
from tests.support.progress import Progress
from tests.support.syncer_driver import opening_of

pytestmark = pytest.mark.long

MIB = 2**20
OWN = f"{RUN}/checkpoint/guest"


@pytest.fixture(scope="module")
def hosted(tmp_path_factory):
    """Its deadline is out of reach, so that only the cap closes connections."""
    folder = tmp_path_factory.mktemp("hosted") / "run"
    with hosted_run(folder, {"times": {"GATEWAY_PROOF_SECONDS": 600}}) as run:
        yield run


@pytest.fixture(scope="module")
def guest(hosted):
    return hosted.invite("guest")


def wait_until(condition, what):
    progress = Progress(what, 60)
    while not condition():
        progress.check(None)
        progress.pause(0.05)


def is_closed(connection):
    connection.settimeout(60)
    with suppress(ConnectionError):
        while connection.recv(4096):
            pass
    return True


def begin(path, key):
    """The target of a new upload's requests."""
    answer = request(path, "POST", f"/decodiloco/{key}?uploads")[1].decode()
    return f"/decodiloco/{key}?uploadId={answer.split('UploadId>')[1][:-2]}"


def complete(path, target, *numbers):
    body = "".join(f"<PartNumber>{each}</PartNumber>" for each in numbers)
    return request(path, "POST", target, body.encode())[0]


def unfinished(hosted, name="guest"):
    return list((hosted.folder / "store").glob(f"*/*/{name}/.tmp-*"))


def sized_opening(parameters, **settings):
    opening = opening_of(4, name=RUN, **settings)
    shape = {"shape": (parameters // 4,)}
    tensors = tuple(each.model_copy(update=shape) for each in opening.layout.tensors)
    return replace(opening, layout=Layout(fragments=4, tensors=tensors))


def test_a_connection_without_proof_ends_at_any_stage_and_a_proven_one_stays(tmp_path):
    strains = {"times": {"GATEWAY_PROOF_SECONDS": 5}}
    with hosted_run(tmp_path / "run", strains) as hosted, ExitStack() as stack:
        invitation = read_invitation(hosted.invite("guest"))
        tls = invitation.tls_context()
        proof = {"Authorization": f"Bearer {invitation.store_key}:{invitation.store_secret}"}
        proven = http.client.HTTPSConnection(hosted.address, context=tls)
        stack.enter_context(closing(proven)).request("GET", "/.run", headers=proof)
        proven.getresponse().read()
        silent, greeting = stack.enter_context(silent_connections(hosted.address, 2))
        greeting.send(b"\x16\x03\x01")
        (quiet,) = stack.enter_context(silent_connections(hosted.address, 1, tls))
        (slow,) = stack.enter_context(silent_connections(hosted.address, 1, tls))

        slow.send(b"GET / HTTP/1.1\r\n")
        with pytest.raises(OSError):
            wait_until(lambda: not slow.send(b"A: b\r\n"), "endless headers are cut off")

        assert all(map(is_closed, (silent, greeting, quiet)))
        proven.request("GET", "/.run", headers=proof)
        assert proven.getresponse().read() == RUN.encode()


@pytest.mark.parametrize(
    "flood",
    ["silent", "of another address", pytest.param("after TLS", marks=pytest.mark.exhaustive)],
)
def test_a_flood_displaces_itself_and_not_a_guest_who_is_slow(hosted, guest, flood):
    """The guest pauses for a whole flood, as on a line with a long round trip."""
    allow_descriptors(2 * UNPROVEN_MAX)
    invitation = read_invitation(guest)
    tls, source = invitation.tls_context(), "127.0.0.1"
    if flood == "of another address":
        with socket.socket() as probe:
            try:
                probe.bind((source := "127.0.0.2", 0))
            except OSError:
                pytest.skip("this system has one loopback address")
    own, others = tls if flood == "silent" else None, tls if "TLS" in flood else None
    with (
        silent_connections(hosted.address, 1, own) as (slow,),
        silent_connections(hosted.address, UNPROVEN_MAX + 8, others, source) as strangers,
    ):
        assert is_closed(strangers[0])

        with slow if own else tls.wrap_socket(slow) as secured:
            secret = f"{invitation.store_key}:{invitation.store_secret}"
            secured.send(
                f"GET /.run HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {secret}\r\n\r\n".encode()
            )
            assert secured.recv(12) == b"HTTP/1.1 200"


@pytest.mark.skipif(sys.platform != "linux", reason="sets the limits of another process")
async def test_a_guest_connects_among_more_strangers_than_there_are_descriptors(hosted, guest):
    allow_descriptors(2000)
    resource.prlimit(hosted.gateway.pid, resource.RLIMIT_NOFILE, (1024, 1024))
    with silent_connections(hosted.address, 2000) as strangers, store_of(guest) as store:
        assert is_closed(strangers[-UNPROVEN_MAX - 1])

        async with connected(guest) as connection:
            assert await connection.tape(RUN).last() == 0
        await asyncio.to_thread(store.put, f"{OWN}/among-strangers", [b"x"])


@pytest.mark.parametrize("order", [(1, 2, 3), (3, 1, 2), (3, 2, 1), (2, 2, 3, 1, 1)])
def test_parts_in_any_order_become_the_blob_without_a_copy(hosted, guest, order):
    key, parts = f"{OWN}/order-{''.join(map(str, order))}", {1: b"abc", 2: b"def", 3: b"g"}
    target = begin(guest, key)
    for number in order:
        assert request(guest, "PUT", f"{target}&partNumber={number}", parts[number])[0] == 200
    [inode] = [each.stat().st_ino for each in unfinished(hosted)]

    assert [complete(guest, target, 1, 3), complete(guest, target, 1, 2, 3)] == [400, 200]

    blob = hosted.folder / "store" / key
    assert (blob.read_bytes(), blob.stat().st_ino, unfinished(hosted)) == (b"abcdefg", inode, [])


def test_an_upload_ends_with_its_key_stored_an_abort_or_its_guest_revoked(hosted, guest):
    goes = hosted.invite("goes")
    begin(goes, f"{RUN}/checkpoint/goes/1")
    for name in ("stored", "aborted"):
        request(guest, "PUT", f"{begin(guest, f'{OWN}/{name}')}&partNumber=1", b"x")

    with store_of(guest) as store:
        store.put(f"{OWN}/stored", [b"x"])
        assert len(unfinished(hosted)) == 1
        assert (store.abort_uploads(f"{OWN}/", 0.0), unfinished(hosted)) == (1, [])
    assert unfinished(hosted, "goes")
    hosted.revoke("goes")
    wait_until(lambda: not unfinished(hosted, "goes"), "the upload of a revoked guest is deleted")


def test_an_idle_upload_expires(tmp_path):
    with hosted_run(tmp_path / "run", {"times": {"UPLOAD_IDLE_SECONDS_MAX": 0.1}}) as hosted:
        target = begin(guest := hosted.invite("guest"), f"{OWN}/1")

        wait_until(lambda: not unfinished(hosted), "the upload expires")

        assert request(guest, "PUT", f"{target}&partNumber=1", b"x")[0] == 404


def test_the_quota_counts_unfinished_uploads_and_outlasts_a_restart(tmp_path):
    with hosted_run(tmp_path / "run") as hosted:
        guest, other = hosted.invite("guest"), hosted.invite("other")
        (earlier := hosted.folder / "store" / OWN / "earlier").parent.mkdir(parents=True)
        with earlier.open("wb") as file:
            file.truncate(BASE_BYTES - 3 * MIB)
        put = partial(request, guest, "PUT", body=bytes(2 * MIB))
        assert put(f"{begin(guest, f'{OWN}/1')}&partNumber=1")[0] == 200

        with store_of(guest) as store, pytest.raises(StoreUnreachable, match="quota of guest is"):
            store.put(f"{OWN}/2", [bytes(2 * MIB)])
        assert request(other, "PUT", f"/decodiloco/{RUN}/delta/other/1", bytes(2 * MIB))[0] == 200

        hosted.restart_gateway()  # which deletes the upload
        assert [put(f"/decodiloco/{OWN}/{name}")[0] for name in "345"] == [200, 507, 507]
        earlier.unlink()
        assert put(f"/decodiloco/{OWN}/5")[0] == 200
    assert (hosted.folder / "gateway.log").read_text().count("the quota of guest is full") == 2


@pytest.mark.parametrize("versions", [4, 1000, 10**6])
@pytest.mark.parametrize("parameters", [4000, 10**9])
def test_the_quota_holds_what_retention_keeps_of_an_honest_guest(parameters, versions):
    delta, checkpoint = parameters + 8192, 12 * parameters + 65536  # Adam and a residual

    def quota(**settings):
        return quota_bytes(sized_opening(parameters, **settings), versions)

    assert versions * delta + 4 * checkpoint < quota() < math.inf
    assert versions * (delta + checkpoint / 4) < quota(retention={"keep_merges": 0})
    assert versions * (delta + checkpoint) < quota(training={"checkpoint_steps": 1})
    assert quota(training={"checkpoint_steps": 1}, retention={"keep_checkpoints": 0}) == math.inf


def test_the_quota_holds_the_statistics_of_every_kept_cycle():
    statistics, opening = 220_000, sized_opening(25 * 10**6)  # those of ResNet-50
    deltas, versions = 2 * 4 * 25 * 10**6, 10**6 * opening.run.fragments

    assert quota_bytes(opening, versions) > 10**6 * (deltas + statistics)


@pytest.mark.parametrize(
    ("strains", "message"),
    [
        ({"free_bytes": BASE_BYTES}, "keeps its last 268.4 MB for merges, and takes nothing from"),
        ({"errno": errno.ENOSPC}, "the host's disk is full: No space left"),
        ({"errno": errno.EIO}, "the host's disk fails: Input/output error"),
    ],
)
def test_a_guest_is_told_what_ails_the_disk_of_its_host(tmp_path, strains, message):
    with hosted_run(tmp_path / "workspace", strains) as hosted:
        here = load_config(hosted.invite("guest")).here
        with closing(open_store(here.store, here.store_endpoint, 0)) as store:  # noqa: SIM117
            with pytest.raises(StoreUnreachable, match=message):
                store.put(f"{OWN}/1", [b"x"])

    assert '"guest":"guest"' in (hosted.folder / "gateway.log").read_text().replace(" ", "")


def test_a_repeated_completion_waits_for_the_first(tmp_path):
    gate = tmp_path / "gate"
    with hosted_run(tmp_path / "run", {"gate": str(gate)}) as hosted, ThreadPoolExecutor() as pool:
        target = begin(guest := hosted.invite("guest"), f"{OWN}/1")
        request(guest, "PUT", f"{target}&partNumber=1", b"x")
        gate.touch()
        first = pool.submit(complete, guest, target, 1)
        wait_until(gate.with_suffix(".reached").exists, "the first completion has begun")
        second = pool.submit(complete, guest, target, 1)
        assert request(guest, "HEAD", f"/decodiloco/{OWN}/1")[0] == 404

        gate.unlink()

        assert (first.result(), second.result()) == (200, 404)  # the client then finds the blob
        assert (hosted.folder / "store" / OWN / "1").read_bytes() == b"x"


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("parts", [4, pytest.param(301, marks=pytest.mark.exhaustive)])
def test_a_large_upload_completes_on_a_slow_disk(tmp_path, parts):
    """A copy of 3 GB would take this disk 75 s, and the client waits for 15."""
    part_bytes, key = 10**7, f"{OWN}/large"
    loads = [(part_bytes, partial(bytes([n % 256]).__mul__, part_bytes)) for n in range(parts)]
    strains = {"bytes_per_second": 40e6, "free_bytes": 10**10}
    with hosted_run(tmp_path / "run", strains) as hosted:
        payload, manifest = encode_opening(sized_opening(250 * 10**6))
        disk = LocalStore(hosted.folder / "store")
        disk.put(opening_key(RUN, manifest), [payload])
        began_seconds = time.monotonic()
        try:
            with store_of(hosted.invite("guest")) as store:
                store.put(key, LazyParts(loads))
            print(f"{parts * part_bytes:,} bytes in {time.monotonic() - began_seconds:.1f} s")

            assert (disk.size(key), unfinished(hosted)) == (parts * part_bytes, [])
            for n, (_, load) in enumerate(loads):
                assert disk.read(key, n * part_bytes, (n + 1) * part_bytes).tobytes() == load()
        finally:
            shutil.rmtree(disk.folder)
