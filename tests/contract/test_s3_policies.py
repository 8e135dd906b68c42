"""The S3 policies that `decodiloco keys` prints, on a real server that enforces them."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from typing import Any

import botocore.session
import fsspec
import pytest
from botocore.config import Config as ClientConfig
from botocore.exceptions import ClientError

from decodiloco.errors import StoreDenied
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.backends.s3 import S3Store
from decodiloco.store.backends.s3_client import Credentials
from decodiloco.store.run.policies import policy_of
from decodiloco.training.text.blocks import TokenBlocks, fill_cache
from streams.access.permissions import Identity, Role
from tests.support.s3_server import S3Server
from tests.support.tiny_hf import json_lines, numbered_texts
from tests.unit.training.test_tokens import opened_on

pytestmark = pytest.mark.long

FOLDER = "some/folder"
IDENTITIES: tuple[tuple[Role, str], ...] = (
    ("learner", "a"),
    ("syncer", "s1"),
    ("merger", "m1"),
    ("evaluator", "e"),
    ("viewer", "v"),
)
EXISTING_KEYS = ("delta/a/1/x", "delta/b/1/x", "global/f0/0", "opening/1", "checkpoint/b/1")


@dataclass(frozen=True)
class Bucket:
    """A bucket with blobs of two runs, and a client for each role."""

    server: S3Server
    clients: dict[str, Any]
    keys: dict[str, tuple[str, str]]

    def error_of(self, role: str, method: str, key: str, **request: Any) -> str | None:
        """The error code of a request, or None if it is allowed."""
        name = self.server.bucket
        try:
            getattr(self.clients[role], method)(Bucket=name, Key=f"{FOLDER}/{key}", **request)
        except ClientError as error:
            return str(error.response["Error"]["Code"])
        return None


def client_of(server: S3Server, kind: str, key: str, secret: str) -> Any:
    return botocore.session.Session().create_client(
        kind,
        region_name="us-east-1",
        endpoint_url=server.endpoint,
        aws_access_key_id=key,
        aws_secret_access_key=secret,
        config=ClientConfig(
            s3={"addressing_style": "path"}, request_checksum_calculation="when_required"
        ),
    )


@pytest.fixture(scope="session")
def bucket(s3_server):
    iam = client_of(s3_server, "iam", s3_server.key, s3_server.secret)
    root = client_of(s3_server, "s3", s3_server.key, s3_server.secret)
    clients, keys = {}, {}
    for role, id_ in IDENTITIES:
        identity = Identity("r1", role, id_, ("home",))
        iam.create_user(UserName=identity.name)
        policy = json.dumps(policy_of(identity, s3_server.bucket, FOLDER))
        iam.put_user_policy(UserName=identity.name, PolicyName="decodiloco", PolicyDocument=policy)
        created = iam.create_access_key(UserName=identity.name)["AccessKey"]
        keys[role] = (created["AccessKeyId"], created["SecretAccessKey"])
        clients[role] = client_of(s3_server, "s3", *keys[role])
    for key in (*(f"r1/{name}" for name in EXISTING_KEYS), "r2/opening/1"):
        root.put_object(Bucket=s3_server.bucket, Key=f"{FOLDER}/{key}", Body=b"x")
    return Bucket(s3_server, clients, keys)


PUT, GET, DELETE = "put_object", "get_object", "delete_object"

ALLOWED = [
    ("learner", PUT, "r1/delta/a/1/new"),
    ("learner", PUT, "r1/checkpoint/a/1"),
    ("learner", GET, "r1/delta/a/1/x"),
    ("learner", GET, "r1/checkpoint/b/1"),
    ("learner", GET, "r1/global/f0/0"),
    ("learner", GET, "r1/opening/1"),
    ("learner", "create_multipart_upload", "r1/delta/a/1/large"),
    ("learner", PUT, "r1/doctor/a/x"),
    ("learner", DELETE, "r1/doctor/a/none"),
    ("syncer", PUT, "r1/global/f0/1"),
    ("syncer", PUT, "r1/snapshot/1"),
    ("syncer", GET, "r1/delta/b/1/x"),
    ("syncer", DELETE, "r1/delta/a/1/none"),
    ("syncer", DELETE, "r1/snapshot/none"),
    ("merger", PUT, "r1/global/f0/1-m"),
    ("merger", PUT, "r1/outer/f0/1-m"),
    ("merger", PUT, "r1/report/0-m"),
    ("merger", GET, "r1/delta/b/1/x"),
    ("merger", GET, "r1/global/f0/0"),
    ("evaluator", GET, "r1/global/f0/0"),
    ("viewer", GET, "r1/delta/a/1/x"),
]

FORBIDDEN = [
    ("learner", PUT, "r1/delta/b/1/new"),
    ("learner", PUT, "r1/delta/b/1/x"),
    ("learner", PUT, "r1/delta/ab/1/x"),
    ("learner", PUT, "r1/checkpoint/b/1"),
    ("learner", PUT, "r1/global/f0/0"),
    ("learner", PUT, "r1/opening/1"),
    ("learner", PUT, "r2/delta/a/1/x"),
    ("learner", "create_multipart_upload", "r1/delta/b/1/large"),
    ("learner", GET, "r1/delta/b/1/x"),
    ("learner", GET, "r2/opening/1"),
    ("learner", DELETE, "r1/delta/b/1/x"),
    ("learner", DELETE, "r1/delta/a/1/x"),
    ("learner", PUT, "r1/doctor/b/x"),
    ("learner", DELETE, "r1/doctor/b/x"),
    ("syncer", PUT, "r1/delta/a/1/new"),
    ("syncer", DELETE, "r1/opening/1"),
    ("syncer", DELETE, "r1/archive/1"),
    ("syncer", DELETE, "r2/delta/a/1/x"),
    ("merger", PUT, "r1/delta/a/1/new"),
    ("merger", PUT, "r1/snapshot/1-m"),
    ("merger", PUT, "r1/archive/1-m"),
    ("merger", PUT, "r2/global/f0/1"),
    ("merger", GET, "r1/checkpoint/b/1"),
    ("merger", GET, "r1/opening/1"),
    ("merger", DELETE, "r1/global/f0/0"),
    ("evaluator", GET, "r1/delta/a/1/x"),
    ("evaluator", PUT, "r1/global/f0/0"),
    ("viewer", PUT, "r1/delta/v/1/x"),
    ("viewer", DELETE, "r1/opening/1"),
]


@pytest.mark.parametrize(("role", "method", "key"), ALLOWED)
def test_each_role_may_do_what_it_needs(bucket, role, method, key):
    assert bucket.error_of(role, method, key) is None


@pytest.mark.parametrize(("role", "method", "key"), FORBIDDEN)
def test_everything_else_is_denied(bucket, role, method, key):
    assert bucket.error_of(role, method, key) == "AccessDenied"


def test_ways_around_a_prefix_are_denied_too(bucket):
    name, learner = bucket.server.bucket, bucket.clients["learner"]
    target = f"{FOLDER}/r1/delta/b/1/x"
    source = f"{name}/{FOLDER}/r1/opening/1"
    assert bucket.error_of("learner", PUT, "r1/delta/a/../b/1/x") in (
        "AccessDenied",
        "InvalidRequest",
    )
    assert bucket.error_of("learner", "copy_object", "r1/delta/b/1/x", CopySource=source) == (
        "AccessDenied"
    )
    reply = learner.delete_objects(Bucket=name, Delete={"Objects": [{"Key": target}]})
    assert [item["Code"] for item in reply["Errors"]] == ["AccessDenied"]
    attempts: tuple[Callable[[], object], ...] = (
        lambda: learner.delete_bucket(Bucket=name),
        lambda: learner.put_bucket_policy(Bucket=name, Policy="{}"),
    )
    for attempt in attempts:
        with pytest.raises(ClientError, match="AccessDenied"):
            attempt()


def test_the_store_names_the_denied_blob(bucket, monkeypatch):
    key, secret = bucket.keys["learner"]
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", key)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", secret)
    store = open_store(f"s3://{bucket.server.bucket}/{FOLDER}", bucket.server.endpoint)
    try:
        store.put("r1/delta/a/2/own", [b"bytes"])
        assert store.size("r1/delta/a/2/none") is None
        with pytest.raises(StoreDenied, match=r"blob r1/delta/b/2/x .* access is denied") as caught:
            store.put("r1/delta/b/2/x", [b"bytes"])
        assert secret not in str(caught.value)
    finally:
        store.close()


@pytest.mark.parametrize("role", ["learner", "syncer"])
def test_a_learner_and_the_syncer_may_abort_its_uploads(bucket, role):
    server, prefix = bucket.server, f"r1/delta/a/{role}/"
    assert bucket.error_of("learner", "create_multipart_upload", f"{prefix}x") is None
    credentials = Credentials(*bucket.keys[role])
    with closing(S3Store(f"{server.url}/{FOLDER}", server.endpoint, credentials)) as store:
        assert store.abort_uploads(prefix, 900.0) == 0
        assert store.abort_uploads(prefix, 0.0) == 1


def test_a_learner_reads_text_from_s3_although_it_may_not_cache_tokens(bucket, monkeypatch):
    server = bucket.server
    root = {"endpoint_url": server.endpoint, "key": server.key, "secret": server.secret}
    monkeypatch.setitem(fsspec.config.conf, "s3", root)
    text = json_lines(numbered_texts(300, padding=1000))
    fsspec.filesystem("s3", **root).pipe(f"{server.bucket}/text/a.jsonl", text)
    here = {"store": f"{server.url}/{FOLDER}", "store_endpoint": server.endpoint}
    config, operator = opened_on(f"s3://{server.bucket}/text", here, "r1")
    learner = S3Store(here["store"], server.endpoint, Credentials(*bucket.keys["learner"]))

    with closing(operator), closing(learner):
        tokens = TokenBlocks(config, learner).read(0, 0)
        assert operator.keys("r1/tokens/") == []
        assert fill_cache(config)["tokens"] == len(tokens) > 2000
        cached = TokenBlocks(config, learner, must_store=True)
        assert (cached.read(0, 0) == tokens).all() and cached.read(0, 1) is None
        assert cached.tokenized == 0
