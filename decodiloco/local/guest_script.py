"""`decodiloco join INVITATION -- COMMAND`: runs a user's command as this machine's learner."""

from __future__ import annotations

import asyncio
import shlex
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from blake3 import blake3

from decodiloco.config import Config
from decodiloco.connect.backends import disk_folder
from decodiloco.local.display import Display
from decodiloco.local.log_rotation import keep_rotating
from decodiloco.local.placement import script_variables
from decodiloco.local.run_folder import lock_folder
from decodiloco.local.script_learners import ScriptLearners, script_process
from decodiloco.local.supervisor import Supervisor, stop_leftover_processes
from decodiloco.process.launch import Launch
from decodiloco.process.signals import run_until_stopped


def run_guest(config: Config, path: Path, settings: Sequence[str], command: Sequence[str]) -> bool:
    """Returns False if it was interrupted. Its log is below `here.disk`."""
    here, display = config.here, Display(sys.stdout, time.monotonic)
    host = blake3(here.nats.encode()).hexdigest(4)
    folder = disk_folder(config) / "scripts" / f"{config.run.name}-{here.id}-{host}"
    launch = Launch(str(path.absolute()), here.id or "", shlex.join(settings))
    [variables] = script_variables(here, 1, display.note)
    spec, supervisor = (
        script_process(command, launch, folder, variables),
        Supervisor(folder, display.note),
    )

    async def run() -> None:
        rotating = asyncio.ensure_future(keep_rotating(folder, display.note))
        try:
            await ScriptLearners(supervisor, display, shows_info=True).run([spec])
        finally:
            rotating.cancel()
            await asyncio.shield(supervisor.stop([spec.name]))
            supervisor.delete_pid_file()

    with lock_folder(folder, f"{path} is in use on this machine; each learner needs its own"):
        for name in stop_leftover_processes(folder):
            display.note(f"stopped {name}, left over from an earlier start")
        return run_until_stopped(run(), lambda: display.note("stopping the script ..."))
