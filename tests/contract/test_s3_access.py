"""The S3 store when access is denied, keys rotate, or the server is of another maker."""

from __future__ import annotations

from contextlib import closing

import pytest

from decodiloco.errors import StoreDenied, StoreUnreachable
from decodiloco.health.relay import wait_values
from decodiloco.store.backends import s3, s3_client
from decodiloco.store.backends.s3 import S3Store
from tests.contract.proxy import error_reply
from tests.contract.test_s3_faults import unfinished_uploads

OLD_DATE = "Date: Mon, 01 Jan 2001 00:00:00 GMT\r\n"


@pytest.fixture
def store(s3_proxy, s3_url):
    with closing(S3Store(s3_url, s3_proxy.endpoint)) as store:
        yield store


def test_the_cause_of_a_refusal_is_named_and_fits_into_a_heartbeat(store, s3_proxy):
    for reply, kind, cause in (
        ((403, "RequestTimeTooSkewed"), "store_denied", "Likeliest cause: the clocks"),
        ((403, "AccessDenied", "no", OLD_DATE), "store_denied", "the store differ by "),
        ((400, "ExpiredToken"), "store_denied", "Likeliest cause: the session token"),
        ((403, "InvalidAccessKeyId"), "store_denied", "Likeliest cause: the key is wrong"),
        ((403, "AccessDenied"), "store_denied", "Likeliest cause: the key lacks a right"),
        ((403, "Forbidden", "Use virtual hosted style"), "store_denied", "https://{bucket}.host"),
        ((403, "QuotaExceeded"), "store_full", "raise the quota"),
        ((507, "XMinioStorageFull"), "store_full", "free some space"),
        ((400, "InvalidRegion", "wrong region"), "store_unreachable", "AWS_DEFAULT_REGION"),
        ((501, "NotImplemented"), "store_unreachable", "the request is refused"),
    ):
        s3_proxy.refusal = lambda head, reply=reply: error_reply(head, *reply)
        with pytest.raises(StoreDenied if kind == "store_denied" else StoreUnreachable) as caught:
            store.size("run/blob")
        values = wait_values("store", str(caught.value))
        assert values["waiting_kind"] == kind
        assert cause in values["waiting_why"]


def test_a_new_key_in_the_credentials_file_is_used(s3_server, s3_url, tmp_path, monkeypatch):
    file = tmp_path / "credentials"
    text = f"[default]\naws_access_key_id={s3_server.key}\naws_secret_access_key="
    for name in s3_server.environment():
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(file))
    monkeypatch.setattr(s3_client, "S3_CREDENTIALS_SECONDS", 0.0)

    with closing(S3Store(s3_url, s3_server.endpoint)) as store:
        for revoked_or_half_written in (f"{text}revoked", text[:4], text[:35]):
            file.write_text(revoked_or_half_written)
            with pytest.raises(StoreDenied, match="a wrong secret"):
                store.size("run/blob")
        file.write_text(text + s3_server.secret)
        store.put("run/blob", [b"new"])
        assert store.size("run/blob") == 3


def test_a_head_request_succeeds_once_a_get_has_named_the_region(store, s3_proxy):
    """Garage answers 400 to a request for another region, and names its own only in a body."""
    store.put("run/blob", [b"abc"])
    methods = set()

    def refuse_until_get(head):
        methods.add(head.split()[0])
        return None if b"GET" in methods else error_reply(head, 400, "")

    s3_proxy.refusal = refuse_until_get
    assert store.size("run/blob") == 3


def test_a_condition_that_is_answered_with_400_is_dropped(store, s3_proxy):
    replies = [error_reply(b"PUT", 400, "InvalidArgument")]
    s3_proxy.refusal = lambda head: replies.pop() if replies else None

    store.put("run/blob", [b"kept"])

    assert store.read("run/blob", 0, 4) == b"kept"


def begin_upload(store, key):
    """Leaves what a writer does that is killed after its first part."""
    path = store._object_key(key)
    upload = store._call(key, "create_multipart_upload", Key=path)["UploadId"]
    store._call(key, "upload_part", Key=path, UploadId=upload, PartNumber=1, Body=b"part")


def test_only_idle_uploads_below_the_prefix_are_aborted(store, s3_server, s3_proxy, s3_url):
    for key in ("run/delta/a/1", "run/delta/ab/1", "run-2/delta/a/1"):
        begin_upload(store, key)

    assert store.abort_uploads("run/delta/", 900.0) == 0
    assert store.abort_uploads("run/delta/a/", 0.0) == 1
    s3_proxy.fault = lambda head, chunk: chunk.replace(
        b"<LastModified>20", b"<LastModified>19"
    ).replace(b"<Initiated>20", b"<Initiated>19")
    assert store.abort_uploads("run/delta/", 900.0) == 1

    assert unfinished_uploads(s3_server, s3_url) == [store._object_key("run-2/delta/a/1")]


def test_an_upload_that_is_aborted_meanwhile_can_be_retried(store, s3_proxy, monkeypatch):
    def abort_first(head):
        if b"partNumber" in head and not aborted:
            aborted.append(store.abort_uploads("run/", 0.0))

    aborted, s3_proxy.refusal = [], abort_first
    monkeypatch.setattr(s3, "SINGLE_PUT_BYTES_MAX", 1)
    with pytest.raises(StoreUnreachable, match="its upload was aborted"):
        store.put("run/blob", [b"parts"])
    store.put("run/blob", [b"parts"])

    assert store.read("run/blob", 0, 5) == b"parts"
