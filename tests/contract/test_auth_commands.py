"""Commands with the right key, a wrong key and no key. A denial is one line and exit code 3."""

from __future__ import annotations

import asyncio
import json

import pytest

import decodiloco
from decodiloco.training.gpt import build_gpt
from replay import open_tape
from streams.errors import TransientError
from tests.contract.secured_run import MODEL, SecuredRun, secured_run


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    with secured_run(
        tmp_path_factory.mktemp("auth"),
        {"name": "auth", "fragments": 2, "model": MODEL},
        mergers=("m1",),
    ) as created:
        operator = created.config_of("operator")
        decodiloco.open_run(operator, build_gpt(operator.run.model))
        asyncio.run(created.open())
        yield created


class ConfiguredCli:
    """Runs `decodiloco`; `config` is the run's config file, without a key."""

    def __init__(self, cli, secured: SecuredRun) -> None:
        self._cli = cli
        self.config = secured.keys.parent / "run.toml"
        model = "{" + ", ".join(f"{name} = {value}" for name, value in MODEL.items()) + "}"
        self.config.write_text(
            f'[run]\nname = "auth"\nfragments = 2\nmodel = {model}\n'
            f'[here]\nnats = "{secured.server.url}"\nstore = "{secured.config.here.store}"\n'
        )

    def run(self, *arguments: str) -> tuple[int, str]:
        """Returns exit code and output, and asserts that an error is one line."""
        code, lines, stderr = self._cli("decodiloco", *arguments)
        assert code == 0 or len(stderr.splitlines()) == 1, stderr
        return code, "\n".join([*lines, stderr])


@pytest.fixture
def shell(cli, capfd, secured):
    return ConfiguredCli(cli, secured)


def run_url(secured: SecuredRun, name: str | None, user: str = "") -> str:
    query = f"?key={secured.key(name)}" if name else ""
    return f"{secured.server.url.replace('//', f'//{user}')}/auth{query}"


def test_a_command_without_a_key_names_the_setting(shell, secured):
    for arguments in (
        ("status", run_url(secured, None)),
        ("close", run_url(secured, None, "u:s3cret@")),
        ("open", "--config", str(shell.config)),
        ("status", str(shell.config)),
    ):
        code, output = shell.run(*arguments)
        assert code == 3 and "set here.nats_key to the file of a key that it knows" in output
        assert "s3cret" not in output


def test_a_process_with_the_wrong_key_does_not_start(shell, secured):
    for role, id_, key in (
        ("learner", "b", "learner-a"),
        ("syncer", "s1", "syncer-s2"),
        ("syncer", "s1", "viewer"),
        ("syncer", "s1", "merger-m1"),
        ("merger", "m1", "syncer-s1"),
        ("evaluator", "evaluator", "learner-a"),
        ("open", "", "syncer-s1"),
    ):
        ids = ("--id", id_) if id_ else ()
        setting = f"here.nats_key={secured.key(key)}"
        code, output = shell.run(role, "--config", str(shell.config), *ids, "--set", setting)
        assert code == 3 and f"may not use the key {secured.key(key)}" in output


def test_a_denial_names_subject_and_key(shell, secured):
    code, output = shell.run("close", run_url(secured, "viewer"))
    assert code == 3
    assert "may not publish to in.auth.home.operator.run_closing" in output
    assert f"{secured.key('viewer')} (viewer viewer of run auth)" in output


@pytest.mark.parametrize(
    "name", ["operator", "learner-a", "viewer", "syncer-s1", "evaluator", "merger-m1"]
)
def test_doctor_checks_the_rights_of_its_key(shell, secured, name):
    setting = f"here.nats_key={secured.key(name)}"
    _, output = shell.run("doctor", "--config", str(shell.config), "--json", "--set", setting)
    (server,) = [check for check in json.loads(output)["checks"] if check["name"] == "server"]
    assert server["ok"], server
    merger = "as merger m1 of run auth; may subscribe to syncer heartbeats"
    assert (merger if name == "merger-m1" else "run auth exists") in server["told"]


def test_status_works_with_a_viewer_key(shell, secured):
    code, output = shell.run("status", run_url(secured, "viewer"), "--json")
    assert code == 0 and json.loads(output)["run"] == "auth"
    shell.config.write_text(shell.config.read_text() + f'nats_key = "{secured.key("viewer")}"\n')
    code, output = shell.run("status", str(shell.config), "--json")
    assert code == 0 and json.loads(output)["run"] == "auth"


def test_replay_needs_a_viewer_key(cli, secured, tmp_path):
    tape = tmp_path / "auth.tape"
    assert cli("replay", "record", run_url(secured, "viewer"), "-o", tape, "--json").code == 0
    assert next(open_tape(tape)).event.kind == "run_opened"
    for live in (
        run_url(secured, None, "u:s3cret@"),
        run_url(secured, "viewer").replace("/auth", "/other", 1),
    ):
        with pytest.raises(TransientError) as refused:
            list(open_tape(live))
        assert refused.value.exit_code == 3 and "s3cret" not in str(refused.value)


def test_only_the_operator_creates_consumers(shell, secured):
    arguments = ("keys", str(shell.config), "--out", str(secured.keys), "--apply")
    assert shell.run(*arguments) == (0, "run auth has consumers for a, b\n")
    code, output = shell.run(*arguments, "--set", f"here.nats_key={secured.key('learner-b')}")
    assert code == 3 and "learner_a: its key is" in output
    code, output = shell.run(*arguments, "--s3-policies")
    assert code == 2 and "--s3-policies only prints" in output


SECRET = "s3cret"
WITH_USER = f"nats://u:{SECRET}@HOST"


@pytest.mark.parametrize(
    "arguments",
    [
        ("status", f"{WITH_USER}/auth"),
        ("status", WITH_USER),
        ("status", f"nats://u:{SECRET}@[/auth"),
        ("close", f"{WITH_USER}/auth?password=x"),
        ("demo", "--nats", WITH_USER, "--dir", "{folder}/demo"),
        ("syncer", "--id", "s1", "--set", f"here.nats={WITH_USER}"),
        ("syncer", "--id", "s1", "--set", f"here.nats={WITH_USER}/path"),
        ("syncer", "--id", "s1", "--set", f"here.nats=['{WITH_USER}']"),
        ("syncer", "--id", "s1", "--set", f"here={WITH_USER}"),
        ("syncer", "--id", "s1", "--set", f"here.store=s3://k:{SECRET}@bucket/x"),
        ("syncer", "--id", "s1", "--set", f"here.store=s3://bucket/k:{SECRET}@x"),
        ("syncer", "--id", "s1", "--set", f"here.store=file://k:{SECRET}@HOST/x"),
        ("syncer", "--id", "s1", "--set", f"here.store=ftp://k:{SECRET}@HOST/x"),
        (
            *("syncer", "--id", "s1", "--set", "here.store=s3://bucket"),
            *("--set", f"here.store_endpoint=http://k:{SECRET}@HOST"),
        ),
    ],
)
def test_no_error_prints_the_password_of_an_address(dead_address, shell, tmp_path, arguments):
    config = ("--config", str(shell.config)) if arguments[0] == "syncer" else ()
    code, output = shell.run(
        *(argument.format(folder=tmp_path).replace("HOST", dead_address) for argument in arguments),
        *config,
    )
    assert code in (2, 3)
    assert SECRET not in output
