"""Real processes start on an old copy of the NATS data, and before their run is opened."""

import shutil

import pytest

from decodiloco.connect.archive import read_archive
from decodiloco.store.backends.open_store import open_store
from streams.events import EventsGivenUp
from tests.chaos.cluster import ForkedCluster, assert_error
from tests.chaos.test_restore import digests, live_tape, replace_with_empty_server, wait_for_merges
from tests.support.forked import decodiloco, replay

pytestmark = pytest.mark.long


def succeed(*arguments):
    done = decodiloco(*arguments)
    assert done.returncode == 0, done.stderr


async def train(run, merges):
    run.start_all(learners="a")
    await wait_for_merges(run, merges)
    run.kill("one", "a")


@pytest.mark.parametrize(
    "option",
    [
        pytest.param("--replace", marks=pytest.mark.advice("decodiloco restore --replace")),
        pytest.param(
            "--give-up-lost-events",
            marks=pytest.mark.advice("decodiloco restore --give-up-lost-events"),
        ),
    ],
)
async def test_an_old_copy_is_refused_until_the_operator_recovers(tmp_path, option):
    with ForkedCluster(tmp_path) as run:
        config = ("--config", run.config_path)
        await train(run, 2)
        old = len(live_tape(run))
        shutil.copytree(tmp_path / "nats", tmp_path / "old")
        run.start_all(learners="a")
        await wait_for_merges(run, 6)
        succeed("archive", tmp_path, "--once")
        await wait_for_merges(run, 12)  # the store proves more than the archive holds
        run.kill("one", "a")
        assert_error(decodiloco("restore", *config, "--replace"), 3, "is not replaced")
        run.server.kill()
        shutil.rmtree(tmp_path / "nats")
        (tmp_path / "old").rename(tmp_path / "nats")
        await run.restart_server()

        run.start_all(learners="a")
        run.start("evaluator", "e")
        run.launch("open", "decodiloco.cli", "open", *config, "--exist-ok")
        await run.expect_exit("one", "a", "e", "open", code=1)
        for name in ("one", "a", "e", "open"):
            assert f"is an old copy. It ends at position {old} " in run.log(name)
        succeed("restore", *config, option)
        await train(run, 1)
        await train(run, 4)

        succeed("archive", tmp_path, "--once")
        tape, store = live_tape(run), open_store(run.config.here.store)
        assert digests(read_archive(store, "tiny")) == digests(tape)
        losses = [each.event.position for each in tape if isinstance(each.event, EventsGivenUp)]
        assert losses == ([] if option == "--replace" else [old])
        proof = replay("verify", tmp_path, "--invariants")
        assert proof.returncode == 0, proof.stdout + proof.stderr


async def test_commands_wait_until_the_run_is_opened(tmp_path):
    with ForkedCluster(tmp_path, end={"steps": 8}) as run:
        await replace_with_empty_server(run)  # as after an `open` that crashed before its event
        run.start_all(syncers=("one", "two"), learners="a")
        run.start("merger", "m")
        run.start("evaluator", "e")
        run.launch("archive", "decodiloco.cli", "archive", tmp_path)
        run.launch("exporter", "decodiloco.cli", "exporter", tmp_path, "--listen", "127.0.0.1:0")
        for name in run.processes:
            await run.wait_for_log(name, "waiting for the run to be created")
        run.processes["two"].terminate()
        await run.expect_exit("two")

        for _ in range(2):
            succeed("open", "--config", run.config_path, "--exist-ok")

        for name in ("m", "e", "archive", "exporter"):
            await run.wait_for_log(name, "the run was created")
        await run.expect_exit("a")
        assert run.verified()["merges"] >= 8
