"""The first lines of `status` name what is broken and what to do; the logs say it once."""

import json
import re
import shutil
from contextlib import ExitStack, aclosing

import pytest

from tests.chaos.broken_clusters import broken_processes, broken_stores, lengthen, start_s3_cluster
from tests.chaos.cluster import ForkedCluster
from tests.contract.slow_line import SlowLine
from tests.support.forked import decodiloco, json_output

pytestmark = pytest.mark.long

# The exit code, the first line, and words of the second.
STORES = {
    "wrong credentials": (3, "the store denies access: .*s3://", "check the credentials"),
    "hanging store": (3, "the store does not answer: ", "check the store"),
    "dead store": (3, "the store does not answer: .*(refuses|waits?) ", "check the store"),
}
PROCESSES = {
    "nobody joins": (0, "waiting for learners: 0 of 2 have joined", "`decodiloco learner --id ID`"),
    "full disk": (0, "the store is full: learner [ab].*cannot write", "free space"),
    "no quorum": (
        0,
        r"the quorum cannot be met: a merge needs 2.* for \d+ s; missing: .*b \(",
        "start the",
    ),
    "two of one id": (0, "two processes use one learner id: a was replaced 3 times", "own --id"),
    "no leader": (0, "no syncer leads: one led last", "`decodiloco syncer --id ID`"),
    "old log": (1, r"the log is an old copy: .*position \d+", "`decodiloco restore`"),
    "lost log": (3, "the log is lost: ", "`decodiloco restore`"),
}


def check_status(cluster, code, first, second, *options):
    done = decodiloco("status", cluster.config_path, *options)
    assert done.returncode == code, done.stdout + done.stderr
    lines = done.stdout.splitlines()
    assert re.match(f"ERROR +{first}", lines[0]) and second in lines[1], done.stdout
    assert code == 0 or "decodiloco syncer" not in done.stdout + done.stderr
    return done.stdout


async def test_a_broken_store_is_named_beside_what_nats_knows(tmp_path):
    expected = dict(STORES)
    async with aclosing(broken_stores(tmp_path)) as cases:
        async for name, cluster in cases:
            options = ("--wait", 6) if name == "wrong credentials" else ()
            text = check_status(cluster, *expected.pop(name), *options)
            assert re.search(r"tiny: open at merge \d+, position \d+ \(from NATS alone\)", text)
    assert not expected


async def test_broken_processes_and_logs_are_named_and_logged_once(tmp_path):
    expected = dict(PROCESSES)
    async with aclosing(broken_processes(tmp_path)) as cases:
        async for name, cluster in cases:
            check_status(cluster, *expected.pop(name), "--wait", 6)
    assert not expected
    for kind, learner in (("store_full", "a"), ("duplicate_id", "a4")):
        for name in ("one", learner):
            lines = [json.loads(line) for line in cluster.log(name).splitlines() if kind in line]
            assert [line["level"] for line in lines].count("warning") == 1, lines


async def test_without_its_store_a_long_tape_gives_the_same_keys(tmp_path):
    with ForkedCluster(tmp_path) as cluster:
        whole = cluster.status()
        await lengthen(cluster, 2000)
        shutil.rmtree(tmp_path / "store")
        part = json_output(decodiloco("status", f"{cluster.server.url}/tiny", "--json"), 1)
    assert part.keys() == whole.keys()
    assert (whole["complete"], part["complete"], part["position"]) == (True, False, 2001)
    assert part["step"] is None  # the start of the tape was not read
    assert [each["kind"] for each in part["problems"]] == ["store_damaged", "no_leader"]
    assert part["problems"][1]["advice"].startswith("repair the store first")


async def test_a_store_that_is_only_slow_gives_the_complete_status(tmp_path):
    with ExitStack() as stack:
        cluster, s3 = await start_s3_cluster(stack, tmp_path)
        line = stack.enter_context(SlowLine(s3.endpoint, 1e6, 16e3))
        done = decodiloco("status", cluster.config_path, "--store-endpoint", line.endpoint)
    assert done.returncode == 0 and "does not answer" not in done.stdout, done.stdout
    assert line.carried_bytes["down"] > 2 * 2000  # the line was busy for longer than the limit
