"""`decodiloco.is_main` and `decodiloco.main_folder`, in processes that have not joined."""

import os
import subprocess
import sys
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import pytest

from decodiloco.launch.own_lines import last_lines_values, own_lines_notes
from decodiloco.session.weights import siblings
from tests.tidy.repository import ROOT

SIBLING = {"DECODILOCO_ROLE": "sibling"}
LAUNCHED = {"DECODILOCO_STAGE_FILE": "learner.stage"}


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def start(expression, variables):
    code = f"import decodiloco as d, sys; print({expression}); assert 'torch' not in sys.modules"
    environment = os.environ | variables | {"PYTHONPATH": str(ROOT)}
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return subprocess.Popen([sys.executable, "-c", code], env=environment, text=True, **pipes)


def output_of(process):
    return process.communicate(timeout=60)[0].strip()


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({}, "True"),
        (SIBLING, "False"),
        ({"RANK": "0", "LOCAL_RANK": "0"}, "True"),
        ({"RANK": "2", "LOCAL_RANK": "0"}, "False"),
    ],
)
def test_the_role_is_known_without_torch(variables, expected):
    assert output_of(start("d.is_main()", variables)) == expected


def test_siblings_and_a_restarted_main_learner_get_the_first_folder():
    sibling = start("d.main_folder('of-b')", LAUNCHED | SIBLING)
    main = output_of(start("d.main_folder('first')", LAUNCHED))
    restarted = output_of(start("d.main_folder('second') and d.main_folder()", LAUNCHED))

    assert [output_of(sibling), main, restarted] == [str(Path("first").resolve())] * 3


def test_alone_it_is_the_scripts_own_folder_and_a_second_one_is_refused():
    assert output_of(start("d.main_folder()", {})) == str(Path.cwd())
    assert "call it once" in output_of(start("d.main_folder('x'), d.main_folder('y')", {}))


def test_the_summary_says_how_to_skip_last_lines_only_if_they_are_long():
    done = {"a": Counter(), "b": Counter(["last_lines:4.2"]), "c": Counter(["last_lines:0.1"])}

    assert own_lines_notes(last_lines_values(done)) == [
        "b repeated the script's lines after the training, for up to 4 s; to skip that, put them "
        "below `if decodiloco.is_main():`"
    ]


def test_an_evaluation_of_the_final_model_is_not_among_the_last_lines(monkeypatch):
    for name, value in (LAUNCHED | SIBLING).items():
        monkeypatch.setenv(name, value)
    clock = SimpleNamespace(monotonic=iter([100.0, 101.0, 161.0, 162.0]).__next__)
    monkeypatch.setattr(siblings, "time", clock)
    locks = siblings.FileLocks()

    locks.take(siblings.LAST_LINES)
    with locks.evaluating():
        pass
    locks.end(siblings.LAST_LINES)

    assert "last_lines:2.0" in Path("learner.stage").read_text().split()
