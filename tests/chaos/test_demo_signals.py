"""A demo that is stopped at any stage leaves nothing running and can be continued.

It runs in a pseudo-terminal, so the tests can type Ctrl-C and close the terminal.
"""

from __future__ import annotations

import os
import pty
import re
import select
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.chaos.cluster import (
    processes_of,
)
from tests.support.process_cluster import TEXTS

LIMIT_SECONDS = 150.0
STEPS = 30
LAUNCHER = (  # makes stdin the controlling terminal, then runs `decodiloco`
    "import fcntl, runpy, termios\n"
    "fcntl.ioctl(0, termios.TIOCSCTTY, 0)\n"
    "runpy.run_module('decodiloco.cli', run_name='__main__', alter_sys=True)\n"
)
COLOURS = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")


class DemoTerminal:
    """A terminal of 80 x 24 with a demo in it."""

    def __init__(self, folder: Path) -> None:
        self._master, slave = pty.openpty()
        os.set_blocking(self._master, False)
        environment = {**os.environ, "TERM": "xterm-256color", "COLUMNS": "80", "LINES": "24"}
        options = ("--learners", "2", "--steps", str(STEPS), "--kill", "none")
        self._demo = subprocess.Popen(
            [
                *(sys.executable, "-c", LAUNCHER, "demo", "--dir", str(folder)),
                *("--data", str(TEXTS), *options),
            ],
            stdin=slave,
            stdout=slave,
            stderr=slave,
            start_new_session=True,
            env=environment,
        )
        os.close(slave)
        self.text = ""

    def wait_for(self, *texts: str) -> None:
        """Reads until one of the texts appears."""
        deadline = time.monotonic() + LIMIT_SECONDS
        while not any(text in self.text for text in texts):
            assert time.monotonic() < deadline, f"{texts} not shown:\n{self.text[-3000:]}"
            if not self._read():
                raise AssertionError(f"ended before {texts} was shown:\n{self.text[-3000:]}")

    def press(self, keys: str) -> None:
        os.write(self._master, keys.encode())

    def send_signal(self, number: signal.Signals) -> None:
        self._demo.send_signal(number)

    def close(self) -> None:
        """Closes the terminal: the demo gets SIGHUP and its writes fail."""
        os.close(self._master)
        self._master = -1

    def wait(self) -> int:
        """Reads the remaining output and returns the exit code."""
        while self._master >= 0 and self._read():
            continue
        return self._demo.wait(LIMIT_SECONDS)

    def stop(self) -> None:
        if self._demo.poll() is None:
            self._demo.terminate()
            self._demo.wait(60)
        if self._master >= 0:
            os.close(self._master)

    def _read(self) -> bool:
        """Reads available output, waiting up to a second. Returns False at the end."""
        ready, _, _ = select.select([self._master], [], [], 1.0)
        if not ready:
            return self._demo.poll() is None
        try:
            shown = os.read(self._master, 65536)
        except OSError:  # the demo has exited
            return False
        self.text += COLOURS.sub("", shown.decode("utf-8", "replace"))
        return bool(shown)


@pytest.mark.long
def test_a_demo_stopped_at_every_stage_leaves_nothing_and_is_continued(tmp_path):
    folder = tmp_path / "demo"
    stages = (
        ("nats-server is ready", "the opener runs"),
        ("leads (fencing token", "syncers are there, learners are not"),
        ("validation loss", "it trains"),
        ("run closing (", "it closes"),
    )
    stops = (
        lambda terminal: terminal.press("\x03"),
        lambda terminal: terminal.close(),
        lambda terminal: terminal.press("\x03\x03"),  # Ctrl-C twice
        lambda terminal: terminal.send_signal(signal.SIGTERM),
    )
    for (shown, stage), stop in zip(stages, stops, strict=True):
        terminal = DemoTerminal(folder)
        try:
            terminal.wait_for(shown)
            stop(terminal)
            code = terminal.wait()
        finally:
            terminal.stop()
        assert processes_of(folder) == [], stage
        assert "Traceback" not in terminal.text, terminal.text
        assert code == 130, (stage, terminal.text)
        if "stopping all processes" in terminal.text:  # a closed terminal shows nothing
            assert "run the same command to continue" in terminal.text

    terminal = DemoTerminal(folder)
    try:
        terminal.wait_for("continuing run")
        assert terminal.wait() == 0, terminal.text
    finally:
        terminal.stop()
    # Learners that were stopped while the run was closing come back before it is closed.
    assert "all learners ended with the same model" in terminal.text, terminal.text
    assert "left before the end: " not in terminal.text, terminal.text
    assert processes_of(folder) == []


def test_a_demo_stopped_while_it_loads_leaves_nothing(tmp_path):
    folder = tmp_path / "demo"
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        terminal = DemoTerminal(folder)
        try:
            terminal.send_signal(number)
            assert terminal.wait() != 0
        finally:
            terminal.stop()
        assert processes_of(folder) == []


def test_a_ctrl_c_that_the_nats_client_drops_still_stops_the_demo(tmp_path):
    program = (
        "import asyncio, contextlib, runpy, signal, nats\n"
        "connect = nats.NATS.connect\n"
        "async def dropping(*given, **options):\n"
        "    await connect(*given, **options)\n"
        "    signal.raise_signal(signal.SIGINT)\n"
        "    with contextlib.suppress(asyncio.CancelledError):\n"
        "        await asyncio.Event().wait()\n"
        "nats.NATS.connect = dropping\n"
        "runpy.run_module('decodiloco.cli', run_name='__main__', alter_sys=True)\n"
    )
    options = "--dir", tmp_path, "--data", TEXTS, "--merges", "4", "--kill", "none"

    done = subprocess.run([sys.executable, "-c", program, "demo", *options], capture_output=True)

    assert done.returncode == 130 and not (tmp_path / "logs/open.log").exists()
