"""The manual's commands parse, its settings exist, and `status` prints the lines that it quotes."""

from __future__ import annotations

import importlib
import re
import tomllib
from collections.abc import Iterator
from dataclasses import replace
from functools import cache
from itertools import takewhile
from typing import Any

import pytest
from typer.main import get_command

from decodiloco.monitor.status.watch import format_report
from streams.heartbeats import Heartbeat
from tests.support.documented_commands import BLOCK, DocumentedCommand, commands_in, manual_pages
from tests.tidy.repository import text_of
from tests.unit.commands.test_status_report import report_of, two_learners_one_answer


@cache
def commands_of(program: str) -> Any:
    return get_command(importlib.import_module(f"{program}.cli").app)


def fault_of(typed: DocumentedCommand) -> str | None:
    """Why this command line is not one that `--help` offers. Nothing is run."""
    program, name, *arguments = typed.words
    group = commands_of(program)
    context = group.context_class(group)
    if name.startswith("-"):
        is_known = name == "--help" or any(name in option.opts for option in group.params)
        return None if is_known else "no such option"
    command = group.get_command(context, name)
    if command is None or command.hidden:
        return "no such command"
    if command.context_settings.get("allow_extra_args"):  # decodiloco passes these on to replay
        return fault_of(replace(typed, line=typed.line.replace(program, "replay", 1)))
    offered = {
        spelling
        for option in command.params
        if not option.hidden
        for spelling in (*option.opts, *option.secondary_opts)
    }
    for word in takewhile("--".__ne__, arguments):  # the rest is a user's command
        if re.match(r"--?[a-z]", word) and word.partition("=")[0] not in {*offered, "--help"}:
            return f"no option {word}"
    if typed.is_complete:
        try:
            command.make_context(name, arguments, parent=context)
        except Exception as error:
            return f"{type(error).__name__}: {error}"
    return None


@pytest.mark.parametrize("page", manual_pages())
def test_every_command_of_a_page_parses_without_an_old_spelling(page):
    assert {typed.line: fault for typed in commands_in(page) if (fault := fault_of(typed))} == {}


@pytest.mark.parametrize(
    "line",
    ["replay follow r", "replay shwo", "decodiloco syncer --config r", "replay state r --merge x"],
)
def test_an_old_or_wrong_command_is_noticed(line):
    assert fault_of(DocumentedCommand("page", line, is_complete=True)) is not None


def test_the_commands_of_the_manual_are_found():
    assert sum(typed.is_complete for page in manual_pages() for typed in commands_in(page)) > 100


def keys_of(table: dict[str, Any], prefix: str = "") -> Iterator[str]:
    for key, value in table.items():
        yield from keys_of(value, f"{prefix}{key}.") if isinstance(value, dict) else [prefix + key]


@pytest.mark.parametrize("page", manual_pages())
def test_every_setting_in_an_example_is_in_the_reference(page):
    used = {
        key
        for language, block in BLOCK.findall(text_of(page))
        if language == "toml"
        for key in keys_of(tomllib.loads(block))
    }
    for typed in commands_in(page):
        for key in re.findall(r"^decodiloco .*?--set '?([\w.]+)=", typed.line):
            used.add(key if key.startswith(("run.", "here.")) else f"run.{key}")
    sections = re.split(r"^## \[(.+)\]$", text_of("docs/reference/config.md"), flags=re.MULTILINE)
    listed = {
        f"{table}.{key}"
        for table, rows in zip(sections[1::2], sections[2::2], strict=True)
        for key in re.findall(r"^\| `(\w+)`", rows, re.MULTILINE)
    }

    assert used - listed - {"run.key"} == set()  # `--set key=value` is a placeholder


def test_status_prints_the_lines_that_its_page_quotes():
    section = text_of("docs/how-to/status.md").partition("## A slow run")[2].partition("\n## ")[0]
    quoted = re.findall(r"^\| `([^`]+)` \|", section, re.MULTILINE)
    waiting = Heartbeat("learner", "a", {"waiting": "store"})
    report = report_of(two_learners_one_answer(), waiting)
    round_ = {"round": 17, "fragment": 2, "version": 6, "seconds": 40.0, "missed": ["b", "c"]}
    report |= {"leader": "syncer-1", "pace_seconds": 1.0, "round_seconds": 4.0, "share_merged": 0.6}
    report["rounds"][0] |= round_

    printed = "\n".join([*format_report(report), *format_report(report | {"leader": None})])

    assert len(quoted) > 5
    assert [line for line in quoted if line not in printed] == []
