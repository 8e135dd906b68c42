"""`replay retrain RUN -- COMMAND` on real runs with a late joiner and a kill."""

import re
import subprocess
import sys
from contextlib import chdir
from pathlib import Path

import pytest

from replay import open_tape
from streams.events import DeltaOffered, FragmentMerged, LearnerJoined
from tests.scripts.generated.test_retrained import journal_growth
from tests.support import builders as b
from tests.support.forged_tapes import write_tape
from tests.support.forked import decodiloco, json_output, replay

pytestmark = pytest.mark.long

SCRIPT = sys.executable, "-m", "tests.scripts.repeatable"
STYLES = [
    pytest.param("loop", marks=pytest.mark.advice("replay retrain -- ...")),
    pytest.param("trainer", marks=pytest.mark.exhaustive),
]
# By merges, so that c is late however long the scripts take to load.
KILL_AND_LATE_JOIN = (
    *(b.opened(), b.took_over(), b.joined("a"), b.joined("b")),
    *(b.merged(step=20), b.offered("b")),  # the last message before its death
    *(b.merged(step=24), b.joined("b")),
    *(b.merged(step=28), b.joined("c")),
)


@pytest.fixture(scope="module", params=STYLES)
def command(request, tmp_path_factory):
    """Of the script that has trained the folder `run`."""
    with chdir(tmp_path_factory.mktemp(request.param)):
        faults = write_tape(Path("faults.tape"), b.tape_of(KILL_AND_LATE_JOIN))
        options = "--dir", "run", "--no-page", "--faults", faults, "--json"
        paced = *SCRIPT, request.param, "--row-seconds", 0.008
        json_output(decodiloco("up", "--learners", 3, *options, "--", *paced, timeout=300))
        yield *SCRIPT, request.param


def events_of(kind):
    return {x.position: x.event for x in open_tape("run") if isinstance(x.event, kind)}


def saved_files():
    return {path: path.stat().st_mtime_ns for path in Path("out").rglob("*")}


def test_every_delta_of_every_learner_is_reproduced_and_no_file_changes(command):
    before = saved_files()

    result = json_output(replay("retrain", "run", "--json", "--", *command, timeout=400))

    late = [x.learner for x in events_of(LearnerJoined).values() if any(x.versions)]
    assert sorted(late) in (["b", "c"], ["b", "b", "c"])  # merges may precede b's first join too
    assert result["identical"] == result["deltas"] == len(events_of(DeltaOffered))
    assert result["verdict"].startswith("PROVED: ")
    assert before and saved_files() == before
    assert journal_growth([*open_tape("run")]) <= 0.1


def test_a_changed_label_is_found_at_the_first_delta_that_holds_it(command):
    done = replay("retrain", "run", "--learner", "a", "--json", "--", *command, "--mislabel", 7)

    step = int(re.search(r"the changed label is in step (\d+)", done.stdout)[1])
    offers = events_of(DeltaOffered).items()
    first = min(at for at, x in offers if x.learner == "a" and x.learner_step >= step)
    difference = json_output(done, exit_code=1)["first_difference"]
    assert difference["position"] == first and "relative error" in difference["what"]
    assert "PROVED" not in done.stdout


def test_a_debugger_sees_the_batch_and_the_retraining_stops_at_a_merge(command):
    retrain = sys.executable, "-m", "replay.cli", "retrain", "run", "--learner", "a", "--json"
    words = *retrain, "--until-merge", "10", "--", *command, "--break-at", "2"

    done = subprocess.run(words, input="p x.shape\nc\n", capture_output=True, text=True)

    [last] = (at for at, x in events_of(FragmentMerged).items() if x.step == 10)
    deltas = sum(x.learner == "a" and at < last for at, x in events_of(DeltaOffered).items())
    assert "(Pdb) torch.Size([12, 8])" in done.stdout
    assert json_output(done)["identical"] == deltas


def test_the_tape_of_a_killed_run_is_retrained_as_far_as_it_goes(command):
    whole = Path("run/run.tape").read_bytes()
    Path("run/cut.tape").write_bytes(whole[: len(whole) // 10])
    offers = [at for at, x in events_of(DeltaOffered).items() if x.learner == "a"]

    done = replay("retrain", "run/cut.tape", "--learner", "a", "--json", "--", *command)

    result = json_output(done)
    assert f"may have more than these {result['events']} events" in done.stderr
    assert result["identical"] == sum(at <= result["events"] for at in offers) > 0


def test_the_command_is_asked_for(command):
    without = replay("retrain", "run", "--data", "texts/*.py")
    wrong = replay("retrain", "run", "--", "env", "true")
    failed = replay("retrain", "run", "--", "env", "false")

    assert without.returncode == 2 and "add its command" in without.stderr
    assert wrong.returncode == 2 and "ended without joining" in wrong.stderr
    assert failed.returncode == 3 and "see its output above" in failed.stderr
    assert "checkpoint of its own" not in failed.stderr
