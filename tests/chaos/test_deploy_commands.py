"""Runs the commands of deploy/compose.yaml without containers, on one server and a folder."""

from __future__ import annotations

import pytest

from decodiloco.config import load_config
from decodiloco.launch.config import explicit_settings, to_toml
from streams.nats.server import NatsServer
from tests.support.forked import ForkedProcess, json_output, run_forked
from tests.support.process_cluster import until
from tests.tidy.compose import RUN_TOML, roles
from tests.tidy.repository import ROOT

pytestmark = pytest.mark.long

CLUSTER = ("syncer-1", "syncer-2", "learner-a", "learner-b", "learner-c", "learner-d", "evaluator")

SMALL = {"layers": 1, "width": 32, "heads": 2, "context": 32}


@pytest.fixture
def config(tmp_path):
    """deploy/run.toml with local addresses and a tiny model."""
    server = NatsServer.start(tmp_path / "nats")
    tables = explicit_settings(load_config(ROOT / "deploy" / "run.toml"))
    tables["here"] = {"nats": server.url, "store": f"file://{tmp_path / 'store'}"}
    tables["run"]["tape_replicas"] = 1
    tables["run"] |= {"fragments": 6, "inner_steps": 12, "learners_min": 4}
    tables["run"]["model"] = SMALL
    tables["run"]["training"] = {"batch_sequences": 2, "evaluate_tokens": 512}
    (tmp_path / "store").mkdir()
    path = tmp_path / "run.toml"
    path.write_text(to_toml(tables), encoding="utf-8")
    yield path
    server.stop()


def command_of(service, config):
    """A service's module and arguments, with `config` replacing the mounted run.toml."""
    program, *arguments = roles()[service]
    return [f"{program}.cli", *(config if each == RUN_TOML else each for each in arguments)]


def run_service(service, config, *options):
    done = run_forked(*command_of(service, config), *options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done


async def test_the_compose_commands_open_train_close_and_verify_a_run(config, tmp_path, request):
    run_service("doctor", config)
    run_service("open", config)
    running = {}
    for service in CLUSTER:
        log = tmp_path / f"{service}.log"
        running[log] = ForkedProcess(*command_of(service, config), stdout=log)
        request.addfinalizer(running[log].kill)

    def status():
        return json_output(run_service("status", config, "--json"))

    await until(lambda: status()["step"] >= 4, "four merges", 120)
    assert all(process.poll() is None for process in running.values())
    run_service("close", config)
    for log, process in running.items():
        assert process.wait(120) == 0, log.read_text()[-2000:]
    assert len(status()["learners"]) == 4
    run_service("verify", config)


def test_the_open_service_succeeds_on_a_run_that_is_already_open(config):
    run_service("open", config)
    done = run_service("open", config)
    assert done.stdout == "run compose is ready; learners may join\n"
