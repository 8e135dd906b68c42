"""`open -- COMMAND` and `learner -- COMMAND`, on servers that the user runs."""

import os
import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from streams.nats.server import NatsServer
from tests.contract.test_regions import hub_and_region
from tests.scripts.test_launcher import SCRIPT, succeeded
from tests.support.forked import ForkedProcess, decodiloco, json_output, replay
from tests.support.progress import Progress
from tests.tidy.repository import ROOT

pytestmark = pytest.mark.long

LOOP = ("--", *SCRIPT, "loop")


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Starts a command in an empty folder, with its output in NAME.log."""
    monkeypatch.chdir(tmp_path)
    with ExitStack() as stack:

        def start(name, *words, module="decodiloco.cli", env=None):
            process = ForkedProcess(module, *words, stdout=tmp_path / f"{name}.log", env=env)
            stack.callback(process.wait)
            stack.callback(process.terminate)
            return process

        yield start


@pytest.fixture
def _server(tmp_path):
    server = NatsServer.start(tmp_path / "server")
    write_config(tmp_path / "run.toml", server.url)
    yield
    server.stop()


def write_config(path, nats, run="", here=""):
    path.write_text(
        f'[run]\nname = "own"\nlearners_min = 2\ninner_steps = 12\n{run}\n[here]\nnats = "{nats}"\n'
        f'store = "file://{path.parent}/blobs"\ndisk = "{path.parent}/disks"\n{here}\n'
    )


def opened(*words):
    """What `open` says about the model."""
    done = decodiloco("open", *words)
    succeeded(done)
    return done.stderr


def text_of(name):
    return Path(name).read_text() if Path(name).exists() else ""


def wait_for(name, text, times=1):
    progress = Progress(f"{name} has {text!r}", 120)
    while text_of(name).count(text) < times:
        progress.check(None, text_of(name))
        progress.pause()


@pytest.mark.usefixtures("_server")
def test_two_learners_in_one_folder_have_one_main_learner_and_are_restarted(start):
    a = start("a", "learner", "--id", "a", *LOOP, "dies")
    wait_for("a.log", "waiting for the run to be created")
    created = opened(*LOOP)
    others = [start("syncer", "syncer", "--id", "s"), start("archive", "archive")]
    b = start("b", "learner", "--id", "b", *LOOP, "dies")

    assert [each.wait(200) for each in (a, b, *others)] == [0] * 4, text_of("b.log")
    assert "trains a script's model: Net with 129 parameters" in created
    assert "learner b was ended by SIGKILL; restarting" in text_of("b.log")
    assert text_of("main.txt") in ("a\n", "b\n")
    assert Path("a.safetensors").read_bytes() == Path("b.safetensors").read_bytes()
    assert "verified" in succeeded(decodiloco("verify", "--invariants"))


@pytest.mark.usefixtures("_server")
def test_another_learner_saves_the_files_of_a_main_learner_that_never_returns(start):
    succeeded(decodiloco("open", *LOOP))
    start("syncer", "syncer", "--id", "s")
    a = start("a", "learner", "--id", "a", *LOOP)
    wait_for("a.jsonl", "\n")
    b = start("b", "learner", "--id", "b", *LOOP)
    wait_for("b.jsonl", "\n", times=30)

    a.terminate()

    assert (a.wait(), b.wait(200)) == (130, 0), text_of("b.log")
    assert text_of("main.txt") == "b\n"


@pytest.mark.usefixtures("_server")
@pytest.mark.parametrize(
    ("given", "samples"),
    [((), 800), pytest.param(("--set", "end.tokens=3200"), 3200, marks=pytest.mark.exhaustive)],
)
def test_the_first_learner_corrects_a_length_that_open_has_estimated(start, given, samples):
    script = "--", sys.executable, "-m", "tests.scripts.brief"
    succeeded(decodiloco("open", *given, *script, "--gpus", 4))
    start("syncer", "syncer", "--id", "s")

    learners = [start(id_, "learner", "--id", id_, *script) for id_ in "ab"]

    assert [learner.wait(200) for learner in learners] == [0, 0]
    merged = json_output(replay("state", "run.toml", "--json"))["tokens"]
    assert 0.5 * samples < merged < 2 * samples  # the other length is four times off
    assert ("the run's length applies" in text_of("a.log") + text_of("b.log")) == bool(given)


@pytest.mark.usefixtures("_server")
@pytest.mark.advice("decodiloco open --")
def test_roles_that_a_script_does_not_need_end_quietly_and_open_compares_its_model(start):
    succeeded(decodiloco("open", *LOOP))
    broken = ("--", sys.executable, "-m", "no_such_script")

    assert "needs no evaluator" in succeeded(decodiloco("evaluator"))
    assert "no text to tokenize" in succeeded(decodiloco("tokenize"))
    assert "a script's model" in opened("--exist-ok", *LOOP)
    other = decodiloco("open", "--exist-ok", "--", sys.executable, "-m", "tests.scripts.brief")
    assert other.returncode == 3 and "was created for another model" in other.stdout
    assert "already exists" in decodiloco("open", *broken).stderr
    assert "add `-- COMMAND`" in decodiloco("learner", "--id", "a").stderr


@pytest.mark.usefixtures("_server")
def test_a_learner_that_is_stopped_while_it_waits_does_not_claim_to_have_finished(start):
    a = start("a", "learner", "--id", "a", *LOOP)
    wait_for("a.log", "waiting for the run to be created")

    a.terminate()

    assert a.wait() == 130


def test_a_script_that_starts_first_in_a_region_waits_for_the_hub_and_joins(start, tmp_path):
    with hub_and_region(tmp_path, is_secure=False) as sites:
        regions = 'regions = ["hub", "east"]'
        write_config(tmp_path / "run.toml", sites.hub.url, regions, 'region = "hub"')
        write_config(tmp_path / "east.toml", sites.east.url, regions, 'region = "east"')
        bare = {**os.environ, "DECODILOCO_RUN": "east.toml", "DECODILOCO_LEARNER": "a"}
        a = start("a", "loop", module="tests.scripts.tiny", env=bare)
        wait_for("a.log", "waiting for the run to be created")
        refused = decodiloco("open", "east.toml", *LOOP)
        succeeded(decodiloco("open", *LOOP))
        syncer = start("syncer", "syncer", "--id", "s")
        b = start("b", "learner", "east.toml", "--id", "b", *LOOP)

        assert [each.wait(200) for each in (a, b, syncer)] == [0] * 3, text_of("a.log")
        assert (refused.returncode, "created at the hub" in refused.stderr) == (2, True)
        assert "verified" in succeeded(decodiloco("verify"))


@pytest.mark.usefixtures("_server")
def test_a_script_in_a_run_of_the_built_in_model_fails_without_a_traceback(start):
    created = opened()
    command = [sys.executable, "-m", "decodiloco", "learner", "--id", "a", *LOOP]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}  # a fork would use no `excepthook`

    done = subprocess.run(command, env=environment, capture_output=True, text=True)

    assert "the built-in trainer's model" in created
    assert (done.returncode, "Traceback" in done.stdout) == (3, False)
    assert re.search(r"tiny.py:\d+: LayoutDiffers: .*another model", done.stdout), done.stdout
