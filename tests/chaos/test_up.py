"""`decodiloco up` after mistakes and restarts: its checks, its server and its text."""

import pytest

from decodiloco.config import load_config
from decodiloco.launch.config import to_toml
from decodiloco.launch.folder import holds_tape
from streams.nats.server import NatsServer
from tests.chaos.cluster import ForkedCluster, assert_error, watched_cluster
from tests.support.forked import ForkedProcess, decodiloco
from tests.support.process_cluster import tiny, until

pytestmark = pytest.mark.long


def write_text(folder, lines=3000):
    (folder / "book.txt").write_text("".join(f"{n} squared is {n * n}\n" for n in range(lines)))
    return {"data": str(folder / "book.txt"), "batch_sequences": 2, "checkpoint_steps": 1000}


@pytest.fixture
def command(tmp_path):
    here = {"nats": "nats://127.0.0.1:0", "store": f"file://{tmp_path}/store"}
    config = tmp_path / "run.toml"
    config.write_text(to_toml({"run": tiny(training=write_text(tmp_path)), "here": here}))
    size = "--learners", 1, "--syncers", 1, "--no-page"
    return "up", "--config", config, "--dir", tmp_path / "run", *size


async def run_until(condition, log, *arguments):
    """Runs a command until the condition holds, stops it, and returns its output."""
    log.write_text("")
    process = ForkedProcess("decodiloco.cli", *arguments, stdout=log)
    try:
        await until(lambda: condition() or process.poll() is not None, "progress", 200)
    finally:
        process.terminate()
        assert process.wait(120) == 130, log.read_text()
    return log.read_text()


@pytest.mark.parametrize(
    ("option", "message"),
    [
        ("--set=training.data=nowhere/*.txt", "matches no file"),
        ("--set=training.batch_sequences=60000", "add more text"),
        ("--set=fragments=10", "set run.fragments to 9 or less"),
        ("--set=here.device=abacus", "here.device 'abacus'"),
    ],
)
def test_a_mistake_is_refused_before_a_server_starts(tmp_path, command, option, message):
    assert_error(decodiloco(*command, option), 2, message)
    assert {path.name for path in tmp_path.glob("run/**/*")} <= {"lock", "logs"}


async def test_only_an_untrained_run_is_replaced_and_a_trained_one_keeps_its_tape(
    tmp_path, command
):
    log, folder = tmp_path / "up.log", tmp_path / "run"
    is_open = (folder / "logs/learner-a.log").exists
    assert "run.quorum is 2" in await run_until(is_open, log, *command, "--set=quorum=2")

    output = await run_until(lambda: any(tmp_path.glob("store/*/global/f0/2-*")), log, *command)
    assert "merged nothing" in output and holds_tape(folder / "untrained-1")
    stopped_at = output.rpartition("stopped at merge ")[2].partition(";")[0]

    refused = decodiloco(*command, "--set=quorum=2")
    assert refused.returncode == 2 and "run.quorum: 1 in the folder" in refused.stderr
    write_text(tmp_path, 4000)
    assert_error(decodiloco(*command), 2, "the training text has changed")
    write_text(tmp_path)

    other = NatsServer.start(tmp_path / "other/nats", int((folder / "nats/port").read_text()))
    try:
        taken = f"--set=here.nats={other.url}"
        output = await run_until(lambda: "continuing run" in log.read_text(), log, *command, taken)
    finally:
        other.stop()
    assert f"continuing run tiny at merge {stopped_at} " in output and "preempted" not in output
    assert "learners keep training" not in output and "merging begins" not in output
    assert "the tape is in this folder" in output and not holds_tape(tmp_path / "other")
    assert load_config(folder / "run.toml").here.nats != other.url


def test_a_file_without_outer_settings_continues_a_run_that_was_opened_by_hand(tmp_path):
    released = {"lr": 0.7, "momentum": 0.9}
    with ForkedCluster(tmp_path, outer=released, end={"merges": 4}) as cluster:
        here = cluster.config.here.model_dump(exclude_unset=True)
        (config := tmp_path / "mine.toml").write_text(
            to_toml({"run": tiny(outer={}), "here": here})
        )

        done = decodiloco("up", config, "--dir", tmp_path / "run", "--learners=2", "--no-page")

    assert done.returncode == 0, done.stdout + done.stderr
    assert "lr 0.7, momentum 0.9" in done.stdout


async def test_a_restarted_learner_trains_on_a_grown_file_only_if_asked(tmp_path):
    async with watched_cluster(tmp_path, training=write_text(tmp_path)) as (cluster, follower):
        cluster.start_all(learners="a")
        await until(lambda: follower.state.step >= 1, "a merge")
        cluster.kill("a")
        write_text(tmp_path, 4000)

        for name in ("second", "third"):  # a refusal keeps the cursor
            cluster.start("learner", "a", name)
            await cluster.expect_exit(name, code=2)
            assert "the training text has changed" in cluster.log(name)

        accept = "--config", cluster.config_path, "--id=a", "--set=here.accept_changed_text=true"
        cluster.launch("a", "decodiloco.cli", "learner", *accept)
        await cluster.wait_for_log("a", "starting a new pass")
        await cluster.close_run(follower, "a")
