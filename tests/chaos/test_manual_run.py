"""A run whose processes are started one by one, on a NATS server that we did not configure."""

import socket
import subprocess
import sys
from pathlib import Path

import pytest

from decodiloco.launch.folder import write_config
from tests.chaos.cluster import ForkedCluster, assert_error, run_python
from tests.support.forked import decodiloco, json_output, replay
from tests.support.process_cluster import tiny, until

pytestmark = pytest.mark.long


class ExternalServer:
    """The packaged nats-server with its default settings."""

    def __init__(self, *options):
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        self.url = f"nats://127.0.0.1:{port}"
        program = Path(sys.executable).with_name("nats-server")
        self._command = [program, "-a", "127.0.0.1", "-p", str(port), *options]
        self.start()

    def start(self):
        self._process = subprocess.Popen(self._command, stderr=subprocess.PIPE, text=True)
        assert any("Server is ready" in line for line in self._process.stderr)

    def kill(self):
        self._process.kill()
        self._process.wait()

    stop = kill


@pytest.fixture
def cluster(tmp_path):
    server = ExternalServer("-js", "-sd", tmp_path / "external")
    training = {**tiny()["training"], "evaluate_tokens": 512}
    settings = {"fragments": 2, "learners_min": 2, "training": training}
    with ForkedCluster(tmp_path, server, **settings) as cluster:
        yield cluster


async def next_merge(cluster):
    step = cluster.status()["step"]
    await until(lambda: cluster.status()["step"] > step, "the next merge")


async def test_a_manual_run_is_opened_taken_over_closed_and_verified(cluster):
    config = cluster.config_path
    model, ready = cluster.log("open").splitlines()
    assert model.startswith("run tiny trains the built-in trainer's model: Gpt with ")
    assert ready == "run tiny is ready; learners may join"
    status = decodiloco("status", config)
    assert status.returncode == 0
    assert "no syncer leads" in status.stdout and "start one with" in status.stdout
    assert "waiting for learners: 0 of 2 have joined" in status.stdout

    cluster.start("learner", "a")
    await cluster.wait_for_log("a", "waits for the syncer")
    await cluster.wait_for_log("a", "start one with `decodiloco syncer")
    cluster.start("syncer", "one")
    await cluster.wait_for_log("one", "took over")
    cluster.start_all(["two"], "b")
    cluster.start("evaluator", "evaluator")
    await cluster.wait_for_log("evaluator", '"step": 2')
    await cluster.wait_for_log("two", "standing by")

    cluster.kill("one")
    await cluster.wait_for_log("two", "took over")
    await next_merge(cluster)
    assert decodiloco("doctor", "--config", config).returncode == 0

    done = decodiloco("close", config)
    assert done.returncode == 0
    assert done.stdout.startswith("run tiny: closing (asked) since position")
    await cluster.expect_exit("a", "b", "two", "evaluator")
    report = cluster.status()
    assert [learner["state"] for learner in report["learners"]] == ["left", "left"]
    assert (report["phase"], report["leader"]) == ("closed", "two")
    done = decodiloco("close", config)
    assert (done.returncode, "already" in done.stdout) == (0, True)

    # After the close, a new learner loads the final model and the other roles have nothing to do.
    for role in ("learner", "syncer", "evaluator"):
        cluster.start(role, "late", f"late {role}")
    await cluster.expect_exit("late learner", "late syncer", "late evaluator")
    assert all("finished" in cluster.log(name) for name in ("a", "b", "late learner"))
    assert_recording_equals_live_run(f"{cluster.server.url}/tiny", cluster.folder / "copy.tape")


def assert_recording_equals_live_run(url, tape):
    assert replay("record", url, "-o", tape).returncode == 0
    assert replay("show", url).stdout == replay("show", tape).stdout
    states = [json_output(replay("state", source, "--step", 2, "--json")) for source in (url, tape)]
    assert states[0] == states[1]
    for source in (url, tape):
        assert json_output(replay("verify", source, "--json"))["ok"]


def test_an_open_run_refuses_another_config(cluster):
    for role in ("open", "syncer", "learner", "evaluator"):
        id_ = () if role == "open" else ("--id", "x")
        done = decodiloco(role, "--config", cluster.config_path, *id_, "--set", "outer.lr=0.1")
        assert_error(done, 2)
        assert done.stdout == ""
        error = done.stderr
        assert ("tiny" in error and "config" in error) or "run.outer.lr is 0.1 here" in error
    done = decodiloco("open", "--config", cluster.config_path)
    assert_error(done, 3, "decodiloco: run tiny already exists; learners may join it\n")


async def test_a_newer_incarnation_of_a_learner_ends_the_older_one(cluster):
    cluster.start("syncer", "one")
    for name in ("older", "newer"):
        cluster.start("learner", "a", name)
        await cluster.wait_for_log(name, '"training"')
    await cluster.expect_exit("older", code=3)
    assert "a newer incarnation of learner a joined at position" in cluster.log("older")
    cluster.processes["newer"].terminate()
    await cluster.expect_exit("newer")
    assert "the same command joins again" in cluster.log("newer")


async def test_all_roles_survive_a_nats_outage(cluster):
    cluster.start_all()
    cluster.start("evaluator", "evaluator")
    await cluster.wait_for_log("evaluator", '"step": 2')
    cluster.server.kill()
    await cluster.wait_for_log("a", "waits for the")
    for name, process in cluster.processes.items():
        assert process.poll() is None, cluster.log(name)
    status = decodiloco("status", cluster.config_path)
    assert_error(status, 3)
    assert status.stdout == ""
    cluster.server.start()
    await cluster.wait_for_log("a", "answers again")
    await next_merge(cluster)
    assert decodiloco("close", cluster.config_path).returncode == 0
    await cluster.expect_exit(*cluster.processes)
    assert replay("verify", cluster.config_path).returncode == 0


async def test_an_evaluation_after_the_close_is_recorded_by_the_next_syncer(cluster):
    cluster.start_all()
    await until(lambda: cluster.status()["step"] > 2, "three merges")
    decodiloco("close", cluster.config_path)
    await cluster.expect_exit("a", "b", "one")
    cluster.start("evaluator", "evaluator")
    await cluster.wait_for_log("evaluator", "evaluated")
    cluster.start("syncer", "two")
    await cluster.expect_exit("evaluator", "two")
    report = cluster.status()
    assert report["loss_step"] == report["step"]


def test_a_server_without_jetstream_is_reported(tmp_path, request):
    server, config = ExternalServer(), tmp_path / "run.toml"
    request.addfinalizer(server.stop)
    here = {"nats": server.url, "store": f"file://{tmp_path}/store"}
    write_config(tmp_path, {"run": tiny(), "here": here})
    for arguments in (
        ("open", "--config", config),
        ("syncer", "--config", config, "--id", "s"),
        ("status", config),
        ("demo", "--nats", server.url, "--dir", tmp_path / "demo"),
    ):
        assert_error(decodiloco(*arguments), 3, "start nats-server with -js")
    assert not (tmp_path / "demo" / "run.toml").exists()
    done = decodiloco("doctor", "--config", config)
    assert done.returncode == 3
    assert "FAILED  server: a NATS server answers, but no JetStream" in done.stdout


@pytest.mark.timeout(60)
def test_a_half_read_tape_does_not_block_interpreter_shutdown(cluster):
    """A reader in a reference cycle is finalized at exit, when its thread no longer runs."""
    script = (
        "import sys, replay\n"
        "class Cycle: pass\n"
        "cycle = Cycle()\n"
        "cycle.itself, cycle.records = cycle, replay.open_tape(sys.argv[1])\n"
        "print(next(cycle.records).position)\n"
        "del cycle\n"
    )
    done = run_python("-c", script, cluster.config_path)
    assert (done.returncode, done.stdout) == (0, "1\n"), done.stderr
