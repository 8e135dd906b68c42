"""Runs `decodiloco` and `replay` in the test's process, which saves their import time."""

from __future__ import annotations

import sys
import traceback
from typing import NamedTuple

import pytest
import structlog

import decodiloco.cli
import replay.cli

MAINS = {"decodiloco": decodiloco.cli.main, "replay": replay.cli.main}


class CommandOutput(NamedTuple):
    code: int
    lines: list[str]
    stderr: str


class InProcessCli:
    """`last_traceback` is the exception chain with which the last command exited."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> None:
        self._monkeypatch, self._capfd = monkeypatch, capfd
        self.last_traceback = ""

    def __call__(self, program: str, *arguments: object) -> CommandOutput:
        self._monkeypatch.setattr(sys, "argv", [program, *map(str, arguments)])
        self._capfd.readouterr()
        try:
            with pytest.raises(SystemExit) as caught:
                MAINS[program]()
        finally:
            structlog.reset_defaults()
        self.last_traceback = "".join(traceback.format_exception(caught.value))
        stdout, stderr = self._capfd.readouterr()
        assert "Traceback" not in stderr, stderr
        return CommandOutput(caught.value.code, stdout.splitlines(), stderr)
