"""The evidence of lost events is found on a real S3 server, under each role's policy."""

import json
from contextlib import closing

import pytest

from decodiloco.connect.tape_evidence import (
    Evidence,
    TapeEnd,
    find_evidence,
    key_after_opening,
    write_note,
)
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.run.policies import policy_of
from streams.access.permissions import Identity
from tests.contract.test_s3_policies import client_of

pytestmark = pytest.mark.long


@pytest.mark.parametrize("role", ["learner", "syncer"])
def test_a_role_finds_the_evidence_until_it_is_given_up(s3_server, run, role, monkeypatch):
    def store_of(key, secret):
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", key)
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", secret)
        store = open_store(f"s3://{s3_server.bucket}/evidence", s3_server.endpoint)
        assert key_after_opening(store, run) is None
        return closing(store)

    iam = client_of(s3_server, "iam", s3_server.key, s3_server.secret)
    policy = policy_of(Identity(run, role, "a", ("home",)), s3_server.bucket, "evidence")
    iam.create_user(UserName=run)
    iam.put_user_policy(UserName=run, PolicyName="decodiloco", PolicyDocument=json.dumps(policy))
    user = iam.create_access_key(UserName=run)["AccessKey"]
    with (
        store_of(s3_server.key, s3_server.secret) as operator,
        store_of(user["AccessKeyId"], user["SecretAccessKey"]) as store,
    ):
        for name in ("report/8", "report/9", "report/12", "snapshot/40", "snapshot/101"):
            operator.put(f"{run}/{name}-{'0' * 16}", [b"x"])

        assert find_evidence(store, run, TapeEnd(50, 8), role == "syncer") == Evidence(101, 12, 0)
        write_note(operator, run, 50, 8)
        assert find_evidence(store, run, TapeEnd(50, 8), role == "syncer") == Evidence(0, 0, 0)
