"""How the launcher starts a user's command, and what it does when one of its learners fails.

The scripts are real processes that only mark their stages, so they need no torch.
"""

import asyncio
import io
import os
import sys
import time
from collections import Counter
from pathlib import Path

import pytest

from decodiloco.launch import supervisor as supervisor_module
from decodiloco.launch.display import Display
from decodiloco.launch.scripts import (
    ScriptLearners,
    ending_of,
    script_process,
)
from decodiloco.launch.supervisor import Supervisor
from decodiloco.process.launch import Launch
from decodiloco.process.signals import first_error

PREAMBLE = """
import os, sys, threading
from pathlib import Path
ID = os.environ["DECODILOCO_LEARNER"]

def note(text):
    with open("notes", "a") as file:
        print(ID, text, file=file)

def mark(*stages):
    with open(os.environ["DECODILOCO_STAGE_FILE"], "a") as file:
        print(*stages, file=file)

def await_note(text, count=1):
    while Path("notes").read_text().count(text) < count:
        threading.Event().wait(0.01)

def train():
    mark("joined", "stepped", "steady")

note("starts")
"""


@pytest.fixture(autouse=True)
def _quickly_in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(supervisor_module, "RESTART_PAUSE_SECONDS", 0.001)
    Path("logs").mkdir()


def launch(source, ids="ab", command=("train.py",), has_trained_earlier=False):
    """Returns what was printed, who was given up, and the error that ended it all."""
    Path("train.py").write_text(source)
    out, error = io.StringIO(), None
    display = Display(out, time.monotonic, is_for_script=True)
    roles = {id_: "" if id_ == "a" else "sibling" for id_ in ids}
    launches = [Launch("run.toml", id_, role=role) for id_, role in roles.items()]
    specs = [script_process((sys.executable, *command), each, Path(), {}) for each in launches]
    scripts = ScriptLearners(specs, Supervisor(Path(), display.note), display)
    scripts.has_trained_earlier = has_trained_earlier

    async def run():
        try:
            await asyncio.wait_for(scripts.run(), 60)
        finally:
            await scripts.stop()

    try:
        asyncio.run(run())
    except Exception as failure:
        error = first_error(failure) if isinstance(failure, ExceptionGroup) else failure
    return out.getvalue(), [*scripts.given_up], error


def notes():
    return Path("notes").read_text().splitlines()


@pytest.mark.parametrize("failure", ["sys.exit(2)", "train(); 1 / 0", "sys.exit(0)"])
def test_a_learner_that_fails_at_every_start_is_given_up_alone(failure):
    printed, given_up, error = launch(
        f"{PREAMBLE}\nif ID == 'b': {failure}\ntrain(); await_note('b starts', 6); note('ends')",
        "abc",
    )

    assert (given_up, error) == (["b"], None)
    assert "WARNING: learner b will not be restarted after 6 failures in a row" in printed
    assert Counter(notes()) == {"b starts": 6} | dict.fromkeys(
        ["a starts", "a ends", "c starts", "c ends"], 1
    )


@pytest.mark.parametrize("code", [1, 2])
@pytest.mark.parametrize(("stages", "starts"), [((), "a"), (("joined", "stepped"), "ab")])
def test_a_script_that_trains_nowhere_ends_with_our_code_and_is_not_restarted(code, stages, starts):
    waits = "await_note('b starts')" if stages else ""

    _, given_up, error = launch(f"{PREAMBLE}\nmark(*{stages}); {waits}\nsys.exit({code})")

    assert (given_up, error.exit_code) == ([], 3)
    assert f"train.py` ended with exit code {code}" in str(error)
    assert notes() == [f"{id_} starts" for id_ in starts]


@pytest.mark.parametrize("failing", ["a", "b"])
def test_a_restart_of_the_main_learner_says_what_its_files_may_miss(failing):
    printed, _, error = launch(
        f"{PREAMBLE}\ntrain()\nif ID == '{failing}' and not Path('failed').exists():\n"
        "    Path('failed').touch(); 1 / 0"
    )

    assert error is None
    assert ("may miss the best model" in printed) == (failing == "a")


def test_a_failure_while_saving_lets_the_others_save_first():
    _, _, error = launch(
        f"{PREAMBLE}\ntrain(); mark('finished')\n"
        "if ID == 'a': note('fails'); 1 / 0\n"
        "await_note('a fails'); threading.Event().wait(0.5); note('has saved')"
    )

    assert "after the run's end" in str(error) and "b has saved" in notes()


@pytest.mark.parametrize(
    ("status", "stages", "ending"),
    [
        (0, "joined", "done"),
        (0, "", "unjoined"),
        (0, "joined preempted", "interrupted"),
        (3, "joined hung", "interrupted"),
        (0, "joined hung joined finished", "done"),
        (-9, "", "interrupted"),
        (137, "joined", "interrupted"),
        (2, "joined stepped steady", "interrupted"),
        (1, "stepped stepped left", "interrupted"),
        (1, "stepped stepped left left", "early"),
        (1, "joined stepped steady refused", "final"),
        (1, "joined stepped steady debugged", "final"),
        (1, "joined stepped steady finished", "late"),
    ],
)
def test_stages_and_not_exit_codes_tell_how_an_attempt_ended(status, stages, ending):
    assert ending_of(status, Counter(stages.split())) == ending


def test_a_single_learner_gets_the_input_and_shows_the_debuggers_prompt():
    reading, writing = os.pipe()
    os.write(writing, b"p 6 * 7\nc\n")
    own = os.dup(0)
    os.dup2(reading, 0)
    try:
        printed, _, error = launch(f"{PREAMBLE}\ntrain()\nbreakpoint()\nprint('on')", "a")
    finally:
        os.dup2(own, 0)
        for each in (reading, writing, own):
            os.close(each)

    assert error is None and "(Pdb) 42" in printed and printed.endswith("on\n")


def test_a_failure_while_saving_counts_after_an_earlier_restart_too():
    _, given_up, error = launch(
        f"{PREAMBLE}\ntrain()\nif Path('notes').read_text().count('starts') > 1: mark('finished')"
        "\n1 / 0",
        "a",
    )

    assert not given_up and "start again to get the final model" in str(error)


def test_a_run_with_merges_continues_although_its_first_learner_is_broken():
    source = f"{PREAMBLE}\nassert ID != 'a'\ntrain(); await_note('a starts', 6)"

    _, given_up, error = launch(source, has_trained_earlier=True)

    assert (given_up, error) == (["a"], None)
