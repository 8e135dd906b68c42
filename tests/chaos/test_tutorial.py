"""Runs the commands of the tutorials and how-to guides on a real demo and compares the output."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from decodiloco.launch.summary_text import summary_lines
from tests.support.documented_commands import commands_in
from tests.tidy.repository import ROOT, text_of

BLOCK = re.compile(r"^```console\n(.*?)^```$", re.MULTILINE | re.DOTALL)
STATUS = "echo $?"
FIRST_RUN = "docs/tutorial/first-run.md"
INCIDENT = "docs/tutorial/incident.md"
GUIDES = ("status", "watch", "verify", "export", "configure")
# The guides speak of longer runs than the test's demo, and of files that a reader would have.
ON_THE_DEMO = {
    r"\bRUN\b|runs/two": "runs/demo",
    r"backup/run\.tape|runs/one": "runs/demo/run.tape",
    r"--merge \d+": "--merge 12",
}
# These need a live run, or take as long as the demo.
SKIPPED = re.compile(r"decodiloco (status|exporter|track|up)|--follow| watch \S+$|replay retrain")


@dataclass(frozen=True)
class TutorialCommand:
    """One command of the page, and the lines that must be among what it prints, in order."""

    command: str
    shown: tuple[str, ...]


def typed_in(page: str) -> Iterator[TutorialCommand]:
    for block in BLOCK.findall(page):
        for part in re.split(r"^\$ ", block, flags=re.MULTILINE)[1:]:
            command, *shown = part.splitlines()
            yield TutorialCommand(command, tuple(shown))


def pattern(shown: str) -> re.Pattern[str]:
    """Converts an expected line to a pattern: `...` matches anything, and spacing is ignored."""
    parts = [r"\s+".join(map(re.escape, part.split())) for part in shown.split("...")]
    return re.compile(r"\s*" + r".*".join(parts).replace(r".*\s+", ".*") + r"\s*")


def missing(shown: tuple[str, ...], printed: str) -> str | None:
    """The first shown line that is not printed after those before it."""
    lines = iter(printed.splitlines())
    for each in shown:
        if not any(pattern(each).fullmatch(line) for line in lines):
            return each
    return None


def run_in(folder: Path, line: str, seconds: float = 120) -> subprocess.CompletedProcess[str]:
    """Runs a line in a shell that finds this environment's programs."""
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    return subprocess.run(
        ["bash", "-c", line],
        cwd=folder,
        env={**os.environ, "PATH": path, "OMP_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
        timeout=seconds,
    )


def masked(line: str) -> str:
    """The line without its numbers, digests and alignment."""
    return " ".join(re.sub(r"\b[0-9a-f]{16}\b|\d[\d,.]*", "N", line).split())


@pytest.mark.long
@pytest.mark.parametrize("page", [FIRST_RUN, *(f"docs/how-to/{name}.md" for name in GUIDES)])
def test_the_commands_of_a_guide_succeed_on_a_finished_demo(page, finished_demo, tmp_path):
    shutil.copytree(finished_demo, tmp_path / "runs" / "demo")
    config = tmp_path / "runs/demo/run.toml"  # it names the store of the original
    config.write_text(config.read_text().replace(str(finished_demo), str(config.parent)))
    with_output = {typed.command for typed in typed_in(text_of(page))}  # these have their own test
    lines = [typed.line for typed in commands_in(page) if typed.is_complete]
    lines = [line for line in lines if not any(line in command for command in with_output)]
    for placeholder, value in ON_THE_DEMO.items():
        lines = [re.sub(placeholder, value, line) for line in lines]
    lines = [line for line in dict.fromkeys(lines) if not SKIPPED.search(line)]
    assert lines

    for line in lines:
        done = run_in(tmp_path, line)
        assert done.returncode == 0, f"$ {line}\n{done.stdout}{done.stderr}"


@pytest.mark.long
def test_the_first_tutorial_quotes_the_summary_of_a_demo(finished_demo):
    page = text_of(FIRST_RUN)
    quoted = page[page.index("3 learners trained") :].partition("```")[0].splitlines()
    summary = json.loads((finished_demo / "summary.json").read_text()) | {
        "dir": "runs/demo",
        "learner_steps": dict.fromkeys("abc", 1),
        "refused": 0,  # an offer may cross the closing of a window
        "kills": 2,
        "struck": [{"target": target, "step": 1} for target in ("c", "syncer-1")],
        "takeover_seconds": 2.0,
        "outages": [{"syncer": "syncer-1", "learners_stepped": dict.fromkeys("ab", 1)}],
    }

    printed = summary_lines(summary)

    assert {masked(line) for line in quoted} - {masked(line) for line in printed} == set()


@pytest.mark.long
def test_every_line_of_the_tutorial_does_what_the_page_says(finished_demo, tmp_path):
    shutil.copytree(finished_demo, tmp_path / "runs" / "demo")
    commands = list(typed_in(text_of(FIRST_RUN)))
    assert len(commands) > 12
    functions = "".join(f"{typed.command}; " for typed in commands if "() {" in typed.command)

    code = 0
    for number, typed in enumerate(commands):
        prints_status = typed.command == STATUS
        is_followed = number + 1 < len(commands) and commands[number + 1].command == STATUS
        done = run_in(tmp_path, f"{functions}(exit {code}); {typed.command}")
        output = f"$ {typed.command}\n{done.stdout}{done.stderr}"
        assert "Traceback" not in output, output
        assert prints_status or is_followed or done.returncode == 0, output
        gone = missing(typed.shown, done.stdout)
        assert gone is None, f"not printed: {gone}\n{output}"
        code = done.returncode


@pytest.mark.long
@pytest.mark.exhaustive
@pytest.mark.timeout(1200)
def test_the_incident_of_the_tutorial_is_found_replayed_and_fixed(tmp_path):
    shutil.copy(ROOT / "examples/scripts/incident.py", tmp_path / "train.py")
    first = next(typed_in(text_of(INCIDENT)))
    outputs = [run_in(tmp_path, first.command, 300)]
    [clean_merge] = re.findall(r"^WARNING.* last clean merge is (\d+)", outputs[0].stdout, re.M)
    commands = list(typed_in(text_of(INCIDENT).replace("70", clean_merge)))

    outputs += [run_in(tmp_path, typed.command, 300) for typed in commands[1:]]

    for typed, done in zip(commands, outputs, strict=True):
        output = f"$ {typed.command}\n{done.stdout}{done.stderr}"
        assert (done.returncode, missing(typed.shown, done.stdout)) == (0, None), output
        assert "RuntimeWarning" not in output
    assert "WARNING" not in outputs[-1].stdout
