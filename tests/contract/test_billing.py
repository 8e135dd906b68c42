"""`doctor` and run creation warn of a bucket that keeps deleted blobs, and of no other.

The emulators have only Google's soft delete, so a proxy answers the other listings of what is kept.
"""

import os
import re
import secrets
import warnings
from contextlib import closing

import fsspec
import pytest
from torch import nn

from decodiloco.config import RunConfig
from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.open_run import store_opening
from decodiloco.store.backends.open_store import open_store
from tests.contract.proxy import Proxy, error_reply
from tests.contract.test_s3_policies import client_of
from tests.support.forked import decodiloco

pytestmark = pytest.mark.long

LISTINGS = {
    "gs": ("application/json", '{"items": [{"name": "kept"}]}'),
    "az": (
        "application/xml",
        "<EnumerationResults><Blobs><Blob><Name>kept</Name><Properties><BlobType>BlockBlob"
        "</BlobType></Properties></Blob></Blobs><NextMarker/></EnumerationResults>",
    ),
}
QUERIES = {
    "gs": {"soft delete": b"softDeleted=true", "versioning": b"versions=true"},
    "az": {"soft delete": b"include=deleted", "versioning": b"include=versions"},
}


def warnings_of_creation(url, endpoint=None) -> list[str]:
    run = RunConfig(name=f"run-{secrets.token_hex(4)}", fragments=1)
    with closing(open_store(url, endpoint)) as store, warnings.catch_warnings(record=True) as seen:
        warnings.simplefilter("always")
        store_opening(run, trained_tensors(nn.Linear(4, 4)), store)
    return [str(each.message) for each in seen if "you pay for all" in str(each.message)]


def refusing(text: bytes, status: int = 403):
    return lambda head: error_reply(head, status, "AccessDenied") if text in head else None


def new_bucket(server, versioning: str | None) -> str:
    root = client_of(server, "s3", server.key, server.secret)
    bucket = f"billed-{secrets.token_hex(4)}"
    root.create_bucket(Bucket=bucket)
    if versioning:
        root.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": versioning})
    return f"s3://{bucket}"


@pytest.mark.parametrize(
    ("versioning", "refused", "count"),
    [
        ("Enabled", b"versionId=", 1),
        ("Enabled", b"?versions", 1),
        ("Enabled", b"nothing", 0),
        ("Suspended", b"?versions", 0),
        (None, b"?versions", 0),
        (None, b"DELETE", 0),
    ],
)
def test_creation_warns_of_versions_that_stay(s3_server, s3_proxy, versioning, refused, count):
    url = new_bucket(s3_server, versioning)
    s3_proxy.refusal = refusing(refused)

    assert len(warnings_of_creation(url, s3_proxy.endpoint)) == count


@pytest.mark.parametrize(
    ("header", "days"),
    [("Server: WasabiS3/7.20", 90), ("x-amz-storage-class: STANDARD_IA", 30), ("Server: x", None)],
)
def test_creation_warns_of_a_minimum_storage_time(s3_url, s3_proxy, header, days):
    reply = (
        f"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 1\r\n{header}\r\n\r\n".encode()
    )
    s3_proxy.refusal = lambda head: reply if re.match(b"HEAD .*/doctor/", head) else None

    found = warnings_of_creation(s3_url, s3_proxy.endpoint)

    assert [f"up to {days} days" in each for each in found] == ([True] if days else [])


def test_creation_goes_on_without_an_answer(s3_url, s3_proxy):
    def hang(head):
        if head.startswith(b"DELETE"):
            s3_proxy.closed.wait()

    s3_proxy.refusal = hang

    assert warnings_of_creation(s3_url, s3_proxy.endpoint) == []


@pytest.mark.parametrize(
    ("refused", "text"),
    [(b"versionId=", "WARNING: s3://billed"), (b"DELETE", "billed: this key may not ask")],
)
def test_doctor_says_what_it_found(s3_server, s3_proxy, nats_server, tmp_path, refused, text):
    (tmp_path / "run.toml").write_text(
        f'[run]\nname = "billed"\n[here]\nnats = "{nats_server.url}"\n'
        f'store = "{new_bucket(s3_server, "Enabled")}"\nstore_endpoint = "{s3_proxy.endpoint}"\n'
    )
    s3_proxy.refusal = refusing(refused)

    done = decodiloco("doctor", tmp_path / "run.toml")

    assert done.returncode == 0 and text in done.stdout
    assert "a syncer here would have to upload" in done.stdout


@pytest.fixture(params=["gcs", "azure"])
def proxied(request, monkeypatch):
    """A bucket's URL, and the proxy through which new stores reach its emulator."""
    url = request.getfixturevalue(f"{request.param}_bucket")
    if request.param == "gcs":
        protocol, option = "gs", "endpoint_url"
        value = fsspec.config.conf["gs"][option]
    else:
        protocol, option = "abfs", "connection_string"
        value = os.environ["AZURE_STORAGE_CONNECTION_STRING"]
    emulator = value[value.index("http://") :].removesuffix("/test")
    with Proxy(emulator) as proxy:
        settings = fsspec.config.conf.get(protocol, {})
        changed = {option: value.replace(emulator, proxy.endpoint)}
        monkeypatch.setitem(fsspec.config.conf, protocol, settings | changed)
        yield url, proxy


@pytest.mark.parametrize("feature", ["soft delete", "versioning"])
def test_creation_names_the_feature_that_keeps_blobs(proxied, feature):
    url, proxy = proxied
    kind, body = LISTINGS[url[:2]]
    headers = f"Connection: close\r\nContent-Type: {kind}\r\nContent-Length: {len(body)}"

    def answer(head):
        asked = [name for name, query in QUERIES[url[:2]].items() if query in head]
        if asked == [feature]:
            return f"HTTP/1.1 200 OK\r\n{headers}\r\n\r\n{body}".encode()
        return error_reply(head, 400, "FeatureIsOff") if asked else None

    proxy.refusal = answer

    (warning,) = warnings_of_creation(url)
    assert f"turn off {feature}" in warning and warning.count("turn off") == 1


@pytest.mark.parametrize("refused", [b"nothing", b"DELETE", b"versions"])
def test_a_plain_bucket_raises_no_alarm_whatever_the_key_may_do(proxied, refused):
    url, proxy = proxied
    without_soft_delete = refusing(b"softDeleted", 400)
    proxy.refusal = lambda head: refusing(refused)(head) or without_soft_delete(head)

    assert warnings_of_creation(url) == []


def test_creation_names_a_cold_storage_class(proxied):
    url, proxy = proxied
    without_soft_delete = refusing(b"softDeleted", 400)
    proxy.refusal = without_soft_delete

    def cool(_, chunk):  # of the same length
        return chunk.replace(b'"STANDARD"', b'"NEARLINE"').replace(b"tier: Hot", b"tier:Cool")

    proxy.fault = cool

    (warning,) = warnings_of_creation(url)
    assert "for up to 30 days" in warning


def test_a_listing_asks_for_one_page_from_its_start(proxied):
    url, proxy = proxied
    requests = []
    with closing(open_store(f"{url}/{secrets.token_hex(4)}")) as store:
        for number in range(10, 20):
            store.put(f"run/report/{number}", [b"x"])
        proxy.refusal = requests.append

        assert store.keys_after("run/report/", "16-", 2) == ["run/report/17", "run/report/18"]

    request = requests[0]  # the only one, unless the emulator ignores the start
    assert re.search(rb"(startOffset|startFrom)=\S*16-", request)
    assert b"maxresults=2" in request.lower()


def test_a_new_google_bucket_keeps_deleted_blobs(gcs_bucket):
    (warning,) = warnings_of_creation(gcs_bucket)

    assert warning.endswith(f"gcloud storage buckets update {gcs_bucket} --clear-soft-delete")
