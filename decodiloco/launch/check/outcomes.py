"""Runs a user's command in a sandbox, alone or under `up`, and collects what it has done."""

from __future__ import annotations

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from decodiloco.config.times import SIGTERM_SECONDS
from decodiloco.launch.logs import warnings_in
from decodiloco.launch.sandbox.opening import open_sandbox
from decodiloco.launch.screen import Screen
from decodiloco.launch.supervisor import signal_group
from decodiloco.launch.terminal import LearnerTerminal
from decodiloco.process.launch import Launch
from decodiloco.session.check.trace import CONSECUTIVE_FILE, Trace, read_traces

STDOUT = 1
STDERR = 2
TEXT_BYTES_MAX = 2**20  # of a file whose lines are counted
SHOWN_BYTES_MAX = 2**16
LAST_LINES = 20
# What the check itself causes: waits, stops, frequent evaluations, and held results.
CAUSED_BY_CHECK = re.compile(
    rb'"(problem|waits_for|about)":|after a signal|'
    rb"evaluations come faster|killed before `state`|prefetching over"
)
NOISE = re.compile(r'\{"timestamp"|torch/distributed/elastic|leaked semaphore')
ERROR_LINE = re.compile(r"(?:\[rank\d+\]: )?([\w.]*(?:Error|Exception|Exit)\b.*|decodiloco: .*)")


@dataclass(slots=True)
class Outcome:
    """What the script alone, or a run of it, has done. Paths are the user's."""

    status: int
    seconds: float
    traces: list[Trace]
    files: dict[Path, int | None]  # those that it has written, with their lines if they are text
    output: list[str]  # its last lines
    warnings: list[str] = field(default_factory=list)  # ours

    @property
    def error(self) -> str:
        """The line of its output that names the script's exception, or else the last one."""
        for line in reversed(self.output):
            if found := ERROR_LINE.fullmatch(line):
                return found[1]
        return self.output[-1] if self.output else ""

    @property
    def main(self) -> list[Trace]:
        """The starts of the main learner, which is the one that is killed."""
        return [trace for trace in self.traces if trace.learner == self.traces[0].learner]

    @property
    def was_restarted(self) -> bool:
        """Whether the check has killed the main learner, and that has started again."""
        return len(self.main) > 1

    @property
    def others(self) -> list[Trace]:
        """The traces of all learners but the main one."""
        return self.traces[len(self.main) :]


class Runner:
    """Runs a user's command in a sandbox, and keeps all files in `scratch`."""

    def __init__(self, command: Sequence[str], scratch: Path, note: Callable[[str], None]) -> None:
        self._command = command
        self._scratch = scratch
        self._folder = scratch / "records"  # the script's own writes go elsewhere
        self._note = note
        self._notes: set[str] = set()

    def alone(self) -> Outcome:
        """Runs the script without a launcher, in a shortened training, and records what it does.

        The shortening makes the epoch and step numbers jump to their last values. A script with its
        own loop may fail on such a jump, so it is tried again with consecutive numbers. If that
        works, the marker file stays, and the learners count in the same way.
        """
        outcome = self._run("alone", ())
        has_own_loop = any(trace.steps and not trace.is_trainer for trace in outcome.traces)
        if not (outcome.status and has_own_loop):
            return outcome
        self._note("it has failed; trying again without a jump to its last epoch and step")
        marker = self._folder / CONSECUTIVE_FILE
        marker.touch()
        second = self._run("again", ())
        if second.status:
            marker.unlink()
            return outcome
        return second

    def as_learners(self, options: Sequence[str]) -> tuple[Outcome, str]:
        """Runs the script under `up` with these `options`.

        Also returns the error of `up`; empty if it had none.
        """
        folder = self._folder / "run"
        up = sys.executable, "-P", "-m", "decodiloco", "up", "--no-page", "--dir", str(folder)
        errors = self._folder / "errors.log"
        outcome = self._run("learners", (*up, *options, "--"), errors)
        logs = {path.stem: path.read_bytes() for path in sorted(folder.glob("logs/learner-*.log"))}
        lines = [line for log in logs.values() for line in log.splitlines()]
        found = warnings_in([line for line in lines if not CAUSED_BY_CHECK.search(line)])
        outcome.warnings = [text.removeprefix("WARNING: ") for text in found]
        with suppress(FileNotFoundError):
            problems = json.loads((folder / "summary.json").read_bytes())["problems"]
            # Take only the problem that the scripts validate differently. The check or the
            # learners find the summary's other problems themselves.
            outcome.warnings += [
                problem["text"] for problem in problems if "has validated" in problem["text"]
            ]
        if not outcome.status:
            return outcome, ""
        error = "".join(_last_lines(errors.read_bytes())[-1:]).removeprefix("decodiloco: ")
        failed = re.match(r"learner (\w+):", error)
        if failed and f"learner-{failed[1]}" in logs:
            outcome.output = _last_lines(logs[f"learner-{failed[1]}"])
        return outcome, error

    def _run(self, name: str, launcher: Sequence[str], errors: Path | None = None) -> Outcome:
        """Runs the command, behind the words of `launcher`, in a new sandbox.

        `name` is that of its log and of the folder for its traces. `errors` takes stderr apart.
        """
        traces = self._folder / name
        traces.mkdir(parents=True)
        log = self._folder / f"{name}.log"
        began_seconds = time.monotonic()
        with open_sandbox(self._command, time.time(), self._scratch, self._note_once) as sandbox:
            words = *launcher, *sandbox.command
            with _streams(log, errors) as streams:
                variables = Launch(check=str(traces)).variables()
                status = _wait(sandbox.start(words, variables, start_new_session=True, **streams))
            written = sandbox.files.written()
            files = {path: _line_count(copy) for path, copy in written.items()}
        seconds = time.monotonic() - began_seconds
        outcome = Outcome(
            status, seconds, read_traces(traces), files, _last_lines(log.read_bytes())
        )
        for write in (write for trace in outcome.traces for write in trace.writes):
            write.path = str(sandbox.files.original(Path(write.path)))
        return outcome

    def _note_once(self, text: str) -> None:
        if text not in self._notes:
            self._notes.add(text)
            self._note(text)


@contextmanager
def _streams(log: Path, errors: Path | None) -> Iterator[dict[str, Any]]:
    """Popen's stream options for a command that writes to `log`.

    It gets a terminal if this process has one, as it would alone.
    """
    with ExitStack() as stack:
        output: Any = stack.enter_context(log.open("ab"))
        source = subprocess.DEVNULL
        own_terminals = [descriptor for descriptor in (STDOUT, STDERR) if os.isatty(descriptor)]
        if own_terminals:
            terminal = LearnerTerminal(log, own_terminals[0], margin=0)
            stack.callback(lambda: asyncio.run(terminal.close()))
            output = terminal.script_end
            source = terminal.script_end
        error = stack.enter_context(errors.open("wb")) if errors else output
        yield {"stdin": source, "stdout": output, "stderr": error}


def _wait(process: subprocess.Popen[bytes]) -> int:
    """Waits for the exit code. Then, or at an interruption, stops the whole process group."""
    try:
        return process.wait()
    finally:
        signal_group(process.pid, signal.SIGTERM)
        with suppress(subprocess.TimeoutExpired):
            process.wait(2 * SIGTERM_SECONDS)
        signal_group(process.pid, signal.SIGKILL)


def _last_lines(log: bytes) -> list[str]:
    """The end of a log as a terminal would show it, without empty lines and our own entries."""
    screen = Screen()
    lines = [*screen.feed(log[-SHOWN_BYTES_MAX:].decode(errors="replace")), *screen.finish()]
    starts = [number for number, line in enumerate(lines) if line.startswith("Traceback")]
    if starts and any("ChildFailedError" in line for line in lines[starts[-1] :]):
        # The last traceback is torchrun's, and only says that a rank has failed.
        del lines[starts[-1] :]
    return [line for line in lines if line.strip() and not NOISE.search(line)][-LAST_LINES:]


def _line_count(path: Path) -> int | None:
    """The number of lines in a text file; None for a file that is large, binary or unreadable."""
    with suppress(OSError, UnicodeDecodeError):
        if path.stat().st_size > TEXT_BYTES_MAX:
            return None
        text = path.read_text("utf-8")
        if "\0" not in text:
            return len(text.splitlines())
    return None
