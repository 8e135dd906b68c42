"""The demo with its blobs on a real S3 server."""

from __future__ import annotations

import json

import pytest

from tests.chaos.cluster import (
    assert_error,
    demo,
    processes_of,
)
from tests.support.forked import decodiloco, json_output, replay
from tests.support.s3_server import S3Server

STEPS = 40
KILLS = ("--kill", "learner@8", "--kill", "syncer@20")

pytestmark = pytest.mark.long


@pytest.fixture
def s3(tmp_path, monkeypatch):
    with S3Server.start(tmp_path / "weed") as server:
        for name, value in server.environment().items():
            monkeypatch.setenv(name, value)
        yield server


def test_a_demo_on_s3_survives_kills_and_is_verified_there(s3, tmp_path, monkeypatch):
    folder = tmp_path / "demo"
    store = ("--store", f"{s3.url}/runs", "--store-endpoint", s3.endpoint)
    done = demo(folder, "--steps", STEPS, *store, *KILLS)
    assert done.returncode == 0, done.stderr
    summary = json.loads(done.stdout)  # stdout has only the summary
    assert [kill["step"] for kill in summary["struck"]] == [8, 20]
    assert (summary["kills"], summary["digests_equal"]) == (2, True)
    assert summary["merges"] >= STEPS
    assert not (folder / "store").exists()
    assert processes_of(folder) == []

    proof = json_output(replay("verify", folder, "--json"))
    assert (proof["ok"], proof["merges_checked"]) == (True, summary["merges"])
    assert json_output(decodiloco("status", folder, "--json"))["step"] == summary["merges"]

    # Wrong credentials are an external failure (3), not a corrupt run (1).
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    denied = replay("verify", folder)
    assert (denied.returncode, "access is denied" in denied.stderr) == (3, True)


def test_an_unusable_bucket_leaves_no_run_config_behind(s3, tmp_path, monkeypatch):
    folder = tmp_path / "demo"
    for store, secret, hint in (
        ("s3://nobody-made-this/runs", s3.secret, "there is no such bucket"),
        (f"{s3.url}/runs", "wrong", "access is denied"),
    ):
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", secret)
        done = decodiloco(
            "demo", "--dir", folder, "--store", store, "--store-endpoint", s3.endpoint
        )
        assert_error(done, 3, hint)
        assert done.stderr.startswith("decodiloco: blob ")
        assert not (folder / "run.toml").exists()
        assert processes_of(folder) == []
