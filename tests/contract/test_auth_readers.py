"""Each reading command with each role's key and S3 policy, over TLS: a result, or a refusal."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import shutil
import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace

import pytest

import decodiloco
from decodiloco.connect.close import close_run
from decodiloco.connect.run_connection import RunAddress
from decodiloco.launch.config import explicit_settings
from decodiloco.launch.folder import write_config
from decodiloco.operate.keys import ACCOUNTS_FILE, KeyRequest, make_keys, store_policies
from decodiloco.process.network_thread import NetworkThread
from decodiloco.store.backends.open_store import open_store
from decodiloco.syncer.service import run_syncer
from decodiloco.training.gpt import build_gpt
from streams.errors import PermissionDenied
from streams.heartbeats import Heartbeat
from streams.nats.connection import Connection
from streams.nats.server import NatsServer
from tests.contract.ports import flush, until, write_tape
from tests.contract.secured_run import SecuredRun, make_certificates, secured_run
from tests.contract.test_auth_run import LIMIT_SECONDS, join_run, run_settings, step
from tests.contract.test_s3_policies import client_of
from tests.support.connections import only_connections_to
from tests.support.progress import Progress
from tests.support.sample_run import SampleRun
from tests.support.status_now import read_status

pytestmark = pytest.mark.long

KEYS = ("operator", "syncer-s1", "viewer", "evaluator", "learner-a", "merger-m1")
PARTIAL = ("learner-a", "merger-m1")
NOT_ALL = (*PARTIAL, "evaluator")

# The command line, a part of the right result, and the keys that are refused.
COMMANDS = {
    "status": ("decodiloco status RUN", "auth: closed at merge", NOT_ALL),
    "verify": ("decodiloco verify RUN --threads 1 --json", '"ok": true', NOT_ALL),
    "verify --follow": ("replay verify RUN --follow --json", '"ok": true', NOT_ALL),
    "show": ("replay show RUN", "run closed", PARTIAL),
    "show --follow": ("replay show RUN --follow", "run closed", PARTIAL),
    "record": ("replay record RUN -o out.tape --json", '"run": "auth"', PARTIAL),
    "state": ("replay state RUN --json", '"digest": ', PARTIAL),
    "export": ("decodiloco export RUN -o model --json", '"run": "auth"', PARTIAL),
    "watch": ("decodiloco watch RUN -o page.html", "page.html: run auth", NOT_ALL),
    "diff": ("replay diff RUN RUN --json", '"agrees": true', PARTIAL),
    "table": ("replay table RUN -o merges.csv", "merges.csv", PARTIAL),
    # It listens once it has read the whole tape; a port that is in use makes it end there.
    "exporter": ("decodiloco exporter RUN --listen BUSY", "choose another address", NOT_ALL),
    "track": ("decodiloco track RUN --to tensorboard --once", "run auth up to merge", PARTIAL),
    "retain": ("decodiloco retain RUN --keep-merges 2", "dry run", PARTIAL),
    "doctor": ("decodiloco doctor RUN --json", '{"ok": true', ()),
    "config": ("decodiloco config RUN", "auth", ()),
}


@dataclass(frozen=True)
class FinishedRun:
    """A closed run on S3, the S3 credentials of each key, and what `status` said during the run."""

    secured: SecuredRun
    credentials: dict[str, dict[str, str]]
    live_status: dict[str, dict]


@pytest.fixture(scope="module")
def finished(tmp_path_factory, s3_server):
    folder = tmp_path_factory.mktemp("readers")
    make_certificates(folder)
    tls = f'tls {{ cert_file: "{folder}/server.pem", key_file: "{folder}/server.key" }}\n'
    settings = run_settings(folder) | {"learners_min": 1, "quorum": 1}
    settings["times"] = {"takeover_seconds": 1.0, "heartbeat_seconds": 0.2, "lost_seconds": 20.0}
    with secured_run(folder, settings, tls, mergers=("m1",)) as plain:
        places = {"store": f"{s3_server.url}/{folder.name}", "store_endpoint": s3_server.endpoint}
        secured = replace(
            plain, config=plain.config_of("operator", nats_ca=f"{folder}/ca.pem", **places)
        )
        decodiloco.open_run(secured.config, build_gpt(secured.config.run.model))
        asyncio.run(secured.open())
        yield FinishedRun(secured, apply_policies(secured, s3_server), train(secured))


def apply_policies(secured: SecuredRun, server) -> dict[str, dict[str, str]]:
    iam = client_of(server, "iam", server.key, server.secret)
    policies, credentials = store_policies(secured.config, secured.keys), {}
    for name in KEYS:
        user = {"UserName": f"readers-{name}"}
        iam.create_user(**user)
        iam.put_user_policy(**user, PolicyName="run", PolicyDocument=json.dumps(policies[name]))
        key = iam.create_access_key(**user)["AccessKey"]
        credentials[name] = {
            "AWS_ACCESS_KEY_ID": key["AccessKeyId"],
            "AWS_SECRET_ACCESS_KEY": key["SecretAccessKey"],
        }
    return credentials


def train(secured: SecuredRun) -> dict[str, dict]:
    """Trains one learner, reads the status with three keys meanwhile, and closes the run."""
    here, thread = secured.config.here, NetworkThread("others")

    def address(name: str) -> RunAddress:
        return RunAddress(secured.url(name), secured.run, here.store, here.store_endpoint)

    def step_until(condition: Callable[[], bool]) -> None:
        progress = Progress("the learner is done")
        while not condition():
            progress.check(None)
            progress.pause(0.05)  # syncer and readers share this interpreter
            step(session, model, optimizer)

    async def look_and_close() -> dict[str, dict]:
        reports = await asyncio.gather(*(read_status(address(name)) for name in KEYS[:3]))
        await close_run(address("operator"))
        return dict(zip(KEYS, reports, strict=False))

    try:
        thread.start(run_syncer(secured.config_of("syncer-s1"), "s1"))
        session, model, optimizer = join_run(secured, "a")
        step_until(lambda: session.clock.step >= 4)
        looking = thread.start(look_and_close())
        step_until(lambda: session.finished or (looking.done() and not looking.result()))
        session.close()
        return looking.result(LIMIT_SECONDS)
    finally:
        thread.stop()


@pytest.fixture
def command(cli, finished, monkeypatch, tmp_path, caplog, closed_address):
    """Runs a command line with a key. It may connect only to the run's servers."""
    secured = finished.secured
    monkeypatch.chdir(tmp_path)
    for name in ("AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr("decodiloco.operate.bandwidth_probe.BATCHES_MAX", 2)
    for module in ("replay.tables.live", "replay.verify.live_verifier"):
        monkeypatch.setattr(f"{module}.QUIET_SECONDS", 0.2)

    def run(line: str, key: str, place: str = "run.toml") -> tuple[int, str]:
        write_config(tmp_path, explicit_settings(secured.config_of(key)))
        for name, value in finished.credentials[key].items():
            monkeypatch.setenv(name, value)
        words = [{"RUN": place, "BUSY": closed_address}.get(word, word) for word in line.split()]
        servers = (secured.server.url, secured.config.here.store_endpoint, f"//{closed_address}")
        with only_connections_to(*servers):
            code, lines, stderr = cli(*words)
        assert "eof_received" not in caplog.text
        return code, "\n".join([*lines, stderr])

    return run


def cells() -> Iterator[object]:
    """A result takes a second, so CI has every refusal, and the results of the weakest keys."""
    for (name, (_, _, refused)), key in itertools.product(COMMANDS.items(), KEYS):
        is_in_ci = key not in ("operator", "syncer-s1") or key in refused or name == "doctor"
        yield pytest.param(name, key, marks=() if is_in_ci else pytest.mark.exhaustive)


@pytest.mark.parametrize(("name", "key"), list(cells()))
def test_a_command_gives_its_result_or_names_the_key_to_use(command, name, key):
    line, result, refused = COMMANDS[name]

    code, output = command(line, key)

    if key in refused:
        assert code == 2 and "`decodiloco invite NAME --viewer`" in output, output
    else:
        assert code == (2 if name == "exporter" else 0) and result in output, output
    assert not any(alarm in output for alarm in ("tape breaks", "DIFFERS", "silent", "ERROR"))


def test_each_key_that_status_takes_sees_the_learner(finished):
    for report in finished.live_status.values():
        assert [each["state"] for each in report["learners"]] == ["training"]


@pytest.mark.parametrize(
    "name", ["status", "verify", "verify --follow", "state", "watch", "exporter", "track", "retain"]
)
def test_a_store_that_only_the_tape_names_is_not_tried_at_aws(command, finished, name):
    code, output = command(COMMANDS[name][0], "viewer", run_address(finished.secured))
    assert code == 2 and "name it with --store-endpoint" in output, output


@pytest.mark.parametrize("name", ["status", pytest.param("verify", marks=pytest.mark.long)])
def test_the_endpoint_is_all_that_an_address_lacks(command, finished, monkeypatch, name):
    (line, result, _), secured = COMMANDS[name], finished.secured
    endpoint = secured.config.here.store_endpoint
    code, output = command(f"{line} --store-endpoint {endpoint}", "viewer", run_address(secured))
    assert code == 0 and result in output, output

    monkeypatch.setenv("AWS_ENDPOINT_URL", endpoint)
    code, output = command(line, "viewer", run_address(secured))
    assert code == 0, output


def run_address(secured: SecuredRun) -> str:
    return secured.url("viewer").replace("?", f"/{secured.run}?")


def test_doctor_leaves_no_blobs_of_a_learner(command, finished, s3_server):
    code, output = command("decodiloco doctor RUN", "learner-a")
    assert code == 0 and "Mbit/s up" in output and "blobs stay" not in output


async def test_a_viewer_that_is_added_later_hears_learners_and_evaluators(tmp_path):
    with secured_run(tmp_path) as secured:
        async with secured.connect("learner-a", "evaluator") as senders:
            make_keys(secured.config, secured.keys, [KeyRequest("viewer", "late")])
            shutil.copy(secured.keys / ACCOUNTS_FILE, secured.server.folder)
            os.kill(secured.server.pid, signal.SIGHUP)

            async def hears_both() -> bool:
                with suppress(PermissionDenied, TimeoutError):  # until the server has reloaded
                    async with secured.connect("viewer-late") as (viewer,), asyncio.timeout(1):
                        await hear_all(viewer, senders)
                        return True
                return False

            await until(hears_both)


async def hear_all(viewer: Connection, senders: Sequence[Connection]) -> None:
    async def send_forever() -> None:
        for sender in itertools.cycle(senders):
            heartbeat = Heartbeat(sender.identity.role, sender.identity.id, {})
            await sender.heartbeats("auth").send(heartbeat)
            await flush(await sender.link.live_link())

    sending, unheard = asyncio.create_task(send_forever()), {"a", "evaluator"}
    try:
        async with aclosing(viewer.heartbeats("auth").listen()) as heartbeats:
            while unheard:
                unheard.discard((await anext(heartbeats)).sender)
    finally:
        sending.cancel()


@pytest.mark.parametrize(
    ("line", "code", "text"),
    [
        ("replay show", 0, "run closed"),
        ("replay verify --threads 1", 0, "the folder's server is stopped"),
        ("replay watch -o page.html", 0, "page.html: run real"),
        ("replay show --follow", 3, "own is stopped"),
        ("replay record -o copy.tape", 3, "own is stopped"),
        ("decodiloco status", 0, "real: closed at merge"),
        ("decodiloco retain --keep-merges 2", 0, "states to fork or export"),
        ("decodiloco retain --keep-merges 2 --apply", 2, "is closed"),
        ("decodiloco exporter", 3, "own is stopped"),
        ("decodiloco track --to tensorboard --once", 3, "own is stopped"),
    ],
)
def test_the_folder_of_a_stopped_up_is_read_without_a_connection(
    cli, stopped_up, monkeypatch, line, code, text
):
    monkeypatch.chdir(stopped_up)
    with only_connections_to():
        found = cli(*line.split())
    assert found.code == code and text in "\n".join([*found.lines, found.stderr]), found


def test_doctor_finds_the_folder_of_up(cli, stopped_up, monkeypatch, no_connect_retries):
    monkeypatch.chdir(stopped_up)
    server = NatsServer.start(stopped_up / "runs/real/nats")
    try:
        with only_connections_to(server.url):
            found = cli("decodiloco", "doctor", "run.toml")
    finally:
        server.stop()
    assert "using runs/real" in found.stderr and f"answers at {server.url}" in "".join(found.lines)


@pytest.fixture(scope="module")
def stopped_up(tmp_path_factory):
    """A project with a run.toml without addresses, and the folder that `up` has left."""
    project = tmp_path_factory.mktemp("project")
    folder = project / "runs/real"
    store = (folder / "store").as_uri()
    server = NatsServer.start(folder / "nats")
    try:
        run = SampleRun(open_store(store), steps=4).play()
        write_tape(server.url, run.name, run.tape)
    finally:
        server.stop()
    run.save_tape(folder / "run.tape")
    (project / "run.toml").write_text('[run]\nname = "real"\n')
    write_config(folder, {"run": {"name": "real"}, "here": {"store": store, "nats": server.url}})
    return project
