"""The S3 store under faults: dropped connections, lost replies, wrong keys, altered bytes."""

from __future__ import annotations

import secrets
import time
from contextlib import closing

import pytest
from s3fs import S3FileSystem
from structlog.testing import capture_logs

from decodiloco.errors import BlobCorrupt, StoreDenied, StoreUnreachable
from decodiloco.process.logs import configure_logging
from decodiloco.store.backends import s3
from decodiloco.store.backends.s3 import S3Store
from decodiloco.store.backends.s3_client import Credentials
from decodiloco.store.blobs import delete_all, put_small, read_small
from streams.manifest import Manifest
from tests.contract.proxy import ReplyFault, error_reply
from tests.contract.test_s3_policies import client_of
from tests.support.s3_server import S3Server

MIB = 1024 * 1024
LIMIT_SECONDS = 3.0


@pytest.fixture
def store(s3_proxy, s3_url):
    """A store behind the proxy, with a generous retry limit."""
    store = S3Store(s3_url, s3_proxy.endpoint, limit_seconds=60.0)
    yield store
    store.close()


@pytest.fixture
def impatient(s3_proxy, s3_url):
    """A store behind the proxy that gives up soon, for permanent faults."""
    store = S3Store(s3_url, s3_proxy.endpoint, limit_seconds=LIMIT_SECONDS)
    yield store
    store.close()


def times(count: int, fault: ReplyFault) -> ReplyFault:
    """Applies a fault until it has changed `count` chunks."""

    def limited(head: bytes, chunk: bytes) -> bytes | None:
        nonlocal count
        changed = fault(head, chunk) if count else chunk
        count -= changed != chunk
        return changed

    return limited


def cut_body(head: bytes, chunk: bytes) -> bytes | None:
    """Truncates the body of each reply to a GET."""
    if not head.startswith(b"GET"):
        return chunk
    return chunk[: len(chunk) // 2] if chunk.startswith(b"HTTP/1.1 2") else None


def drop_reply(method: bytes) -> ReplyFault:
    """Drops the reply after the server has executed the request."""

    def drop(head: bytes, chunk: bytes) -> bytes | None:
        return None if head.startswith(method) and chunk.startswith(b"HTTP/1.1 2") else chunk

    return drop


def small_key(manifest: Manifest) -> str:
    return f"run/report/1-{manifest.digest.hex()[:16]}"


def test_the_empty_blob_of_an_interrupted_put_is_replaced(store):
    """SeaweedFS 4.48 keeps an empty object after an interrupted PUT, and refuses the next PUT."""
    store.put("run/delta/a/f0-1", [b""])
    store.put("run/delta/a/f0-1", [b"whole"])
    assert bytes(store.read("run/delta/a/f0-1", 0, 5)) == b"whole"
    with pytest.raises(BlobCorrupt, match="5 bytes and was put again with 3"):
        store.put("run/delta/a/f0-1", [b"not"])


def test_a_truncated_body_is_fetched_again(store, s3_proxy):
    blob = secrets.token_bytes(3 * MIB)
    store.put("run/blob", [blob])
    s3_proxy.fault = times(2, cut_body)

    assert store.read("run/blob", 0, len(blob)) == blob


@pytest.mark.long
def test_a_body_that_is_always_truncated_times_out(store, impatient, s3_proxy):
    store.put("run/blob", [bytes(MIB)])
    s3_proxy.fault = cut_body

    with pytest.raises(StoreUnreachable, match="run/blob"):
        impatient.read("run/blob", 0, MIB)


def test_a_put_whose_reply_is_lost_succeeds(store, s3_proxy, s3_server, s3_url):
    s3_proxy.fault = times(1, drop_reply(b"PUT"))

    store.put("run/blob", [b"ours"])

    direct = S3Store(s3_url, s3_server.endpoint)
    assert direct.read("run/blob", 0, 4) == b"ours"
    direct.close()


@pytest.mark.long
def test_a_multipart_upload_whose_last_reply_is_lost_succeeds(store, s3_proxy):
    blob = secrets.token_bytes(s3.SINGLE_PUT_BYTES_MAX + 5)
    lost: list[bytes] = []

    def drop_completion(head: bytes, chunk: bytes) -> bytes | None:
        # POST ...?uploads begins an upload, POST ...?uploadId=... completes it.
        if head.startswith(b"POST") and b"uploadId" in head and not lost:
            lost.append(chunk)
            return None
        return chunk

    s3_proxy.fault = drop_completion
    store.put("run/blob", [blob])

    assert lost
    assert store.read("run/blob", 0, len(blob)) == blob


@pytest.mark.long
def test_a_failed_multipart_upload_is_aborted(store, impatient, s3_proxy, s3_url, s3_server):
    def refuse_second_part(head: bytes, chunk: bytes) -> bytes | None:
        return None if b"partNumber=2" in head else chunk

    s3_proxy.fault = refuse_second_part
    with pytest.raises(StoreUnreachable, match="run/blob"):
        impatient.put("run/blob", [bytes(s3.SINGLE_PUT_BYTES_MAX + 5)])

    assert store.size("run/blob") is None
    assert unfinished_uploads(s3_server, s3_url) == []


@pytest.mark.long
def test_a_server_that_never_replies_times_out(impatient, s3_proxy):
    def keep_silent(head: bytes, chunk: bytes) -> bytes | None:
        s3_proxy.closed.wait(60.0)
        return None

    s3_proxy.fault = keep_silent
    started = time.monotonic()

    with pytest.raises(StoreUnreachable, match="no answer in time"):
        impatient.put("run/blob", [b"x"])

    assert time.monotonic() - started < 10 * LIMIT_SECONDS


def test_a_slow_server_is_waited_for(store, s3_proxy):
    def delay(head: bytes, chunk: bytes) -> bytes | None:
        s3_proxy.closed.wait(0.3)
        return chunk

    s3_proxy.fault = delay
    store.put("run/blob", [b"slow"])

    assert store.read("run/blob", 0, 4) == b"slow"


def test_a_dead_endpoint_times_out(dead_address, s3_url, s3_server):
    store = S3Store(s3_url, f"http://{dead_address}", limit_seconds=1.0)
    started = time.monotonic()

    for call in (
        lambda: store.put("run/blob", [b"x"]),
        lambda: store.read("run/blob", 0, 1),
        lambda: store.size("run/blob"),
    ):
        with pytest.raises(StoreUnreachable, match=f"{dead_address}: no answer in time"):
            call()

    assert time.monotonic() - started < 30.0
    store.close()


def test_wrong_credentials_are_denied_at_once_and_not_printed(s3_server, s3_url):
    for credentials in (
        Credentials(s3_server.key, "a-wrong-secret"),
        Credentials("nobody", "a-wrong-secret"),
    ):
        store = S3Store(s3_url, s3_server.endpoint, credentials, limit_seconds=600.0)
        for call in (
            lambda store=store: store.put("run/blob", [b"x"]),
            lambda store=store: store.read("run/blob", 0, 1),
            lambda store=store: store.size("run/blob"),
        ):
            with pytest.raises(StoreDenied, match="AWS_SECRET_ACCESS_KEY") as caught:
                call()
            assert "a-wrong-secret" not in f"{caught.value} {credentials}"
        store.close()


def test_bytes_altered_in_transit_are_detected(store, s3_proxy):
    manifest = put_small(store, small_key, b"a true report")
    key = small_key(manifest)
    s3_proxy.fault = lambda head, chunk: chunk.replace(b"a true report", b"a tale report")

    with pytest.raises(BlobCorrupt, match=key):
        read_small(store, key, manifest)


def test_put_works_without_conditional_requests(store, s3_proxy):
    refusal = b"<Error><Code>NotImplemented</Code><Message>header</Message></Error>"
    answer = b"HTTP/1.1 501 Not Implemented\r\nContent-Length: %d\r\n\r\n%s"

    def reject_conditions(head: bytes, chunk: bytes) -> bytes | None:
        return answer % (len(refusal), refusal) if head.startswith(b"PUT") else chunk

    s3_proxy.fault = times(1, reject_conditions)
    store.put("run/blob", [b"kept"])

    assert store.read("run/blob", 0, 4) == b"kept"


def unfinished_uploads(server: S3Server, s3_url: str) -> list[str]:
    """Keys below `url` whose uploads were neither completed nor aborted."""
    files = S3FileSystem(endpoint_url=server.endpoint, skip_instance_cache=True)
    answer = files.call_s3("list_multipart_uploads", Bucket=server.bucket)
    keys = [upload["Key"] for upload in answer.get("Uploads", [])]
    return [key for key in keys if f"{server.url}/{key}".startswith(s3_url)]


@pytest.mark.parametrize(("conflicts", "uploads"), [(1, 2), (99, s3.UPLOADS_MAX)])
def test_a_conflict_at_the_end_of_an_upload_starts_a_new_one(
    store, s3_proxy, monkeypatch, conflicts, uploads
):
    """AWS does not complete an upload to which it has answered 409."""
    monkeypatch.setattr(s3, "SINGLE_PUT_BYTES_MAX", 1)
    completed: list[bytes] = []

    def conflict(head: bytes) -> bytes | None:
        if not (head.startswith(b"POST") and b"uploadId=" in head):
            return None
        completed.append(head)
        is_refused = head in completed[:conflicts]
        return error_reply(head, 409, "ConditionalRequestConflict") if is_refused else None

    s3_proxy.refusal = conflict
    if conflicts < uploads:
        store.put("run/large", [b"bytes"])
        assert bytes(store.read("run/large", 0, 5)) == b"bytes"
    else:
        with pytest.raises(StoreUnreachable, match="PUT says it exists"):
            store.put("run/large", [b"bytes"])

    assert len(completed) == len(set(completed)) == uploads
    assert store.abort_uploads("run/", 0.0) == 0


@pytest.fixture
def versioned(s3_server, s3_proxy):
    """A store in a new bucket that keeps versions, and a function that lists their keys."""
    root = client_of(s3_server, "s3", s3_server.key, s3_server.secret)
    bucket = {"Bucket": f"versioned-{secrets.token_hex(4)}"}
    root.create_bucket(**bucket)
    root.put_bucket_versioning(**bucket, VersioningConfiguration={"Status": "Enabled"})

    def versions() -> list[str]:
        found = root.list_object_versions(**bucket)
        return [each["Key"] for each in found.get("Versions", []) + found.get("DeleteMarkers", [])]

    with closing(S3Store(f"s3://{bucket['Bucket']}", s3_proxy.endpoint)) as store:
        for key in ("run/a", "run/ab"):
            store.put(key, [b"bytes"])
        yield store, versions


def test_deleting_frees_the_space_in_a_versioned_bucket(versioned):
    store, versions = versioned

    store.delete("run/a")
    store.delete("run/never")

    assert versions() == ["run/ab"] == store.keys("run/")


def test_a_batch_frees_the_space_in_a_versioned_bucket(versioned):
    store, versions = versioned

    delete_all(store, ["run/a", "run/never"], lambda: None)

    assert versions() == ["run/ab"] == store.keys("run/")


@pytest.mark.parametrize(("status", "requests"), [(None, 2), (501, 1 + 12), (403, 1 + 12)])
def test_deletions_go_in_batches_where_the_server_takes_them(
    s3_url, s3_proxy, monkeypatch, status, requests
):
    monkeypatch.setattr("decodiloco.store.blobs.DELETE_BATCH_KEYS", 10)
    keys, heads = [f"run/{number}" for number in range(12)], []

    def refuse(head):
        heads.append(head)
        return error_reply(head, status, "No") if status and head.startswith(b"POST") else None

    with closing(S3Store(s3_url, s3_proxy.endpoint)) as store:
        for key in keys:
            store.put(key, [b"bytes"])
        s3_proxy.refusal = refuse

        delete_all(store, keys, lambda: None)

        assert len(heads) == requests and store.keys("run/") == []


def test_a_key_that_may_not_delete_versions_is_told_once(versioned, s3_proxy):
    store, versions = versioned
    s3_proxy.refusal = lambda head: (
        error_reply(head, 403, "AccessDenied") if b"versionId=" in head else None
    )

    configure_logging()
    with capture_logs() as logs:
        store.delete("run/a")
        store.delete("run/ab")

    (warning,) = logs
    assert "deleting frees no space" in warning["event"]
    assert store.keys("run/") == [] and len(versions()) == 4
