"""`decodiloco up --check` lists warnings, and leaves no run."""

import sys
from pathlib import Path

import pytest

from decodiloco.config import parse_config
from decodiloco.launch.check import trial_config
from tests.support.forked import decodiloco, json_output

pytestmark = pytest.mark.long

BRIEF = ("--", sys.executable, "-m", "tests.scripts.brief")


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_a_sound_script_has_no_warnings_and_leaves_no_run():
    done = decodiloco("up", "--check", *BRIEF)

    assert done.returncode == 0, done.stdout + done.stderr
    assert "learner b joined" in done.stdout and "may write" in done.stdout
    assert done.stdout.endswith("The check gave no warnings.\n")
    assert [path for path in Path().rglob("*") if path.is_file()] == []


def test_a_warning_of_both_learners_is_listed_once():
    done = decodiloco("up", "--check", "--json", *BRIEF, "--warns")

    assert json_output(done, exit_code=1) == {"warnings": ["a finding"]}


def test_a_failure_of_any_learner_ends_the_check():
    done = decodiloco("up", "--check", *BRIEF, "--fails", "b")

    assert done.returncode == 3 and "learner b: " in done.stderr


@pytest.mark.parametrize("words", [(), ("--dir", "kept", *BRIEF)])
def test_a_check_needs_a_command_and_no_folder(words):
    assert "--check needs" in decodiloco("up", "--check", *words).stderr


def test_a_trial_has_none_of_the_real_runs_addresses(tmp_path):
    here = {"store": "file:///real", "nats": "nats://127.0.0.1:1", "disk": "real", "threads": 3}
    real = parse_config({"run": {"name": "real", "learners_min": 8}, "here": here}, "test")

    trial = trial_config(real, tmp_path, learners=2)

    assert trial.run.learners_min == 2
    assert trial.here.model_dump(exclude_unset=True) == {
        "store": (tmp_path / "store").as_uri(),
        "nats": "nats://127.0.0.1:0",
        "threads": 3,
    }
