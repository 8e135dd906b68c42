"""Runs `with_workers` under `decodiloco up` in the current folder, to signal and to observe it."""

import asyncio
import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

from replay import open_tape
from tests.support.forked import ForkedProcess
from tests.support.process_cluster import until
from tests.tidy.repository import ROOT

SCRIPT = sys.executable, "-m", "tests.scripts.with_workers"


class Up:
    """`is_forked` saves the imports, but has no real exit of Python, and no fork server."""

    def __init__(self, script, learners=2, settings=(), is_forked=True):
        self.learners = "ab"[:learners]
        self._is_forked = is_forked
        self._words = ["up", "--dir", "run", "--no-page", "--learners", learners]
        for setting in ("inner_steps=8", *settings):
            self._words += "--set", setting
        self._words += "--", *script
        self._log = Path("up.log").resolve()

    @contextmanager
    def running(self):
        self._log.write_text("")
        Path("notes").write_text("")
        self.process = self._start()
        try:
            yield self
        finally:
            self.process.terminate()
            self.process.wait(120)

    def finish(self):
        """Runs the command to the run's end."""
        Path("hurry").touch()
        with self.running():
            assert self.process.wait(180) == 0, self.output

    @property
    def output(self):
        return self._log.read_text()

    @property
    def notes(self):
        return Path("notes").read_text().splitlines()

    def wait_for(self, condition):
        asyncio.run(
            until(lambda: condition() or self.process.poll() is not None, "the script", 120)
        )
        assert condition(), self.output

    def wait_until_all(self, note):
        self.wait_for(lambda: all(f"{learner} {note}" in self.notes for learner in self.learners))

    def _start(self):
        if self._is_forked:
            return ForkedProcess("decodiloco.cli", *self._words, stdout=self._log)
        command = [sys.executable, "-m", "decodiloco.cli", *map(str, self._words)]
        with self._log.open("a") as log:
            variables = {**os.environ, "PYTHONPATH": str(ROOT)}
            return subprocess.Popen(command, stdout=log, stderr=log, env=variables)


def events_of(*kinds):
    return [each.event for each in open_tape("run/run.tape") if isinstance(each.event, kinds)]


def learner_logs():
    return "".join(path.read_text() for path in sorted(Path("run/logs").glob("learner-*.log")))
