"""One start of a user's command: shows its output, watches it for hangs, and sees it end."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from subprocess import DEVNULL

import psutil

from decodiloco.config.times import INTERRUPT_SECONDS
from decodiloco.launch.display import Display
from decodiloco.launch.hang_watch import HangPolicy, ScriptPauses
from decodiloco.launch.logs import SHOWN_WARNING, ScriptOutput
from decodiloco.launch.plan import ProcessSpec
from decodiloco.launch.supervisor import Supervisor, signal_group
from decodiloco.launch.terminal import STDIN, LearnerTerminal, is_editing_input
from decodiloco.process.launch import PID_MARK, STACK_SIGNAL, Launch

RANKS_START_POLL_SECONDS = 1.0  # for new processes of a script that starts; then: another look
RANKS_POLL_SECONDS = 30.0  # for new processes of a script that trains; then: another look
EXIT_POLL_SECONDS = 0.05  # for a script that was asked to stop; then: another look
PAUSED = (psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP)  # by SIGSTOP, or by gdb
HIDDEN_LINES_MAX = 200  # that are kept of a quiet script, for its traceback
LAST_LINES_SHOWN = 10  # of a quiet script that fails without one


class Attempt:
    """Runs a learner's command once. Create it before the command starts.

    The command may be a shell or torchrun, with the script in its child processes. `shows_info` is
    as in `ScriptOutput`.
    """

    def __init__(
        self,
        spec: ProcessSpec,
        supervisor: Supervisor,
        display: Display,
        hangs: HangPolicy,
        shows_info: bool,
    ) -> None:
        self.stages: Counter[str] = Counter()  # the milestones it had reported at the last `poll`
        self.is_quiet = False  # only its errors and our warnings are shown
        self._spec = spec
        self._prefix = f"[{spec.id}] "
        self._hidden: deque[str] = deque(maxlen=HIDDEN_LINES_MAX)
        self._terminal: LearnerTerminal | None = None
        self._is_editing = False  # the user types at a prompt, and the script echoes it
        self._launch = Launch.read(dict(spec.variables))
        self._supervisor = supervisor
        self._display = display
        self._output = ScriptOutput(supervisor.log_path(spec), shows_info)
        self._hang_detector = ScriptPauses(hangs)
        self._process_group: int | None = None  # of the command's first process
        # Ranks outlive a killed torchrun, in sessions of their own, and would keep their GPUs.
        self._processes: list[psutil.Process] = []
        self._listed_seconds = 0.0  # when `_processes` was read
        self._has_listed_all_ranks = False  # the list was read after a step, so it has every rank
        self._polled_seconds = time.monotonic()
        self._stage_mtime_ns = 0  # of the file in which it reports them, at the last `poll`
        self._launch.forget_stages()  # those of the previous attempt

    async def run(self, has_input: bool) -> int:
        """Runs the command to its end, and returns its exit code.

        The script gets a pseudo-terminal for each stream on which the launcher has a terminal. If
        it `has_input`, it reads the launcher's own standard input instead.
        """
        bars = self._display.bars
        stdin = None if has_input else DEVNULL
        needs_stdin = not has_input and os.isatty(STDIN)  # `stty size` needs a terminal on stdin
        has_terminal_output = bars.isatty()
        if has_terminal_output or needs_stdin:
            self._open_terminal(bars.fileno() if has_terminal_output else STDIN)
        if self._terminal is None:
            return await self._supervisor.run_process(self._spec, stdin)
        if needs_stdin:
            stdin = self._terminal.script_end
        output = self._terminal.script_end if has_terminal_output else None
        status = await self._supervisor.run_process(self._spec, stdin, output)
        await self._terminal.close()
        return status

    def poll(self) -> None:
        """Refreshes what is known of the running script, and checks whether it hangs.

        It lists the script's processes, reads its `stages` (the milestones that it reports in a
        file, such as "joined"), and passes on a resize of the terminal. Call it often while the
        command runs, and once after its end.
        """
        now_seconds = time.monotonic()
        elapsed_seconds = now_seconds - self._polled_seconds
        self._polled_seconds = now_seconds
        # Listing children reads every process of the machine, so do it rarely once all ranks run.
        list_seconds = (
            RANKS_POLL_SECONDS if self._has_listed_all_ranks else RANKS_START_POLL_SECONDS
        )
        if now_seconds - self._listed_seconds >= list_seconds:
            self.list_processes()
        self.stages = self._launch.stages()
        if self._terminal is not None and self._terminal.resize():
            self._supervisor.signal_all(self._spec.name, signal.SIGWINCH)
        if self._is_running:
            self._watch_for_hang(elapsed_seconds)

    def show_output(self, has_ended: bool) -> list[str]:
        """Prints the new lines of the script's log and draws its progress bars. Returns the lines.

        While the user types at a prompt of the script, only the echo of the keys is shown. Of a
        quiet script, only our warnings and errors are printed; the rest is kept for `show_error`.
        """
        bars = self._display.bars
        if self._is_editing:
            echo = self._output.take_echo()
            bars.echo(echo)
            self._is_editing = not (has_ended or echo.endswith("\n"))
            self._display.is_prompting = self._is_editing
        if self._is_editing:
            return []
        # Given the time, the output turns bars into lines, for a display that cannot draw them.
        now_seconds = None if bars.can_draw or self.is_quiet else time.monotonic()
        lines = [*self._output.new_lines(now_seconds, has_ended)]
        if not self.is_quiet:
            bars.show(self._spec.id, [self._prefix + row for row in self._output.bars])
        for line in lines:
            if self.is_quiet and not line.startswith((SHOWN_WARNING, "decodiloco error: ")):
                self._hidden.append(line)
            else:
                self._display.print(self._prefix + line)
        return lines

    def show_error(self) -> None:
        """Prints the output that was hidden of a failed script: from its traceback, or its end."""
        lines = [*self._hidden]
        start = -LAST_LINES_SHOWN
        for number, line in enumerate(lines):
            if "Traceback (most recent call last)" in line:
                start = number
                break
        for line in lines[start:]:
            self._display.print(self._prefix + line)

    def show_prompt(self) -> None:
        """Prints the script's unfinished line if that asks for input."""
        if prompt := self._output.take_prompt():
            self._display.bars.show(self._spec.id, [])
            self._display.print(self._prefix + prompt, is_prompt=True)
            self._is_editing = self._terminal is not None and is_editing_input()

    def list_processes(self) -> None:
        """Remembers the command's processes, so that they can be killed later.

        Call it before a signal: the children of a shell that has died cannot be found.
        """
        pid = self._supervisor.pid(self._spec.name)
        if pid is None:
            return
        self._process_group = pid
        self._listed_seconds = time.monotonic()
        # A script that has reported a training step has started all its ranks.
        self._has_listed_all_ranks = bool(self.stages["stepped"])
        with suppress(psutil.Error):
            command = psutil.Process(pid)
            self._processes = [command, *command.children(recursive=True)]

    async def wait_ended(self, seconds_max: float, is_interrupted: bool = False) -> None:
        """Waits for the command and its scripts after a stop signal, and kills those that stay.

        A shell dies of SIGTERM at once, while its script is still leaving. If the script
        `is_interrupted` by Ctrl-C, what it prints on its way out is shown.
        """
        began_seconds = time.monotonic()
        may_ignore_signal = is_interrupted
        while self._is_running or any(map(_is_alive, self._joined_processes())):
            waited_seconds = time.monotonic() - began_seconds
            if waited_seconds > seconds_max:
                self.kill()
                break
            if may_ignore_signal and waited_seconds > INTERRUPT_SECONDS:
                may_ignore_signal = False
                has_left_run = self._launch.stages()["left"]
                if not has_left_run:  # so it has ignored SIGINT
                    self._signal_group(signal.SIGTERM)
            if is_interrupted:
                self.show_output(has_ended=False)
            await asyncio.sleep(EXIT_POLL_SECONDS)
        if self._terminal is not None:
            await self._terminal.close()
        self._display.bars.show(self._spec.id, [])
        if is_interrupted:
            self.show_output(has_ended=True)
            self._signal_group(signal.SIGTERM)  # the background jobs of a shell ignore SIGINT

    def kill(self) -> None:
        """Kills all processes of the command, also if its first one has ended."""
        self.list_processes()
        self._signal_group(signal.SIGKILL)
        for process in self._processes:
            with suppress(psutil.Error):
                process.kill()

    @property
    def _is_running(self) -> bool:
        return self._supervisor.pid(self._spec.name) is not None

    def _open_terminal(self, size_from: int) -> None:
        """Gives the command a terminal as large as the file descriptor `size_from`, or warns."""
        try:
            log = self._supervisor.log_path(self._spec)
            self._terminal = LearnerTerminal(log, size_from, len(self._prefix))
        except OSError as error:
            self._display.note(f"WARNING: learner {self._spec.id} gets no terminal: {error}")
            return
        # The full-screen line editor of pdb cannot be shown line by line.
        variables = *self._spec.variables, ("PYTHON_BASIC_REPL", "1")
        self._spec = replace(self._spec, variables=variables)

    def _joined_processes(self) -> Iterator[psutil.Process]:
        """The command's processes that have joined the run."""
        stages = self._launch.stages()
        return (process for process in self._processes if stages[f"{PID_MARK}{process.pid}"])

    def _signal_group(self, number: signal.Signals) -> None:
        if self._process_group is not None:
            signal_group(self._process_group, number)

    def _watch_for_hang(self, elapsed_seconds: float) -> None:
        """Has the script print its stacks if it may hang, and kills it if it does.

        A healthy script keeps touching the file in which it reports its stages, so an unchanged
        time of modification means that it has been silent since the last poll.
        """
        mtime_ns = self._launch.touched()
        is_silent = mtime_ns == self._stage_mtime_ns
        self._stage_mtime_ns = mtime_ns
        is_prompting = self._display.is_prompting
        if is_silent and (is_prompting or any(map(_is_paused, self._processes))):
            return  # waiting for input, or for a debugger, is no hang
        finding = self._hang_detector.advance(self.stages, mtime_ns, elapsed_seconds)
        if finding is None:
            return
        self._display.note(f"WARNING: learner {self._spec.id} {finding.text}")
        if finding.verdict == "restart":
            self._launch.mark("hung")
            self.kill()
        else:
            self._supervisor.signal_all(self._spec.name, STACK_SIGNAL)


def _is_alive(process: psutil.Process) -> bool:
    return _status_of(process) not in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD)


def _is_paused(process: psutil.Process) -> bool:
    return _status_of(process) in PAUSED


def _status_of(process: psutil.Process) -> str:
    try:
        return str(process.status())
    except psutil.Error:
        return str(psutil.STATUS_DEAD)
