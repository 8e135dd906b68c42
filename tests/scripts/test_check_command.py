"""`decodiloco up --check` names where a script differs from itself alone, and leaves no trace."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from decodiloco.config import parse_config
from decodiloco.launch.check.command import trial_tables
from tests.support.cases import sampled
from tests.support.forked import decodiloco

pytestmark = pytest.mark.long

EXAMPLES = Path(__file__).parents[2] / "examples/scripts"
BRIEF = "-m", "tests.scripts.brief"
MISTAKEN = "-m", "tests.scripts.mistaken"


@pytest.fixture(autouse=True)
def _in_a_project(tmp_path, monkeypatch):
    """It has a trained model, and modules that are named like our packages."""
    files = {"best.pt": "trained", "streams.py": "", "replay.py": ""}
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    monkeypatch.chdir(tmp_path)
    yield
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == files


def check(*words):
    """Its exit code, its report, and what it has printed besides."""
    command = "-m", "decodiloco", "up", "--check", "--json", "--", sys.executable, *words
    done = subprocess.run([sys.executable, "-B", *command], capture_output=True, text=True)
    return done.returncode, done.stdout and json.loads(done.stdout), done.stderr


def beginnings(report, *expected):
    """The warnings, each cut to the expected text that it begins with."""
    return sorted(next(filter(x.startswith, expected), x) for x in report["warnings"])


@pytest.mark.parametrize("options", sampled(["", "--consecutive"], ""))
def test_a_sound_script_has_no_warnings(options):
    status, report, printed = check(*MISTAKEN, *options.split())

    assert (status, report["warnings"]) == (0, []), printed
    assert [note.partition(",")[0] for note in report["notes"]] == [
        "a restart also resets `losses`"
    ]


def test_each_mistake_of_a_script_is_named_once():
    status, report, printed = check(*MISTAKEN, "--mistakes")

    expected = (
        "`best_weights` starts over after a restart",
        "`best` starts over after a restart",
        "`ema.updates` is a count of the script's own",
        "`ema` starts over after a restart",
        "`head` is trained, but is not part of the joined model",
        "`mean` is",
        "`noise` draws the same numbers in each learner",
        "`steps` is a count of the script's own",
        "a restart empties log.csv",
        "every learner writes best.pt (mistaken.py:",
        "in a run, last.pt (mistaken.py:",
        "mistaken.py:",
        "the learning rate at step",
        "the script changes its weights after `join`",
    )
    assert (status, beginnings(report, *expected)) == (1, [*expected]), printed


def test_a_failure_after_the_restart_is_shown_with_its_cause():
    status, _, printed = check(*MISTAKEN, "--dated")

    assert status == 3
    assert "FileNotFoundError" in printed.splitlines()[-1] and "the same folder" in printed


def test_a_warning_of_both_learners_is_listed_once():
    status, report, _ = check(*BRIEF, "--warns")

    [note] = report["notes"]
    assert (status, report["warnings"]) == (1, ["a finding"])
    assert note.startswith("the loop did not call `session.evaluate`")


def test_a_failure_of_any_learner_ends_the_check():
    status, _, printed = check(*BRIEF, "--fails", "b")

    assert status == 3 and "learner b: " in printed


def test_a_script_that_fails_alone_is_not_run_again():
    status, _, printed = check("-c", "1 / 0")

    assert status == 3 and printed.endswith("alone: ZeroDivisionError: division by zero\n")


SCRIPTS = "train.py --images 3000", "train_lightning.py --images 3000", "train_transformers.py"


@pytest.mark.parametrize("script", sampled(SCRIPTS, *SCRIPTS[1:]))
def test_an_example_has_no_warnings(script):
    name, *arguments = script.split()

    status, report, printed = check("-B", EXAMPLES / name, *arguments)

    assert (status, report) == (0, {"warnings": [], "notes": []}), printed


@pytest.mark.parametrize("words", [(), ("--dir", "kept", "--", "true")])
def test_a_check_needs_a_command_and_no_folder(words):
    assert "--check needs" in decodiloco("up", "--check", *words).stderr


def test_a_trial_has_none_of_the_real_runs_addresses():
    here = {"store": "file:///real", "nats": "nats://127.0.0.1:1", "disk": "real", "threads": 3}
    run = {"name": "real", "learners_min": 8, "end": {"tokens": 10**9}}

    tables = trial_tables(parse_config({"run": run, "here": here}, "test"), 2, alone_seconds=1)

    assert tables["here"] == {"threads": 3, "hang_seconds": 600}
    assert tables["run"]["learners_min"] == 2 and "end" not in tables["run"]
