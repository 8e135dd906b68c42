"""A run continues from its store alone, and in a folder that was moved or copied."""

import re
import shutil
from pathlib import Path

import pytest

from streams.nats.server import NatsServer
from tests.geo.servers import free_ports
from tests.scripts.test_launcher import QUICK, run_printed, succeeded
from tests.scripts.test_own_servers import LOOP, start, text_of, wait_for
from tests.support.forked import decodiloco
from tests.support.progress import Progress

__all__ = ["start"]
pytestmark = pytest.mark.long

ENDLESS = ("--set", "end.tokens=10000000")


@pytest.fixture
def bucket(tmp_path):
    return (
        "--set",
        "here.nats=nats://127.0.0.1:0",
        "--set",
        f"here.store={(tmp_path / 'bucket').as_uri()}",
    )


def train_halfway(start, *options, steps=100):
    up = start("up", "up", *QUICK, *options, *LOOP)
    wait_for("a.jsonl", "\n", times=steps)
    up.terminate()
    assert up.wait() == 130


def files_in(folder):
    return {each: each.read_bytes() for each in Path(folder).rglob("*") if each.is_file()}


@pytest.mark.advice("decodiloco up --restore ...")
def test_up_offers_the_command_that_continues_a_run_from_its_store(start, bucket):
    train_halfway(start, *bucket)
    shutil.rmtree("runs")

    offer = decodiloco("up", *QUICK, *bucket, *LOOP)
    output = run_printed("up --restore", offer.stderr)

    assert (offer.returncode, "Traceback" in offer.stdout) == (3, False)
    assert re.search("continuing run script at merge [1-9]", output)
    assert "verified" in succeeded(decodiloco("verify", "--invariants"))


def test_a_run_is_not_restored_while_its_host_still_writes(start, bucket):
    first = start("up", "up", *QUICK, *bucket, *ENDLESS, *LOOP)
    progress = Progress("the tape is archived")
    while not any(Path().glob("bucket/script/archive/*")):
        progress.check(None, text_of("up.log"))
        progress.pause()

    second = decodiloco("up", "--restore", "--dir", "other/script", *bucket, *LOOP)

    assert (second.returncode, first.poll()) == (3, None)
    assert "another host still writes" in second.stderr


def test_a_guest_is_told_that_its_host_has_other_keys(start):
    listen = ("--listen", f"127.0.0.1:{free_ports(1)[0]}", "--learners", 0, *QUICK, *ENDLESS)
    host = start("up", "up", *listen, "--invite", "east", *LOOP)
    wait_for("up.log", "wrote east.invite")
    start("east", "join", "east.invite", *LOOP)
    wait_for("east.jsonl", "\n", times=30)
    host.terminate()
    host.wait()

    start("new", "up", "--dir", "new/script", *listen, *LOOP)

    wait_for("east.log", "If the host was replaced")


def test_up_refuses_an_old_copy_of_its_servers_data(start):
    train_halfway(start, *ENDLESS, steps=20)
    shutil.copytree("runs/script/nats", "old")
    train_halfway(start, *ENDLESS, steps=text_of("a.jsonl").count("\n") + 40)
    shutil.rmtree("runs/script/nats")
    Path("old").rename("runs/script/nats")

    refusal = decodiloco("up", *QUICK, *ENDLESS, *LOOP)

    assert refusal.returncode and "the tape is an old copy" in refusal.stderr


def test_a_copy_continues_in_its_own_store_and_the_original_can_then_be_moved(start):
    train_halfway(start)
    shutil.copytree("runs/script", "the copy")
    before = files_in("runs")

    copied = succeeded(decodiloco("up", "the copy", *QUICK, *LOOP))
    assert files_in("runs") == before
    Path("runs/script").rename("moved")
    moved = succeeded(decodiloco("up", "--dir", "moved", *QUICK, *LOOP))

    assert files_in("runs") == {}
    for folder, output in (("the copy", copied), ("moved", moved)):
        assert "continuing run script" in output and "fresh optimizer" not in output
        assert "verified" in succeeded(decodiloco("verify", folder))


@pytest.mark.advice("decodiloco fork --name")
def test_a_copy_that_shares_its_store_with_the_original_must_be_forked(start, bucket):
    train_halfway(start, *bucket)
    shutil.copytree("runs/script", "copy")
    before = files_in("bucket/script")

    refused = decodiloco("up", "copy", *LOOP)
    restored = decodiloco("restore", "copy", "--local", "--replace")
    run_printed("fork", refused.stderr)

    assert (refused.returncode, restored.returncode) == (2, 2)
    assert files_in("bucket/script") == before


def test_a_copy_does_not_disturb_an_original_with_which_it_shares_a_server(start, tmp_path):
    server = NatsServer.start(tmp_path / "server")
    try:
        train_halfway(start, "--set", f"here.nats={server.url}")
        shutil.copytree("runs/script", "copy")

        refused = decodiloco("up", "copy", *LOOP)
    finally:
        server.stop()

    assert refused.returncode == 2
    assert f"would both write run script to {server.url}" in refused.stderr


def test_a_copy_whose_original_runs_out_of_sight_is_refused(start, bucket):
    train_halfway(start, *bucket, *ENDLESS)
    shutil.copytree(Path("runs/script").rename("moved"), "copy")
    start("moved", "up", "moved", *QUICK, *LOOP)
    wait_for("moved.log", "learner a resumed")

    refused = decodiloco("up", "copy", *LOOP)

    assert "another host still writes" in refused.stderr
