"""Supervises the processes of a soak and injects signals by pid.

Each process occupies a named slot, and is restarted after a short delay unless the slot is held.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

RESTART_SECONDS = 0.5
STOP_SECONDS_MAX = 15.0
TAIL_BYTES = 4096
ENDS = ("learner ", "syncer ", "decodiloco: ")  # prefixes of our commands' error messages
DUTY_SECONDS = 0.4


@dataclass(frozen=True, slots=True)
class ProcessExit:
    """How a process exited. `injected` means that we sent it a signal."""

    slot: str
    code: int
    at_seconds: float
    injected: bool
    last_error: str


@dataclass(slots=True)
class ProcessSlot:
    """A command, its current process, and the faults injected into it."""

    name: str
    arguments: tuple[str, ...]
    process: asyncio.subprocess.Process | None = None
    restart: bool = True
    injected: bool = False
    done: bool = False
    is_busy: bool = False  # its process is starting or running
    log_start: int = 0  # where the output of its last process begins
    paused_at: float | None = None
    pauses: list[tuple[float, float]] = field(default_factory=list)
    free: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def pid(self) -> int | None:
        process = self.process
        return None if process is None or process.returncode is not None else process.pid


class SoakProcesses:
    def __init__(self, logs: Path) -> None:
        self._logs = logs
        self._keepers: dict[str, asyncio.Task[None]] = {}
        self.slots: dict[str, ProcessSlot] = {}
        self.exits: list[ProcessExit] = []
        self._logs.mkdir(parents=True, exist_ok=True)

    def start(self, name: str, arguments: Sequence[str], restart: bool = True) -> ProcessSlot:
        """Starts a process in a slot. With `restart`, it is restarted whenever it fails."""
        slot = self.slots.get(name) or ProcessSlot(name, tuple(arguments))
        slot.arguments, slot.restart, slot.done = tuple(arguments), restart, False
        slot.free.set()
        self.slots[name] = slot
        self._keepers[name] = asyncio.create_task(self._keep(slot), name=f"slot {name}")
        return slot

    def kill(self, name: str) -> None:
        """`kill -9`, also of a stopped process."""
        self._end(name, signal.SIGKILL)

    def terminate(self, name: str) -> None:
        """SIGTERM, as a spot machine's notice."""
        self._end(name, signal.SIGTERM)

    def hold(self, name: str) -> None:
        """Suspends restarts in this slot."""
        self.slots[name].free.clear()

    def release(self, name: str) -> None:
        """Allows restarts in this slot again."""
        self.slots[name].free.set()

    def has_ended(self, name: str) -> bool:
        """Whether the slot's process has exited and will not be restarted."""
        return self._keepers[name].done()

    @asynccontextmanager
    async def down(self, names: Sequence[str]) -> AsyncIterator[None]:
        """Kills these processes, and restarts them after the block."""
        for name in names:
            self.hold(name)
        try:
            while busy := [name for name in names if self.slots[name].is_busy]:
                for name in busy:
                    self.kill(name)
                await asyncio.sleep(0.02)
            yield
        finally:
            for name in names:
                self.release(name)

    async def run_once(self, name: str, arguments: Sequence[str], seconds: float) -> ProcessExit:
        """Runs a process for at most `seconds`. The caller judges its exit, which is not listed."""
        slot = ProcessSlot(name, tuple(arguments))
        process = await self._spawn(slot)
        try:
            with suppress(TimeoutError):
                await asyncio.wait_for(process.wait(), seconds)
        finally:
            if process.returncode is None:
                process.kill()
        code = await process.wait()
        return ProcessExit(name, code, time.monotonic(), False, self._last_error(slot))

    def pause(self, name: str) -> None:
        slot = self.slots[name]
        if slot.pid is not None and slot.paused_at is None:
            os.kill(slot.pid, signal.SIGSTOP)
            slot.paused_at = time.monotonic()

    def resume(self, name: str) -> None:
        slot = self.slots[name]
        if slot.paused_at is not None:
            if slot.pid is not None:
                os.kill(slot.pid, signal.SIGCONT)
            slot.pauses.append((slot.paused_at, time.monotonic()))
            slot.paused_at = None

    async def slow(self, name: str, factor: float, seconds: float) -> None:
        """Lets the process run only 1/`factor` of the time, for `seconds`."""
        deadline = time.monotonic() + seconds
        try:
            while time.monotonic() < deadline:
                await asyncio.sleep(DUTY_SECONDS / factor)
                self.pause(name)
                await asyncio.sleep(DUTY_SECONDS * (1 - 1 / factor))
                self.resume(name)
        finally:
            self.resume(name)

    async def done(self, names: Sequence[str], seconds: float) -> list[str]:
        """Waits for clean exits in these slots. Returns the names of those that timed out."""
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            if all(self.slots[name].done for name in names):
                return []
            await asyncio.sleep(0.05)
        return [name for name in names if not self.slots[name].done]

    async def stop(self) -> None:
        """Stops all processes with SIGTERM, then with SIGKILL."""
        for slot in self.slots.values():
            slot.restart = False
            self.resume(slot.name)
            if slot.pid is not None:
                self.terminate(slot.name)
        keepers = [task for task in self._keepers.values() if not task.done()]
        if keepers:
            await asyncio.wait(keepers, timeout=STOP_SECONDS_MAX)
        for slot in self.slots.values():
            self.kill(slot.name)
        for task in keepers:
            task.cancel()
        await asyncio.gather(*keepers, return_exceptions=True)

    def _end(self, name: str, number: signal.Signals) -> None:
        slot = self.slots[name]
        if slot.pid is not None:
            slot.injected = True
            with suppress(ProcessLookupError):
                os.kill(slot.pid, number)
            if number == signal.SIGKILL:
                self.resume(name)

    async def _keep(self, slot: ProcessSlot) -> None:
        while True:
            await slot.free.wait()
            slot.injected, slot.is_busy = False, True
            slot.process = await self._spawn(slot)
            code = await slot.process.wait()
            slot.is_busy = False
            self.resume(slot.name)
            error = self._last_error(slot)
            self.exits.append(ProcessExit(slot.name, code, time.monotonic(), slot.injected, error))
            if not slot.restart or (code == 0 and not slot.injected):
                slot.done = code == 0
                return
            await asyncio.sleep(RESTART_SECONDS)

    async def _spawn(self, slot: ProcessSlot) -> asyncio.subprocess.Process:
        with (self._logs / f"{slot.name}.log").open("ab") as log:
            slot.log_start = log.tell()
            return await asyncio.create_subprocess_exec(
                sys.executable,
                *slot.arguments,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env={**os.environ, "OMP_NUM_THREADS": "1"},
                start_new_session=True,
            )

    def _last_error(self, slot: ProcessSlot) -> str:
        with (self._logs / f"{slot.name}.log").open("rb") as log:
            log.seek(max(slot.log_start, log.seek(0, os.SEEK_END) - TAIL_BYTES))
            lines = log.read().decode("utf-8", "replace").strip().splitlines()
        own = [line for line in lines if line.startswith(ENDS)]  # libraries may log after it
        return (own or lines or ["no output"])[-1][:400]
