"""Short runs of real processes in the venv of `make test-lowest`."""

import importlib
import os
import socket
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

import pytest
from packaging.version import Version
from typer.main import get_command
from typer.testing import CliRunner

from decodiloco.launch.config import to_toml
from tests.lowest.pins import lowest, requirements
from tests.support.forked import json_output
from tests.support.process_cluster import tiny
from tests.support.s3_server import S3Server
from tests.support.tiny_hf import json_lines, numbered_texts, write_model

pytestmark = pytest.mark.long


def run(folder, program, *arguments, **variables):
    command = [Path(sys.executable).with_name(program), *map(str, arguments)]
    done = subprocess.run(
        command, cwd=folder, env=os.environ | variables, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done


def up_and_verify(folder, *options, **variables):
    options = "--dir=run", "--syncers=1", "--json", *options
    summary = json_output(run(folder, "decodiloco", "up", *options, **variables))
    assert summary["digests_equal"] and summary["loss_last"] < summary["loss_first"]
    run(folder, "replay", "verify", "run", **variables)


def test_the_lowest_versions_are_installed():
    pins = dict(lowest(each).split("==") for each in requirements("local", "hf"))
    installed = {name: Version(Version(version(name)).public) for name in pins}

    assert installed == {name: Version(pinned) for name, pinned in pins.items()}


@pytest.mark.parametrize("program", ["decodiloco", "replay"])
def test_every_command_has_its_help(program):
    app = importlib.import_module(f"{program}.cli").app
    for arguments in ([], *([name] for name in get_command(app).commands)):
        result = CliRunner().invoke(app, [*arguments, "--help"], catch_exceptions=False)
        assert result.exit_code == 0 and "Usage" in result.output, arguments


def test_the_first_run_trains_on_s3_and_is_retrained(tmp_path):
    run(tmp_path, "decodiloco", "init")
    with S3Server.start(tmp_path / "s3") as server:
        settings = "end.merges=12", "model.layers=1", "here.nats=nats://127.0.0.1:0"
        settings += f"here.store={server.url}/runs", f"here.store_endpoint={server.endpoint}"
        options = [f"--set={each}" for each in (*settings, "here.device=cpu")]
        up_and_verify(tmp_path, "--learners=2", "--page-port=0", *options, **server.environment())
        run(tmp_path, "replay", "retrain", "run", **server.environment())


def test_a_hugging_face_model_trains_on_two_ranks_and_is_exported(tmp_path):
    write_model(tmp_path / "model")
    (tmp_path / "a.jsonl").write_bytes(json_lines(numbered_texts(300)))
    training = {"data": str(tmp_path / "a.jsonl"), "lr": 0.01}
    settings = tiny(inner_steps=8, model={"from": str(tmp_path / "model")}, training=training)
    (tmp_path / "run.toml").write_text(to_toml({"run": settings}))

    options = "--learners=1", "--ranks=2", "--no-page", "--set=end.merges=8"
    up_and_verify(tmp_path, *options)
    run(tmp_path, "replay", "export", "run", "-o", "exported")


def test_an_adapter_trains_on_chats_and_is_exported(tmp_path):
    write_model(tmp_path / "model")
    template = "{% for turn in messages %}{{ turn.content }} <end> {% endfor %}"
    (tmp_path / "model/chat_template.jinja").write_text(template)
    records = (f'{{"prompt": "{number} 1 2", "completion": "7 8"}}\n' for number in range(300))
    (tmp_path / "a.jsonl").write_text("".join(records))
    run(tmp_path, "decodiloco", "init", "--model=model", "--data=a.jsonl", "--lora")

    up_and_verify(tmp_path, "--learners=1", "--no-page", "--set=training.lr=0.01")
    run(tmp_path, "replay", "export", "run", "-o", "adapter")
    run(tmp_path, "replay", "export", "run", "-o", "whole", "--merged")


def test_doctor_checks_the_cpu_where_there_is_no_gpu():
    command = [sys.executable, "-m", "decodiloco", "doctor", "--device"]
    hidden = os.environ | {"CUDA_VISIBLE_DEVICES": ""}

    done = subprocess.run(command, env=hidden, capture_output=True, text=True)

    assert done.returncode == 2, done.stderr
    assert "cpu copies: exact" in done.stdout
    assert "1 of 1 restarted; `verify` agrees" in done.stdout


def test_a_run_that_listens_ends(tmp_path):
    """It makes keys and a certificate, and starts the gateway."""
    (tmp_path / "run.toml").write_text(to_toml({"run": tiny(end={"merges": 8})}))
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"127.0.0.1:{probe.getsockname()[1]}"

    up_and_verify(tmp_path, "--learners=1", "--no-page", f"--listen={address}", f"--bind={address}")
