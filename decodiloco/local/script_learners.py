"""Runs a user's command as the learners of this machine: starts, shows and restarts them."""

from __future__ import annotations

import asyncio
import shlex
import shutil
import signal
import socket
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import psutil

from decodiloco.config.times import SUPERVISOR_POLL_SECONDS
from decodiloco.local.display import Display
from decodiloco.local.plan import ProcessSpec
from decodiloco.local.script_output import ScriptOutput
from decodiloco.local.supervisor import ProcessFailed, Supervisor
from decodiloco.process.launch import Launch
from streams.errors import AskedWrongly

SCRIPT_FAILED = 3


def check_command(command: Sequence[str]) -> None:
    """Raises AskedWrongly unless its first word is a program."""
    if shutil.which(program := command[0]) is None:
        advice = "check its name and your PATH, and put no quotes around the whole command"
        if program.endswith(".py"):
            advice = f"write `-- python {shlex.join(command)}`"
        elif "=" in program and " " not in program:
            advice = f"write `-- env {shlex.join(command)}`"
        raise AskedWrongly(f"{program!r} is not a program that can be started; {advice}")


def script_process(
    command: Sequence[str], launch: Launch, folder: Path, variables: Mapping[str, str]
) -> ProcessSpec:
    """One learner, whose log and stage file are in `folder`."""
    name = f"learner-{launch.learner}"
    launch = replace(launch, stage_file=str(folder.resolve() / "logs" / f"{name}.stage"))
    added = {"PYTHONUNBUFFERED": "1", **variables, **launch.variables()}
    return ProcessSpec(name, launch.learner, "", tuple(command), variables=tuple(added.items()))


class ScriptLearners:
    """`shows_info` also shows the learners' own log, for a machine that does not read the tape."""

    def __init__(self, supervisor: Supervisor, display: Display, shows_info: bool = False) -> None:
        self._supervisor, self._display, self._shows_info = supervisor, display, shows_info
        self._has_stepped = asyncio.Event()

    def start_all(self) -> None:
        self._has_stepped.set()

    async def run(self, learners: Sequence[ProcessSpec]) -> None:
        """Until all have ended. Raises ProcessFailed for one that a restart would not help.

        The first goes ahead until its first step. So it opens the run and downloads the data
        alone, and a mistake in the script is shown once.
        """
        async with asyncio.TaskGroup() as group:
            for spec in learners:
                group.create_task(self._supervisor.keep_running(spec, self._attempt))
                await self._has_stepped.wait()

    async def _attempt(self, spec: ProcessSpec) -> int:
        launch = Launch.read(dict(spec.variables))
        launch.forget_stages()
        if launch.role == "sibling":  # two torchruns cannot both have the default port
            port = str(_free_port())
            ports = ("MASTER_PORT", port), ("PET_MASTER_PORT", port)
            spec = replace(spec, variables=(*spec.variables, *ports))
        status = await self._follow(spec, launch)
        command, log = shlex.join(spec.arguments), self._supervisor.log_path(spec)
        if launch.ranks_at("preempted"):  # Lightning then exits with 0
            return -signal.SIGTERM
        has_joined = launch.ranks_at("joined") or launch.ranks_at("finished")
        if not (status or has_joined):
            raise AskedWrongly(
                f"`{command}` ended without joining the run; call decodiloco.join(model=..., "
                "optimizer=...) in it, or add a callback, without a config (docs/how-to/scripts.md)"
            )
        was_killed = status in (-signal.SIGKILL, 128 + signal.SIGKILL)  # a shell adds 128
        has_lost_rank = launch.ranks_at("stepped") > max(1, launch.ranks_at("left"))
        is_midway = (launch.ranks_at("steady") or has_lost_rank) and not launch.ranks_at("finished")
        if status and (launch.ranks_at("refused") or not (was_killed or is_midway)):
            how = f"exit code {status}" if status > 0 else signal.strsignal(-status)
            after = " after the run's end; mend it and start again to get the final model"
            raise ProcessFailed(
                f"learner {spec.id}: `{command}` failed with {how}"
                f"{after if launch.ranks_at('finished') else ''} (full log: {log})",
                SCRIPT_FAILED,
            )
        if not status:
            self._has_stepped.set()
        return status

    async def _follow(self, spec: ProcessSpec, launch: Launch) -> int:
        output = ScriptOutput(self._supervisor.log_path(spec), self._shows_info)
        running = asyncio.ensure_future(self._supervisor.run_process(spec))
        children: list[psutil.Process] = []
        try:
            while not running.done():
                await asyncio.wait([running], timeout=SUPERVISOR_POLL_SECONDS)
                children = _descendants(self._supervisor.pid(spec.name)) or children
                for line in output.new_lines(asyncio.get_running_loop().time(), running.done()):
                    self._display.print(f"[{spec.id}] {line}")
                if launch.ranks_at("stepped") and not running.done():
                    self._has_stepped.set()
        finally:
            running.cancel()
        # Ranks outlive a killed torchrun, in sessions of their own, and would keep their GPUs.
        for child in children if running.result() else ():
            with suppress(psutil.Error):
                child.kill()
        return running.result()


def _descendants(pid: int | None) -> list[psutil.Process]:
    with suppress(psutil.Error):
        return psutil.Process(pid).children(recursive=True) if pid else []
    return []


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])
