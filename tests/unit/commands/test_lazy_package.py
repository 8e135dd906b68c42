"""Packages and commands import only what they need."""

import sys

import pytest

import decodiloco
from tests.tidy.programs import output_of
from tests.tidy.repository import ROOT

HEAVY = ("torch", "nats", "numpy", "pydantic")
HEAVIEST = ("torch", "numba", "llvmlite", "sympy", "botocore", "aiobotocore", "s3fs", "matplotlib")
TAPE = str(ROOT / "tests/golden/tapes/live.tape")
ROLES = (
    "decodiloco.syncer.service", "decodiloco.connect.archiver",
    "decodiloco.monitor.metrics.exporter",
    "decodiloco.launch.demo", "decodiloco.launch.built_in",
    "decodiloco.monitor.status.watch", "decodiloco.connect.close",
    "decodiloco.connect.backends", "replay.tape.recording", "replay.tape.live_reader",
    "replay.tables.printing", "replay.state.rebuild",
)  # fmt: skip


def imported_by(program, modules):
    """Which of `modules` the program imports in a fresh interpreter."""
    output = output_of(sys.executable, "-c", f"import sys\n{program}\nprint('\\n', *sys.modules)")
    return sorted(set(modules) & set(output.splitlines()[-1].split()))


@pytest.mark.parametrize(
    ("program", "unwanted"),
    [
        ("import streams, decodiloco, replay", (*HEAVY, "s3fs")),
        ("import decodiloco.cli", (*HEAVY, "rich", "s3fs")),
        ("import decodiloco; decodiloco.merge.merge_tensor", HEAVIEST),
        (f"import {', '.join(ROLES)}", HEAVIEST),
    ],
    ids=["packages", "cli", "merge", "roles that do not train"],
)
def test_an_import_loads_no_more_than_it_needs(program, unwanted):
    assert imported_by(program, unwanted) == []


def test_open_run_stays_a_function_after_its_module_is_imported():
    from decodiloco.open_run import open_run

    assert decodiloco.open_run is open_run and callable(decodiloco.join)


def test_an_unknown_name_is_an_attribute_error():
    with pytest.raises(AttributeError, match="module 'decodiloco' has no attribute 'epoch'"):
        _ = decodiloco.epoch


@pytest.mark.parametrize(
    ("command", "arguments", "unwanted"),
    [
        ("decodiloco", ["--help"], (*HEAVIEST, *HEAVY, "asyncio")),
        ("replay", ["--help"], (*HEAVIEST, *HEAVY, "asyncio")),
        ("replay", ["show", TAPE], (*HEAVIEST, "numpy", "nats", "asyncio", "decodiloco.config")),
        ("replay", ["diff", TAPE, TAPE], (*HEAVIEST, "nats")),
    ],
)
def test_a_command_loads_no_more_than_it_needs(command, arguments, unwanted):
    program = (
        f"import sys, {command}.cli\n"
        f"sys.argv = {[command, *arguments]}\n"
        f"try:\n    {command}.cli.main()\n"
        "except SystemExit as ended:\n    assert not ended.code, ended.code\n"
    )
    assert imported_by(program, unwanted) == []


@pytest.mark.long
def test_building_the_model_does_not_load_the_torch_compiler():
    program = (
        "from decodiloco.config import ModelConfig\n"
        "from decodiloco.training.gpt import build_gpt\n"
        "build_gpt(ModelConfig())"
    )
    assert imported_by(program, ("torch._dynamo", "sympy")) == []
