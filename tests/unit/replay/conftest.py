"""Recorded runs, and the `replay` command in this process."""

import json
import socket
from typing import NamedTuple

import pytest

from replay.cli import main
from tests.support.forged_tapes import saved_run, tape_path


class CommandOutput(NamedTuple):
    returncode: int
    stdout: str
    stderr: str

    def json(self):
        return json.loads(self.stdout.splitlines()[-1])


@pytest.fixture(scope="session")
def run(tmp_path_factory):
    """An intact run, shared by all tests."""
    return saved_run(tmp_path_factory.mktemp("run"))


@pytest.fixture(scope="session")
def tape(run):
    return tape_path(run)


@pytest.fixture
def own_run(tmp_path):
    """A run in `tmp_path` that the test may damage."""
    return saved_run(tmp_path)


@pytest.fixture
def replay(monkeypatch, capsys):
    def call(*arguments):
        monkeypatch.setattr("sys.argv", ["replay", *map(str, arguments)])
        with pytest.raises(SystemExit) as caught:
            main()
        return CommandOutput(caught.value.code, *capsys.readouterr())

    return call


@pytest.fixture
def dead_url(monkeypatch):
    """A NATS URL that refuses connections: its port is reserved, and nothing listens."""
    monkeypatch.setattr("streams.nats.reconnecting_link.FIRST_CONNECT_SECONDS", 0.05)
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"nats://127.0.0.1:{reserved.getsockname()[1]}"
