"""A run continues from its archive in the store after all NATS data is lost."""

from __future__ import annotations

import shutil

import pytest

from decodiloco.connect.archive import find_archive_end, read_archive
from decodiloco.store.backends.open_store import open_store
from replay.tape.source import open_tape
from streams.events import LearnerJoined, SyncerTookOver
from tests.chaos.cluster import (
    ForkedCluster,
    assert_error,
    watch,
)
from tests.support.forked import decodiloco, replay
from tests.support.process_cluster import until

STEPS = 60

pytestmark = pytest.mark.long


@pytest.fixture
def run(tmp_path):
    with ForkedCluster(tmp_path, end={"steps": STEPS}, learners_min=2) as cluster:
        start_with_archive(cluster)
        yield cluster


def start_with_archive(run):
    run.start_all()
    run.launch("archive", "decodiloco.cli", "archive", run.folder, "--seconds", 0.2)


def archived_position(run: ForkedCluster) -> int:
    store = open_store(f"file://{run.folder}/store")
    return find_archive_end(store, run.config.run.name).position


def live_tape(run):
    return list(open_tape(f"{run.server.url}/tiny"))


def digests(records):
    return [envelope.digest for envelope in records]


async def wait_for_merges(run, count):
    async with watch(run.config) as follower:
        await follower.merges(count, await follower.backends.tape.last())


async def replace_with_empty_server(run):
    run.server.kill()
    shutil.rmtree(run.folder / "nats")
    await run.restart_server()


@pytest.mark.advice("decodiloco restore", "decodiloco archive ...")
async def test_a_run_whose_servers_are_lost_continues_from_its_archive(run, tmp_path):
    await wait_for_merges(run, 6)
    await until(lambda: archived_position(run) > 20, "the archive grows")
    run.kill(*run.processes)
    store = open_store(f"file://{tmp_path}/store")
    kept = digests(read_archive(store, "tiny"))
    await replace_with_empty_server(run)
    for source in (tmp_path, f"file://{tmp_path}/store/tiny"):
        done = replay("verify", source)  # only the archive exists at this point
        assert done.returncode == 0, done.stderr

    (tmp_path / "run.tape").write_bytes(b"a recording")
    done = decodiloco("restore", "--config", run.config_path)

    assert done.returncode == 0, done.stderr
    assert f"positions 1 to {len(kept)}," in done.stdout
    assert digests(live_tape(run)) == kept
    assert (tmp_path / "run.before-1.tape").read_bytes() == b"a recording"
    assert run.verified()["ok"] is True
    again = decodiloco("restore", "--config", run.config_path)
    assert_error(again, 3, f"has a tape of {len(kept)} events")

    (tmp_path / "exported.tape").unlink()
    start_with_archive(run)
    await run.expect_exit("a", "b", "archive")
    proof = run.verified()
    assert proof["ok"] is True and proof["merges"] >= STEPS
    archived = digests(read_archive(store, "tiny"))
    assert archived[: len(kept)] == kept
    assert digests(live_tape(run)) == archived


async def test_surviving_learners_detect_a_restore_and_nothing_is_counted_twice(run):
    await until(lambda: archived_position(run) > 20, "the archive grows")
    run.kill("archive")
    last = archived_position(run)
    await wait_for_merges(run, 4)  # these are not archived
    run.kill("one")
    await replace_with_empty_server(run)

    done = decodiloco("restore", "--config", run.config_path)
    assert done.returncode == 0, done.stderr
    assert f"lost with the servers: every event after position {last}." in done.stdout
    run.start("syncer", "one")
    for learner in "ab":
        assert await run.ended(learner) in (1, 3), run.log(learner)
        assert "restore" in run.log(learner).strip().splitlines()[-1]
    run.start_all(syncers=())
    await run.expect_exit("a", "b")

    proof = run.verified()  # also checks that the token accounts add up
    assert proof["ok"] is True and proof["merges"] >= STEPS
    tape = live_tape(run)
    assert sum(isinstance(envelope.event, LearnerJoined) for envelope in tape) == 4
    assert isinstance(tape[last].event, SyncerTookOver)
