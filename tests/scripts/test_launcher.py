"""`decodiloco up -- COMMAND` with real servers and processes."""

import json
import re
import shlex
import socket
import sys
from collections import Counter
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from replay import open_tape
from streams.access.invitation import read_invitation
from streams.events import EvaluationReported, FragmentMerged, RunClosed
from tests.scripts import tiny
from tests.support.forked import ForkedProcess, decodiloco
from tests.support.progress import Progress

pytestmark = pytest.mark.long

SCRIPT = (sys.executable, "-m", "tests.scripts.tiny")
QUICK = ("--syncers", 1, "--no-page", "--set", "inner_steps=12")


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def up(*words, learners=2, options=()):
    return decodiloco(
        "up", "--learners", learners, *QUICK, *options, "--", *SCRIPT, *words, timeout=300
    )


def succeeded(done):
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def run_printed(pattern, text):
    return succeeded(decodiloco(*shlex.split(re.search(f"decodiloco ({pattern}.*)", text)[1])))


def steps_of(learner):
    return [json.loads(line) for line in Path(f"{learner}.jsonl").read_text().splitlines()]


def events_of(kind, run="script"):
    return [
        each.event for each in open_tape(f"runs/{run}/run.tape") if isinstance(each.event, kind)
    ]


def assert_all_saved_the_final_model():
    succeeded(decodiloco("export", "-o", "final"))
    final, model = load_file("final/model.safetensors"), tiny.Net().eval()
    for learner in "ab":
        torch.testing.assert_close(load_file(f"{learner}.safetensors"), final, rtol=0, atol=0)
    model.load_state_dict(final)
    last, [closed] = events_of(EvaluationReported)[-1], events_of(RunClosed)
    assert (last.step, last.loss) == (closed.step, pytest.approx(tiny.held_out_loss(model), 1e-4))
    assert "agreed" in succeeded(decodiloco("verify", "--invariants"))


@pytest.mark.parametrize("style", ["transformers", "lightning"])
def test_two_trainers_share_three_epochs_and_save_the_same_model(style):
    output = succeeded(up(style))

    a, b = steps_of("a"), steps_of("b")
    seen = Counter(sample for samples, _ in a + b for sample in samples)
    assert tiny.STEPS <= len(a + b) < 1.15 * tiny.STEPS
    assert min(len(a), len(b)) > 0.35 * tiny.STEPS
    assert sum(min(3, count) for count in seen.values()) > 0.9 * 3 * tiny.SAMPLES
    assert max(a[-1][1], b[-1][1]) < 0.03 * tiny.RATE
    assert "decodiloco: " not in output
    assert_all_saved_the_final_model()


@pytest.mark.advice("decodiloco up -- ...")
def test_a_killed_loop_is_restarted_and_the_printed_commands_train_on():
    output = succeeded(up("loop", "dies", "--debug"))

    assert "learner-b was ended by SIGKILL; restarting" in output
    assert_all_saved_the_final_model()
    forked = run_printed("fork", output)
    refusal = decodiloco("up", "runs/script-2")
    assert refusal.returncode == 2
    assert all(each.endswith("loop dies --debug\n") for each in (forked, refusal.stderr))
    before = len(steps_of("a"))
    longer = run_printed("up", forked)
    assert "would train 2,400 tokens, but run script-2 ends after 4,800 tokens" in longer
    assert 0.35 * tiny.RATE < steps_of("a")[before + 2][1] < 0.5 * tiny.RATE
    assert events_of(RunClosed, "script-2")[0].tokens >= 4800


def test_a_failing_script_shows_one_traceback_and_its_mended_version_may_stop_early():
    failed = up("loop", "raises")

    assert (failed.returncode, failed.stdout.count("Traceback")) == (3, 1)
    assert "[a] AssertionError: a mistake in the script" in failed.stdout
    assert not Path("runs/script/processes.json").exists()
    output = succeeded(up("loop", "stops", learners=1, options=("--set", "times.lost_seconds=5")))
    assert "the script stops at 20% of the run" in output
    assert [each.reason for each in events_of(RunClosed)] == ["asked"]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("--", sys.executable, "-m", "platform"), "ended without joining the run"),
        (("--", "train.py", "--lr", "1"), "write `-- python train.py --lr 1`"),
        (("--", "A=1", "python"), "write `-- env A=1 python`"),
        (("python", "train.py"), "put `--` before your command"),
        (("--ranks", 2, "--", *SCRIPT), "torchrun --nproc-per-node"),
        (("--", "other.toml"), "config other.toml: No such file"),
    ],
)
def test_a_wrong_command_is_refused_with_advice(words, message):
    done = decodiloco("up", *words)

    assert done.returncode == 2 and message in done.stderr, done.stderr


@pytest.mark.advice("decodiloco join --")
def test_a_host_without_learners_serves_a_guests_script_whose_rate_and_end_can_be_set(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    options = ("--learners", 0, "--listen", address, "--bind", address, *QUICK)
    host = ForkedProcess(
        "decodiloco.cli", "up", *options, "--", *SCRIPT, "loop", stdout=tmp_path / "log"
    )
    try:
        progress = Progress("the syncer leads")
        while "leads" not in (log := Path("log").read_text()):
            progress.check(None, log)
            progress.pause()
        succeeded(decodiloco("set", "runs/script", "end.tokens=800", "training.lr=1e-9"))
        invited = succeeded(decodiloco("invite", "home"))
        without_script = decodiloco("join", "home.invite")

        run_printed("join", invited)

        assert host.wait(120) == 0
    finally:
        host.terminate()
        host.wait()
    assert "trains the model of a script (Net)" in without_script.stderr
    assert "tiny" not in str(read_invitation("home.invite"))
    assert 100 <= len(steps_of("home")) < 125
    assert events_of(EvaluationReported)[-1].step == events_of(RunClosed)[0].step
    norms = [each.outer_gradient_norm for each in events_of(FragmentMerged)]
    assert max(norms[-8:]) < 1e-5
