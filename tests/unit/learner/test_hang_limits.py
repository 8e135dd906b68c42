"""Which pauses of a script count as hangs, for its own watch and for its launcher."""

import bdb
import subprocess
import sys
from collections import Counter

import pytest

from decodiloco.health.relay import disk_values, hang_values, wait_values
from decodiloco.launch.hang_watch import HangPolicy, ScriptPauses
from decodiloco.process.stacks import is_in_debugger, stack_line
from decodiloco.session.hang_watch import Activity, ChildrenClock, Pauses
from streams.codec import pack
from streams.heartbeats import HEARTBEAT_BYTES_MAX

WATCHED = Counter(["joined", "watched"])


def pauses_after(*history):
    """Each entry is a phase and its seconds."""
    pauses = Pauses()
    for steps, (phase, seconds) in enumerate(history):
        for _ in range(1 + seconds):
            pauses.observe(Activity(phase, steps + 1), 1.0)
    return pauses


@pytest.mark.parametrize(
    ("history", "limits"),
    [
        ([("step", 1), ("step", 0)], (60, 600)),
        ([("step", 100), ("step", 0)], (500, 1000)),
        ([("first step", 0)], (600, 6000)),
        ([("first step", 100), ("step", 0)], (500, 1000)),
        ([("step", 1), ("evaluation", 0)], (600, 6000)),
        ([("evaluation", 1000), ("evaluation", 0)], (5000, 10_000)),
        ([("evaluation", 1000), ("step", 0)], (60, 600)),
        ([("waiting", 1000), ("step", 0)], (60, 600)),
    ],
)
def test_the_limits_follow_what_the_script_does_and_has_done(history, limits):
    assert pauses_after(*history).limits(600) == limits


def test_computing_lengthens_only_the_present_pause():
    pauses = pauses_after(("step", 1))

    pauses.is_busy = True
    busy = pauses.limits(600)
    pauses.observe(Activity("step", 99), 1.0)

    assert (busy, pauses.limits(600)) == ((600, 6000), (60, 600))


def test_a_child_that_computes_in_a_pause_counts_as_work():
    clock, pause = ChildrenClock(), Activity("step", 1)
    program = "import time\nwhile time.process_time() < 0.1: pass\nprint(flush=True); input()"
    assert clock.seconds_since(pause) == 0

    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", program], **pipes) as child:
        child.stdout.readline()
        seconds, in_next_pause = (
            clock.seconds_since(pause),
            clock.seconds_since(Activity("step", 2)),
        )
        child.communicate(b"\n")

    assert seconds > 0.05 and in_next_pause == 0


def test_a_night_of_suspension_is_no_hang():
    pauses = pauses_after(("step", 1))

    pauses.observe(pauses.activity, 8 * 3600.0)

    assert pauses.limits(600).verdict(pauses.seconds) == ""


def verdicts(policy, stages, touched, seconds=10_000):
    """Of a script whose stage file does not change, by the second at which each comes."""
    pauses = ScriptPauses(policy)
    findings = {second: pauses.advance(stages, touched, 1.0) for second in range(seconds)}
    return {second: finding.verdict for second, finding in findings.items() if finding}


def test_the_launcher_restarts_a_script_whose_threads_stand_still():
    assert verdicts(HangPolicy(), WATCHED, touched=1) == {601: "report", 6001: "restart"}


@pytest.mark.parametrize("stages", ["joining", "watched finished", "watched unwatched"])
def test_the_launcher_leaves_a_join_a_debugger_and_the_last_lines_alone(stages):
    assert verdicts(HangPolicy(), Counter(stages.split()), touched=1) == {}


def test_a_start_is_limited_once_another_has_shown_how_long_it_takes_or_the_run_has_ended():
    policy = HangPolicy()
    assert verdicts(policy, Counter(), touched=0) == {}

    verdicts(policy, WATCHED, touched=1, seconds=1)
    assert verdicts(policy, Counter(), touched=0) == {600: "report", 6000: "restart"}

    policy.end_run(100)
    assert verdicts(policy, Counter(), touched=0) == {10: "report", 100: "restart"}


def test_a_thread_that_a_debugger_has_stopped_is_recognized():
    seen = []

    class Debugger(bdb.Bdb):
        def user_line(self, frame):
            seen.append(is_in_debugger(sys._getframe()))

    tracer = sys.gettrace()  # of coverage
    Debugger().runcall(lambda: None)
    sys.settrace(tracer)

    assert seen == [True] and not is_in_debugger(sys._getframe())


def test_a_stack_in_one_line_leaves_out_the_outer_frames_of_libraries():
    def stuck():
        return stack_line(sys._getframe())

    line = stuck()

    assert line.startswith("test_hang_limits.py:") and " in stuck, from test_hang_limits" in line
    assert "pytest_pyfunc_call" not in line


def test_a_hang_fits_into_a_heartbeat_beside_the_other_texts():
    long = "ä" * 5000
    values = hang_values(long) | wait_values("store", long) | disk_values(long)

    assert len(pack(values)) < HEARTBEAT_BYTES_MAX - 400  # the rest is for a dozen numbers
