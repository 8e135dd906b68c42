"""Both programs end through one `main`: a crash never looks like data that differs."""

import sys

import pytest
import typer

import decodiloco.cli
import replay.cli
from streams.errors import UsageError


@pytest.mark.parametrize("program", [decodiloco.cli, replay.cli])
@pytest.mark.parametrize(
    ("error", "options", "code", "has_traceback"),
    [
        (ZeroDivisionError("a bug"), [], 3, True),
        (UsageError("no such run"), [], 2, False),
        (UsageError("no such run"), ["--debug"], 2, True),
    ],
)
def test_an_error_sets_the_exit_code(
    program, error, options, code, has_traceback, monkeypatch, capsys
):
    def fail():
        raise error

    command = typer.models.CommandInfo("fail", callback=fail)
    monkeypatch.setattr(program.app, "registered_commands", [command])
    monkeypatch.setattr(sys, "argv", ["program", "fail", *options])

    with pytest.raises(SystemExit) as ended:
        program.main()

    printed = capsys.readouterr().err
    assert (ended.value.code, "Traceback" in printed) == (code, has_traceback)
    assert str(error) in printed
