"""`decodiloco up -- COMMAND` with real servers and processes."""

import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from decodiloco.process.resources import usable_cores
from decodiloco.store.keys import manifests_of
from replay import open_tape
from streams.access.invitation import read_invitation
from streams.events import EvaluationReported, FragmentMerged, LearnerLeft, RunClosed
from streams.framing import SEAL_BYTES
from tests.chaos.cluster import supervised_pids
from tests.scripts import tiny
from tests.support.forked import ForkedProcess, decodiloco, json_output
from tests.support.progress import Progress
from tests.tidy.repository import ROOT

pytestmark = pytest.mark.long

SCRIPT = (sys.executable, "-m", "tests.scripts.tiny")
QUICK = ("--syncers", 1, "--no-page", "--set", "inner_steps=12")
TOGETHER = ("--set", "learners_min=2")  # so the first does not train alone for a moment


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
    assert "verified" in succeeded(decodiloco("verify", "--invariants"))


@pytest.mark.parametrize("style", ["transformers", "lightning"])
def test_two_trainers_share_three_epochs_and_save_the_same_model(style):
    output = succeeded(up(style))

    a, b = steps_of("a"), steps_of("b")
    seen = Counter(sample for samples, _ in a + b for sample in samples)
    assert tiny.STEPS <= len(a + b) < 1.15 * tiny.STEPS
    assert min(len(a), len(b)) > 0.35 * tiny.STEPS
    assert sum(min(3, count) for count in seen.values()) > 0.9 * 3 * tiny.SAMPLES
    assert max(a[-1][1], b[-1][1]) < 0.03 * tiny.RATE
    logs = [each.read_text() for each in Path().rglob("learner-?.log")]
    assert logs and "decodiloco: " not in "".join([output, *logs])
    assert re.search("the whole batch, .* can raise the loss .* pass split_batches=True", output)
    assert (
        re.findall(r"fenc|isotropic|held-out|tokens\b(?!=)|K = |\br\d+ f\d|replay ", output) == []
    )
    assert_all_saved_the_final_model()


def test_two_trainers_divide_their_accumulation_and_say_so():
    options = "--set", "outer.method=nesterov", *TOGETHER
    output = succeeded(up("transformers", "accumulates", options=options))

    assert "learners a, b each take 1 of 2 accumulated batches, and all of the" in output
    assert "training took" in output
    assert f"2 learners trained the script to step {tiny.STEPS // 2}\n" in output
    assert output.count("[a] {'eval_loss'") == tiny.EPOCHS
    assert Path(f"out/checkpoint-{tiny.STEPS // 2}").is_dir()
    assert_all_saved_the_final_model()


@pytest.mark.advice("decodiloco up -- ...")
def test_a_killed_loop_is_restarted_and_the_printed_commands_train_on():
    output = succeeded(up("loop", "dies", "--debug", options=TOGETHER))

    assert "learner b was ended by SIGKILL; restarting" in output
    assert_all_saved_the_final_model()
    forked = run_printed("fork", output)
    refusal = decodiloco("up", "runs/script-2")
    assert refusal.returncode == 2
    assert all(each.endswith("loop dies --debug\n") for each in (forked, refusal.stderr))
    before = len(steps_of("a"))
    longer = run_printed("up", forked)
    assert "would train 3 epochs, but run script-2 ends after about 6 epochs" in longer
    assert 0.35 * tiny.RATE < steps_of("a")[before + 2][1] < 0.5 * tiny.RATE
    assert events_of(RunClosed, "script-2")[0].tokens >= 4800


@pytest.mark.advice("decodiloco retain --shrink", "decodiloco verify", "decodiloco export -o")
@pytest.mark.advice("decodiloco export --merge -o")
def test_a_run_finishes_without_a_learner_that_never_starts_and_can_be_shrunk():
    output = succeeded(up("loop", "broken", learners=3))

    assert "WARNING: learner b will not be restarted" in output and "logs/learner-b.log" in output
    assert "the run's final model" in output and "the same model" not in output
    assert len(steps_of("a") + steps_of("c")) >= tiny.STEPS
    assert "verified" in succeeded(decodiloco("verify", "runs/script"))
    succeeded(decodiloco("export", "runs/script", "--best", "-o", "best"))

    assert "pins recorded" in succeeded(decodiloco("retain", "runs/script", "--pin", "1"))
    shrunk = json_output(decodiloco("retain", "runs/script", "--shrink", "--json"))

    assert shrunk["states"][0][1] >= 1
    assert json.loads(Path("runs/script/summary.json").read_text())["states"] == shrunk["states"]
    assert shrunk["folder_bytes"] < shrunk["folder_bytes_before"]
    fragments, store = len(events_of(RunClosed)[0].versions), Path("runs/script/store/script")
    tensors = [x for kind in ("delta", "global", "outer") for x in (store / kind).rglob("[!0]*-*")]
    last = {each.fragment: manifests_of(each) for each in events_of(FragmentMerged)}
    state_bytes = sum(blob.bytes for index in range(fragments) for blob in last[index])
    pinned_bytes = sum(blob.bytes for blob in manifests_of(events_of(FragmentMerged)[0]))
    # The best, and the last two.
    assert sum(x.stat().st_size for x in tensors) <= 3 * state_bytes + pinned_bytes
    assert "verified" in succeeded(decodiloco("verify", "runs/script", "--invariants"))
    succeeded(decodiloco("export", "runs/script", "-o", "final"))
    succeeded(decodiloco("export", "runs/script", "--merge", 1, "-o", "pinned"))
    succeeded(decodiloco("export", "runs/script", "--best", "-o", "best-again"))
    for folder, file in (("final", "a.safetensors"), ("best-again", "best/model.safetensors")):
        exported = load_file(f"{folder}/model.safetensors")
        torch.testing.assert_close(exported, load_file(file), rtol=0, atol=0)
    run_printed("fork", output)


@pytest.mark.advice("decodiloco restore --local")
def test_the_messages_lead_from_lost_server_data_to_a_finished_run(tmp_path):
    words = "up", "--learners", 2, *QUICK, "--", *SCRIPT, "loop"
    host = ForkedProcess("decodiloco.cli", *words, stdout=tmp_path / "log")
    progress = Progress("some merges")
    try:
        while len(list(Path("runs/script/store/script").glob("report/*"))) < 3:
            progress.check(None, Path("log").read_text())
            progress.pause()
    finally:
        host.terminate()
        host.wait()
    shutil.rmtree("runs/script/nats")
    tape = Path("runs/script/run.tape")
    tape.write_bytes(tape.read_bytes()[:-SEAL_BYTES])  # as a kill leaves it
    succeeded(decodiloco("export", "--merge", 1, "-o", "early"))

    refusal = up("loop")

    assert refusal.returncode == 3 and "Traceback" not in refusal.stdout + refusal.stderr
    assert "`decodiloco restore FOLDER --local`" in refusal.stderr
    assert "add --local" in decodiloco("restore", "runs/script").stderr
    restored = succeeded(decodiloco("restore", "runs/script", "--local"))
    succeeded(up("loop"))
    assert_all_saved_the_final_model()
    Path("runs/script/command.txt").unlink()
    forked = run_printed("fork", restored.replace("NAME", "rescued"))
    assert "the command that starts your script" in forked


@pytest.mark.advice("decodiloco set quorum=")
def test_one_syncer_is_restarted_if_killed_and_gets_a_standby_if_frozen(tmp_path):
    settings = [f"--set={each}" for each in ("inner_steps=12", "times.lost_seconds=5")]
    words = "up", "--no-page", *settings, "--", *SCRIPT, "loop"
    host = ForkedProcess("decodiloco.cli", *words, stdout=tmp_path / "log")
    run = Path("runs/script")

    def wait_for(text):
        progress = Progress(text)
        while text not in (log := Path("log").read_text()):
            progress.check(None, log)
            progress.pause()

    try:
        wait_for("learner a joined")
        succeeded(decodiloco("set", run, "end.tokens=99999"))
        succeeded(decodiloco("set", run, "quorum=1"))
        assert {*supervised_pids(run)} == {"nats-server", "syncer-1", "learner-a"}
        os.kill(supervised_pids(run)["syncer-1"], signal.SIGKILL)
        wait_for("has taken over the merging")
        os.kill(frozen := supervised_pids(run)["syncer-1"], signal.SIGSTOP)
        wait_for("syncer-2 has taken over the merging")
        os.kill(frozen, signal.SIGCONT)
        succeeded(decodiloco("close", run))

        assert host.wait(120) == 0
    finally:
        host.terminate()
        host.wait()
    assert "verified" in succeeded(decodiloco("verify", "--invariants"))


def test_a_failing_script_shows_one_traceback_and_its_mended_version_may_stop_early():
    failed = up("loop", "raises")

    assert (failed.returncode, failed.stdout.count("Traceback")) == (3, 1)
    assert "[a] AssertionError: a mistake in the script" in failed.stdout
    assert not Path("runs/script/processes.json").exists()
    output = succeeded(up("loop", "stops", learners=1, options=("--set", "times.lost_seconds=5")))
    assert "trained on only 20 % of its planned data" in output
    assert [each.reason for each in events_of(LearnerLeft)] == ["finished"]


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
        progress, details = Progress("the syncer leads"), Path("runs/script/logs/up.log")
        while not (details.exists() and "leads" in details.read_text()):
            progress.check(None, Path("log").read_text())
            progress.pause()
        succeeded(decodiloco("set", "runs/script", "end.tokens=800", "training.lr=1e-9"))
        invited = succeeded(decodiloco("invite", "home"))
        without_script = decodiloco("join", "home.invite")

        guest = run_printed("join", invited)

        assert host.wait(120) == 0
    finally:
        host.terminate()
        host.wait()
    assert "trains the model of a script (Net)" in without_script.stderr
    assert "tiny" not in str(read_invitation("home.invite"))
    assert 100 <= len(steps_of("home")) < 125
    [left], [closed] = events_of(LearnerLeft), events_of(RunClosed)
    for output in (guest, Path("log").read_text()):
        assert f"learner home finished at step {left.global_step}\n" in output
        assert f"trained the script to step {left.global_step}" in output
        assert f"the run's final model: {closed.digest.hex()[:16]}" in output
    assert "decodiloco info" not in guest
    assert events_of(EvaluationReported)[-1].step == events_of(RunClosed)[0].step
    norms = [each.outer_gradient_norm for each in events_of(FragmentMerged)]
    assert max(norms[-8:]) < 1e-5


def test_a_run_shorter_than_h_does_not_wait_for_a_learner_that_never_starts():
    output = succeeded(up("loop", "broken", options=("--set", "end.tokens=64")))

    assert "WARNING: learner b will not be restarted" in output


def test_a_failure_that_a_shell_hides_leaves_the_run_open():
    hiding = "sh", "-c", f"PYTHONPATH={shlex.quote(str(ROOT))} {shlex.join(SCRIPT)} loop raises; :"
    command = sys.executable, "-m", "decodiloco", "up", "--no-page", "--", *hiding

    done = subprocess.run(command, capture_output=True, text=True, timeout=120)

    assert done.returncode == 3 and "although its command ended with exit code 0" in done.stderr
    assert not events_of(RunClosed)


def test_learners_run_their_last_lines_in_turn_and_other_final_weights_are_named():
    command = sys.executable, "-m", "tests.scripts.last_lines"

    output = succeeded(decodiloco("up", "--learners", 2, *QUICK, "--", *command, timeout=300))

    assert re.fullmatch("m+s+", Path("turns.txt").read_text())
    assert "the script of a then loaded other weights" in output and "the same model" not in output


def test_the_last_line_names_a_missing_guard_of_a_script_with_workers():
    Path("train.py").write_text(
        "import torch, decodiloco\n"
        "data = torch.utils.data.DataLoader(torch.zeros(64, 2), 8, num_workers=1)\n"
        "session = decodiloco.join(model=torch.nn.Linear(2, 2), data=data, epochs=1)\n"
        "for _, loader in session.epochs():\n"
        "    list(loader)\n"
    )
    command = (
        sys.executable,
        "-m",
        "decodiloco",
        "up",
        "--no-page",
        "--",
        sys.executable,
        "train.py",
    )
    variables = os.environ | {"PYTHONPATH": str(ROOT)}

    done = subprocess.run(command, capture_output=True, text=True, timeout=120, env=variables)

    assert done.stderr.endswith('put the training below `if __name__ == "__main__":`\n')


def test_siblings_of_a_guarded_script_end_together_after_the_main_one_had_all_cores(monkeypatch):
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    command = sys.executable, "-m", "tests.scripts.guarded"

    summary = json_output(decodiloco("up", "--json", "--learners", 3, *QUICK, "--", *command))

    [saved] = Path("outputs").glob("*/saved")
    assert saved.read_text() == str(usable_cores())
    assert summary["failed_after_training"] == {}
    assert [*summary["repeated_last_lines_seconds"]] == ["b", "c"]
