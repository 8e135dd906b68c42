"""Starts, logs, restarts and stops the processes of a local cluster.

Each child has its own process group, so that Ctrl-C reaches only the supervisor, which then stops
the children in order.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from subprocess import DEVNULL
from typing import cast

import psutil

from decodiloco.config.times import SIGKILL_SECONDS, SIGTERM_SECONDS
from decodiloco.launch.plan import ProcessSpec
from decodiloco.process.launch import HOLD_FILE_VARIABLE
from streams.atomic_file import write_atomically
from streams.errors import TransientError, os_errors_as
from streams.times import doubling_pauses

LEARNER_EXIT_SECONDS_MAX = 10.0  # for a learner that has left to exit; then: it gets SIGTERM
RESTART_PAUSE_SECONDS = 1.0  # for a process that failed, first pause; then: it is restarted
RESTART_PAUSE_SECONDS_MAX = 15.0  # for a process that failed, longest pause; then: it is restarted
# For a restarted process that keeps running; then: its restart count is reset.
RESTARTS_RESET_SECONDS = 60.0
RESTARTS_MAX = 5
BACKGROUND_NICENESS = 10
LOG_TAIL_BYTES = 4096
USAGE_ERROR_STATUS = 2  # the exit code of our processes for a mistake that no restart fixes

Input = int | socket.socket | None  # as for `subprocess`: None is the launcher's own


class Restarts:
    """The restarts of one thing that fails: at most `RESTARTS_MAX` in a row, at doubling pauses."""

    def __init__(self, note: Callable[[str], None]) -> None:
        self.count = 0  # in a row
        self._note = note
        self._pauses = doubling_pauses(RESTART_PAUSE_SECONDS, RESTART_PAUSE_SECONDS_MAX)
        self._began_seconds = time.monotonic()

    async def pause(self, failure: str, has_worked: bool = True) -> bool:
        """Says what failed and waits until the restart. Returns False at once to give up.

        It gives up after RESTARTS_MAX failures in a row. That count starts over if the last attempt
        `has_worked` and ran for long enough.
        """
        if has_worked and time.monotonic() - self._began_seconds > RESTARTS_RESET_SECONDS:
            self.count = 0
            self._pauses = doubling_pauses(RESTART_PAUSE_SECONDS, RESTART_PAUSE_SECONDS_MAX)
        if self.count == RESTARTS_MAX:
            return False
        self.count += 1
        seconds = next(self._pauses)
        self._note(f"{failure}; restarting in {seconds:.0f} s")
        await asyncio.sleep(seconds)
        self._began_seconds = time.monotonic()
        return True


class Supervisor:
    """Runs child processes, and calls `log_line` for every restart."""

    def __init__(self, folder: Path, log_line: Callable[[str], None]) -> None:
        self._logs = folder / "logs"
        self._pid_file = folder / "processes.json"
        self._log_line = log_line
        self._running: dict[str, asyncio.subprocess.Process] = {}
        self._external_pids: dict[str, int] = {}
        self._stopping: set[str] = set()
        self._faulted: set[str] = set()  # names whose last process has got an injected fault
        self._held: dict[str, bool] = {}  # in a run with planned faults: must the learner wait?

    def register_external(self, name: str, pid: int) -> None:
        """Add a process that was started elsewhere to the pid file, for clean-up after a crash."""
        self._external_pids[name] = pid
        self._write_pid_file()

    def pid(self, name: str) -> int | None:
        """The pid of a running process, else None."""
        process = self._running.get(name)
        return None if process is None or process.returncode is not None else process.pid

    async def run_once(self, spec: ProcessSpec) -> None:
        """Run a process to its end. Raises ProcessFailed with the last line of its log."""
        if status := await self.run_process(spec):
            raise self._failure(spec, status)

    async def keep_running(self, spec: ProcessSpec, stdin: Input = DEVNULL) -> None:
        """Run one of our processes until it succeeds or is stopped; restart it if it fails.

        Raises ProcessFailed when `Restarts` gives up, or immediately on exit code 2 (usage error).
        May be called again after `stop`.
        """
        self._stopping.discard(spec.name)
        restarts = Restarts(self._log_line)
        while spec.name not in self._stopping:
            status = await self.run_process(spec, stdin)
            if self.had_injected_fault(spec.name):
                continue  # restart it at once, and count no failure
            if status == 0 or spec.name in self._stopping:
                return
            if status == USAGE_ERROR_STATUS or not await restarts.pause(
                self._exit_message(spec, status)
            ):
                raise self._failure(spec, status)

    def kill(self, name: str) -> int | None:
        """Inject SIGKILL. Returns the pid, or None if the process is not running."""
        self._faulted.add(name)
        self.signal_all(name, signal.SIGKILL)
        return self.pid(name)

    def preempt(self, name: str) -> None:
        """Simulates a preemption: SIGTERM, then SIGKILL if the process does not exit in time."""

        def end_notice() -> None:
            if self.pid(name) == pid:
                self.signal_all(name, signal.SIGKILL)

        pid = self.pid(name)
        if pid is not None:
            self._faulted.add(name)
            signal_group(pid, signal.SIGTERM)
            self.signal_all(name, signal.SIGCONT)  # it may be paused
            asyncio.get_running_loop().call_later(SIGTERM_SECONDS, end_notice)

    def had_injected_fault(self, name: str) -> bool:
        """Whether it has ended by an injected fault. That is no reason to pause or give up."""
        return name in self._faulted

    def signal_all(self, name: str, number: signal.Signals) -> None:
        """Signals a process and its descendants: the ranks of torchrun have groups of their own."""
        pid = self.pid(name)
        if pid is None:
            return
        with suppress(psutil.NoSuchProcess):
            parent = psutil.Process(pid)
            for process in (parent, *parent.children(recursive=True)):
                with suppress(psutil.Error):
                    process.send_signal(number)

    def set_held(self, name: str, is_held: bool) -> None:
        """Keeps a learner out of the run for a planned fault, or lets it join again.

        The learner waits before its join while a hold file exists. It is only told of that file if
        this was called before its start.
        """
        self._held[name] = is_held
        with os_errors_as(TransientError, f"folder {self._logs}", "check the disk"):
            self._logs.mkdir(parents=True, exist_ok=True)
            if is_held:
                self._hold_file(name).touch()
            else:
                self._hold_file(name).unlink(missing_ok=True)

    def is_held(self, name: str) -> bool:
        return self._held.get(name, False)

    async def wait_ended(self, names: list[str], seconds: float = LEARNER_EXIT_SECONDS_MAX) -> None:
        """Give these processes some time to exit by themselves."""
        running = (self._running[name].wait() for name in names if self.pid(name))
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await asyncio.gather(*running)

    async def stop(
        self,
        names: Sequence[str],
        seconds: float = SIGTERM_SECONDS,
        interrupted: Sequence[str] = (),
    ) -> None:
        """Send SIGTERM, or SIGINT to the `interrupted`; then SIGKILL to those that stay."""
        self._stopping.update(names)
        names = [name for name in names if self.pid(name) is not None]
        processes = [self._running[name] for name in names]
        for name, process in zip(names, processes, strict=True):
            signal_group(process.pid, signal.SIGINT if name in interrupted else signal.SIGTERM)
            # With planned faults, a learner may be paused, and must continue to see the signal.
            # One that is held before its join would never act on it, and is killed.
            if name in self._held:
                is_waiting = self.is_held(name) and not self.had_injected_fault(name)
                self.signal_all(name, signal.SIGKILL if is_waiting else signal.SIGCONT)
        for timeout_seconds in (seconds, SIGKILL_SECONDS):
            await self.wait_ended(names, timeout_seconds)
            for process in processes:
                if process.returncode is None:
                    signal_group(process.pid, signal.SIGKILL)
        self._write_pid_file()

    def delete_pid_file(self) -> None:
        """Call this once all processes have stopped."""
        self._pid_file.unlink(missing_ok=True)

    async def run_process(
        self, spec: ProcessSpec, stdin: Input = DEVNULL, terminal: int | None = None
    ) -> int:
        """Run a process to its end. Returns its exit code, or a signal's number below zero.

        It writes to `terminal`, or else to its log.
        """
        self._faulted.discard(spec.name)
        variables = dict(spec.variables)
        if spec.name in self._held:
            variables[HOLD_FILE_VARIABLE] = str(self._hold_file(spec.name))
        try:
            self._logs.mkdir(parents=True, exist_ok=True)
            with self.log_path(spec).open("ab") as log:
                process = await asyncio.create_subprocess_exec(
                    *spec.command,
                    env={**os.environ, **variables},
                    stdin=cast("int | None", stdin),  # a socket has the `fileno` that it needs
                    stdout=log if terminal is None else terminal,
                    stderr=log if terminal is None else terminal,
                    start_new_session=True,
                )
        except OSError as error:
            raise TransientError(f"{spec.name} cannot be started: {error}") from None
        if spec.is_background:
            with suppress(OSError):
                os.setpriority(os.PRIO_PROCESS, process.pid, os.nice(0) + BACKGROUND_NICENESS)
        self._running[spec.name] = process
        self._write_pid_file()
        return await process.wait()

    def log_path(self, spec: ProcessSpec) -> Path:
        return self._logs / f"{spec.name}.log"

    def _hold_file(self, name: str) -> Path:
        return self._logs.resolve() / f"{name}.hold"

    def _failure(self, spec: ProcessSpec, status: int) -> ProcessFailed:
        message = f"{self._exit_message(spec, status)} (full log: {self.log_path(spec)})"
        return ProcessFailed(message, status)

    def _exit_message(self, spec: ProcessSpec, status: int) -> str:
        """How a process ended: the signal, or the last line of its log."""
        if status < 0:
            return f"{spec.name} {how_it_ended(status)}"
        with self.log_path(spec).open("rb") as log:
            log.seek(max(0, self.log_path(spec).stat().st_size - LOG_TAIL_BYTES))
            lines = log.read().decode("utf-8", "replace").strip().splitlines()
        last = lines[-1] if lines else "no output"
        message = last.removeprefix("decodiloco: ").removeprefix("replay: ")
        if message != last:  # our own error messages need no exit code
            return f"{spec.name}: {message}"
        return f"{spec.name} ended with exit code {status}: {last}"

    def _write_pid_file(self) -> None:
        """Lists the running processes for `stop_leftover_processes`, in case this one is killed."""
        pids = {name: pid for name in self._running if (pid := self.pid(name)) is not None}
        entries = []
        for name, pid in {**self._external_pids, **pids}.items():
            with suppress(psutil.NoSuchProcess):
                entries.append([name, pid, psutil.Process(pid).create_time()])
        with suppress(OSError):  # on a full disk the previous pid file stays
            write_atomically(self._pid_file, json.dumps(entries) + "\n", is_durable=False)


class ProcessFailed(TransientError):
    """A process of the cluster failed and is not restarted.

    `status` is the exit code of one of our own processes. A script's means nothing to our caller.
    """

    def __init__(self, message: str, status: int = 3) -> None:
        super().__init__(message)
        self.exit_code = status if status in (1, 2, 3) else 3


def how_it_ended(status: int) -> str:
    """A result of `run_process` in words."""
    if status >= 0:
        return f"ended with exit code {status}"
    names = {known.value: known.name for known in signal.Signals}  # real-time signals have none
    return f"was ended by {names.get(-status, f'signal {-status}')}"


def stop_leftover_processes(folder: Path) -> list[str]:
    """Stop the processes that a killed supervisor left in this folder. Returns their names.

    Both pid and creation time must match the pid file, because pids are reused. As in a normal
    stop, senders exit before the processes that record their messages.
    """
    pid_file = folder / "processes.json"
    if not pid_file.exists():
        return []
    left: dict[str, psutil.Process] = {}
    with suppress(OSError, ValueError, TypeError):  # a corrupt file identifies no process
        for name, pid, created_seconds in json.loads(pid_file.read_text("utf-8")):
            with suppress(psutil.NoSuchProcess):
                if (process := psutil.Process(pid)).create_time() == created_seconds:
                    left[name] = process
    receivers = ("syncer", "merger", "recorder", "archive", "gateway", "nats-server")
    senders = [left[name] for name in left if not name.startswith(receivers)]
    _stop_processes(senders)
    for receiver in receivers:
        _stop_processes([left[name] for name in left if name.startswith(receiver)])
    pid_file.unlink()
    return sorted(left)


def _stop_processes(processes: Sequence[psutil.Process]) -> None:
    """Sends SIGTERM to these processes and their children, and SIGKILL to those that stay."""
    for parent in tuple(processes):  # a user's command may be a shell, which passes on no signal
        with suppress(psutil.Error):
            stops_own_children = "decodiloco.cli.launch_ranks" in parent.cmdline()
            if not stops_own_children:
                processes = [*processes, *parent.children(recursive=True)]
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.terminate()
            process.resume()  # an injected fault may have paused it
    _, alive = psutil.wait_procs(processes, timeout=SIGTERM_SECONDS)
    for process in alive:
        with suppress(psutil.NoSuchProcess):
            process.kill()
    psutil.wait_procs(alive, timeout=SIGKILL_SECONDS)


def signal_group(pid: int, number: signal.Signals) -> None:
    with suppress(ProcessLookupError, PermissionError):  # it has ended; macOS says the latter
        os.killpg(pid, number)
