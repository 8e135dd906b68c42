"""Spot machines, simulated by one learner process each.

Importing torch and building the model takes seconds that should not count against the run. A
machine's next process is therefore started early and waits for a gate file. With `cold`, it is
started only when the machine becomes available.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from decodiloco.config.availability import Availability
from decodiloco.launch.plan import ProcessSpec, spot_processes
from decodiloco.launch.supervisor import Supervisor
from tests.chaos.soak.journal import entries
from tests.chaos.soak.stepping import steps_by_incarnation
from tests.support.process_cluster import until

STEP_SECONDS_MAX = 240.0


class SpotMachines:
    """The extra learners of a run, and how long each took to its first step and to exit."""

    def __init__(self, folder: Path, count: int, pace_seconds: float, cold: bool) -> None:
        self.roles = spot_processes(str(folder), count)
        self.start_seconds: list[float] = []
        self.left_seconds: list[float] = []
        self._folder, self._pace_seconds, self._cold = folder, pace_seconds, cold
        self._supervisor = Supervisor(folder / "spot", print)
        self._starts = dict.fromkeys((role.id for role in self.roles), 0)
        self._processes: dict[str, asyncio.Task[None]] = {}

    def prepare(self) -> None:
        """Starts the processes early, unless `cold` is set."""
        for role in self.roles:
            if not self._cold:
                self._start(role)

    async def follow(self, availability: Availability, begun_seconds: float) -> None:
        """Lets the machines come and go by a trace that began at this monotonic time."""

        async def visit(slot: int, role: ProcessSpec) -> None:
            for begin, end in availability.presence(slot):
                await asyncio.sleep(begun_seconds + begin - time.monotonic())
                joined = group.create_task(self.join(role))
                await asyncio.sleep(begun_seconds + end - time.monotonic())
                await self.preempt(role)
                await joined

        async with asyncio.TaskGroup() as group:
            for slot, role in enumerate(self.roles):
                group.create_task(visit(slot, role))

    async def join(self, role: ProcessSpec) -> None:
        """Lets a machine's learner join, and waits until it exits."""
        begins, before = time.monotonic(), len(self._step_times(role))
        if self._cold:
            self._start(role)
        process = self._processes[role.id]
        self._gate(role).touch()
        await until(
            lambda: process.done() or len(self._step_times(role)) > before,
            role.id,
            STEP_SECONDS_MAX,
        )
        self.start_seconds += [
            incarnation[0] - begins for incarnation in self._step_times(role)[before:]
        ]
        await process

    async def preempt(self, role: ProcessSpec) -> None:
        """Sends SIGTERM, then SIGKILL after a spot instance's notice period."""
        begins = time.monotonic()
        # A callback, because this method is cancelled if the budget is reached during the leave.
        self._processes[role.id].add_done_callback(
            lambda _: self.left_seconds.append(time.monotonic() - begins)
        )
        await self._supervisor.stop([role.name])
        if not self._cold:
            await self._processes[role.id]
            self._start(role)

    async def ended(self, seconds: float) -> None:
        """Waits for the learners that are training, and stops those that wait for their gate."""
        names = [role.name for role in self.roles if self._gate(role).exists()]
        await self._supervisor.wait_ended(names, seconds)
        await self.stop()

    async def stop(self) -> None:
        await self._supervisor.stop([role.name for role in self.roles])
        await asyncio.gather(*self._processes.values(), return_exceptions=True)

    def _start(self, role: ProcessSpec) -> None:
        self._starts[role.id] += 1
        module, *options = learner_command(self._folder, role.id, self._pace_seconds)
        arguments = (*options, "--gate", str(self._gate(role)))
        process = self._supervisor.keep_running(replace(role, module=module, arguments=arguments))
        self._processes[role.id] = asyncio.create_task(process)

    def _gate(self, role: ProcessSpec) -> Path:
        """The file whose creation lets a machine's newest process join."""
        return self._folder / f"{role.id}-{self._starts[role.id]}.gate"

    def _step_times(self, role: ProcessSpec) -> Sequence[Sequence[float]]:
        return step_times(self._folder, role.id)


def step_times(folder: Path, name: str) -> list[list[float]]:
    """The step times of each incarnation of a learner that made at least one step."""
    return [
        incarnation
        for incarnation in steps_by_incarnation(entries(folder / "steps" / f"{name}.jsonl"))
        if incarnation
    ]


def learner_command(folder: Path, name: str, pace_seconds: float) -> list[str]:
    """The module and arguments of a paced learner."""
    module, config = "tests.chaos.soak.learner", str(folder / "run.toml")
    pace = str(pace_seconds)
    return [module, "--config", config, "--id", name, "--slot", name, "--pace", pace]
