"""Stop signals in a child process: recorded, and enforced even if the process hangs."""

import signal
import subprocess
import sys
import time

import pytest

BEGIN = """
import os, select, signal, sys, threading
from decodiloco.training import long_steps
long_steps.STOP_NOTICE_SECONDS = {seconds}
long_steps.REPEATED_SIGNAL_SECONDS = {repeated_seconds}
stop = long_steps.StopNotice()
stop.is_graceful = {is_graceful}
print("ready", flush=True)
"""
WAITS = """
while stop.reason is None:
    select.select([], [], [], 0.01)
print(stop.reason, 0 < stop.remaining_seconds <= long_steps.STOP_NOTICE_SECONDS, flush=True)
"""
HANGS = "hang = threading.Event()\n" + WAITS + "hang.wait()\n"


def process(
    code: str, seconds: float = 20.0, is_graceful: bool = True, repeated_seconds: float = 0.0
) -> subprocess.Popen[str]:
    begin = BEGIN.format(
        seconds=seconds, is_graceful=is_graceful, repeated_seconds=repeated_seconds
    )
    child = subprocess.Popen(
        [sys.executable, "-c", begin + code],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    assert child.stdout is not None and child.stdout.readline() == "ready\n"
    return child


@pytest.mark.parametrize(
    ("number", "reason"), [(signal.SIGTERM, "preempted"), (signal.SIGINT, "asked")]
)
def test_the_first_signal_is_recorded_and_the_loop_continues(number, reason):
    child = process(WAITS)
    child.send_signal(number)
    output, _ = child.communicate(timeout=20)
    assert (output, child.returncode) == (f"{reason} True\n", 0)


def test_before_the_join_the_first_signal_exits():
    child = process("threading.Event().wait()", is_graceful=False)
    child.send_signal(signal.SIGHUP)
    assert child.wait(20) == 0


def test_a_second_signal_ends_a_process_that_hangs_at_once():
    child = process(HANGS)
    child.send_signal(signal.SIGTERM)
    assert child.stdout is not None and child.stdout.readline() == "preempted True\n"
    child.send_signal(signal.SIGTERM)
    _, output = child.communicate(timeout=10)
    assert child.returncode == 128 + signal.SIGTERM
    assert output == (
        "decodiloco: asked to stop a second time: ended at once; the same command joins again\n"
    )


def test_a_signal_that_a_launcher_passes_on_is_no_second_one():
    child = process(HANGS, seconds=1.0, repeated_seconds=60.0)
    child.send_signal(signal.SIGTERM)
    assert child.stdout is not None and child.stdout.readline() == "preempted True\n"
    child.send_signal(signal.SIGINT)
    _, output = child.communicate(timeout=20)
    assert child.returncode == 3 and "a second time" not in output


def test_a_hanging_process_exits_at_the_deadline():
    child, started = process(HANGS, seconds=1.0), time.monotonic()
    child.send_signal(signal.SIGTERM)
    _, output = child.communicate(timeout=20)
    assert child.returncode == 3 and time.monotonic() - started >= 1.0
    assert "still running 1 s after it was asked to stop: ended at once" in output


@pytest.mark.parametrize("stops", [0, 1])
def test_a_signal_that_a_library_handles_is_no_stop(stops):
    code = "signal.signal(signal.SIGCHLD, lambda *_: None)\n"
    code += "signal.raise_signal(signal.SIGTERM)\n" * stops
    code += "signal.raise_signal(signal.SIGCHLD)\nthreading.Event().wait(0.1)\n" * 2
    child = process(code)

    _, output = child.communicate(timeout=20)

    assert (output, child.returncode) == ("", 0)


def test_a_thread_that_computes_in_c_delays_no_second_signal():
    child = process("import hashlib\nhashlib.pbkdf2_hmac('sha256', b'a', b'b', 10**9)\n")
    child.send_signal(signal.SIGTERM)
    child.send_signal(signal.SIGINT)
    _, output = child.communicate(timeout=20)
    assert child.returncode in (128 + signal.SIGINT, 128 + signal.SIGTERM)
    assert "a second time" in output


def test_exit_process_skips_the_interpreter_shutdown():
    child = process(
        "import atexit\natexit.register(print, 'late')\nstop.exit_process(3, 'failed')\n"
    )
    output, line = child.communicate(timeout=20)
    assert (output, line, child.returncode) == ("", "decodiloco: failed\n", 3)
