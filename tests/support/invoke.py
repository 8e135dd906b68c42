"""Runs a Typer app in-process. Exceptions propagate, and the exit code must be 0."""

from __future__ import annotations

import json

from typer.testing import CliRunner


def invoke(app, *arguments) -> str:
    result = CliRunner().invoke(app, list(map(str, arguments)), catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


def invoke_json(app, *arguments) -> dict:
    return json.loads(invoke(app, *arguments, "--json").splitlines()[-1])
