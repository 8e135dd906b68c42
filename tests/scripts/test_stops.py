"""A stop is clean, whoever sends the signal and to whichever processes."""

import os
import re
import signal
import sys
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from streams.events import (
    CheckpointStored,
    CheckpointWritten,
    FragmentMerged,
    LearnerJoined,
    LearnerLeft,
)
from tests.chaos.cluster import supervised_pids
from tests.scripts.supervised import SCRIPT, Up, events_of, learner_logs
from tests.support.cases import sampled
from tests.support.forked import decodiloco

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def ctrl_c(up):
    up.process.send_signal(signal.SIGINT)


def sigterm_to_launcher(up):
    up.process.send_signal(signal.SIGTERM)


def closed_terminal(up):
    up.process.send_signal(signal.SIGHUP)


def sigterm_to_all(up):
    """As systemd and SLURM do: also to the servers, and to each worker."""
    started = [psutil.Process(pid) for pid in supervised_pids(Path("run")).values()]
    children = [child for each in started for child in each.children(recursive=True)]
    up.process.send_signal(signal.SIGTERM)
    for process in (*started, *children):
        with suppress(psutil.NoSuchProcess):
            process.terminate()


def stop_once(up, send, note="trains", ranks=1):
    with up.running():
        up.wait_until_all(note)
        send(up)
        assert up.process.wait(120) == 130, up.output
    for learner in up.learners:
        assert up.notes.count(f"{learner} cleans up") == ranks
        assert up.notes.count(f"{learner} is interrupted") == ranks * (send is ctrl_c)
        assert (f"[{learner}] saved after Ctrl-C" in up.output) == (send is ctrl_c)


def assert_each_stop_left_a_checkpoint(up, stops):
    assert "Error" not in learner_logs(), learner_logs()
    for learner in up.learners:
        leaves, joins, checkpoints = (
            [event for event in events_of(*kinds) if event.learner == learner]
            for kinds in ([LearnerLeft], [LearnerJoined], [CheckpointStored, CheckpointWritten])
        )
        assert [each.reason for each in leaves] == ["preempted"] * stops + ["finished"]
        assert {x.learner_step for x in leaves[:-1]} <= {x.learner_step for x in checkpoints}
        assert [each.moments.source for each in joins[1:]] == ["own"] * stops


def stop_and_continue(up, sends, **how):
    for send in sends:
        stop_once(up, send, **how)
    command = Path("run/command.txt").read_text().strip()
    assert f"run -- {command}`" in decodiloco("status", "run").stderr
    up.finish()
    assert_each_stop_left_a_checkpoint(up, len(sends))


def test_two_ranks_with_workers_leave_on_each_kind_of_stop_and_continue():
    up = Up((*SCRIPT, "--ranks", 2, "--epochs", 5), learners=1)

    stop_and_continue(up, [ctrl_c, sigterm_to_all], ranks=2)


@pytest.mark.parametrize("start", sampled(["fork", "spawn", "forkserver"], "fork"))
def test_workers_that_started_before_the_join_end_a_validation_without_a_crash(start):
    options = "--start", start, "--persistent", "--early", "--endless-validation", "--batches", 8
    up = Up((*SCRIPT, *options, "--epochs", 4), learners=1, is_forked=start == "fork")

    stop_and_continue(up, [sigterm_to_launcher], note="validates")


@pytest.mark.parametrize("send", sampled([ctrl_c, sigterm_to_all], ctrl_c))
def test_a_stop_before_the_launcher_has_seen_the_new_run_is_recorded(send):
    up = Up((*SCRIPT, "--epochs", 2), learners=1)
    with up.running():
        pids = Path("run/processes.json")
        up.wait_for(
            lambda: pids.exists() and {"learner-a", "syncer-1"} <= {*supervised_pids(pids.parent)}
        )
        up.process.send_signal(signal.SIGSTOP)
        try:
            up.wait_until_all("trains")
            send(up)
        finally:
            up.process.send_signal(signal.SIGCONT)

        assert up.process.wait(120) == 130, up.output
    assert [each.reason for each in events_of(LearnerLeft)] == ["preempted"]
    assert f"stopped at merge {len(events_of(FragmentMerged))};" in up.output


def test_a_script_whose_group_alone_is_signalled_leaves_and_is_restarted():
    with Up((*SCRIPT, "--epochs", 4), learners=1).running() as up:
        up.wait_until_all("trains")
        os.killpg(supervised_pids(Path("run"))["learner-a"], signal.SIGHUP)
        up.wait_until_all("cleans up")
        Path("hurry").touch()

        assert up.process.wait(120) == 0, up.output
    assert_each_stop_left_a_checkpoint(up, 1)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("sends", "ranks"),
    [
        ([ctrl_c] * 5, 1),
        ([sigterm_to_launcher] * 4 + [closed_terminal], 1),
        ([sigterm_to_all] * 5, 1),
        ([ctrl_c, sigterm_to_launcher, sigterm_to_all, ctrl_c, sigterm_to_launcher], 2),
    ],
)
def test_twenty_stops_are_clean(sends, ranks):
    stop_and_continue(Up((*SCRIPT, "--ranks", ranks)), sends, ranks=ranks)


@pytest.mark.exhaustive
@pytest.mark.parametrize("start", ["spawn", "forkserver"])
def test_workers_of_any_start_method_outlast_the_stop_of_two_ranks(start):
    options = "--start", start, "--workers", 1, "--persistent", "--ranks", 2, "--epochs", 8
    up = Up((*SCRIPT, *options), learners=1, is_forked=False)

    stop_and_continue(up, [sigterm_to_all], ranks=2)


@pytest.mark.exhaustive
def test_a_script_behind_a_shell_is_waited_for():
    shell = "sh", "-c", '"$@"; echo never', "sh"
    up = Up((*shell, *SCRIPT, "--epochs", 8), learners=1, is_forked=False)

    stop_and_continue(up, [sigterm_to_launcher, ctrl_c])


@pytest.mark.exhaustive
def test_a_validation_that_outlasts_the_notice_is_interrupted():
    up = Up((*SCRIPT, "--endless-validation", "--batches", 8, "--epochs", 4), learners=1)

    stop_and_continue(up, [ctrl_c], note="validates")


@pytest.mark.exhaustive
@pytest.mark.parametrize("style", ["transformers", "lightning"])
def test_a_trainer_leaves_with_a_checkpoint_after_ctrl_c(style):
    up, steps = Up((sys.executable, "-m", "tests.scripts.tiny", style), learners=1), Path("a.jsonl")
    with up.running():
        up.wait_for(lambda: steps.exists() and steps.read_text().count("\n") > 3)
        ctrl_c(up)

        assert up.process.wait(120) == 130, up.output
    [left] = events_of(LearnerLeft)
    assert left.reason == "preempted"
    assert events_of(CheckpointWritten)[-1].learner_step == left.learner_step


@pytest.mark.exhaustive
@pytest.mark.parametrize("repetition", range(5))
def test_a_first_run_that_ends_while_kernels_compile_has_no_abort(monkeypatch, repetition):
    monkeypatch.setenv("NUMBA_CACHE_DIR", str(Path("numba").resolve()))
    script = sys.executable, "-m", "tests.scripts.brief", "--steps", 500
    up = Up(script, learners=1, is_forked=False)

    up.finish()

    logs = "".join(path.read_text() for path in Path("run/logs").glob("*.log"))
    assert (
        re.findall("SIGABRT|SIGSEGV|LLVM|llvm|Assertion|terminate called", up.output + logs) == []
    )
