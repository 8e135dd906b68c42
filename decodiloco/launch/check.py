"""`decodiloco up --check`: tries a user's command in a temporary run, and lists our warnings.

The session does the searches, and ends each script after a few steps.
"""

from __future__ import annotations

import asyncio
import math
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from decodiloco.config import Config, parse_config
from decodiloco.config.loading import read_tables
from decodiloco.launch.cluster import Cluster, LocalMachine
from decodiloco.launch.config import (
    EMBEDDED_NATS_URL,
    explicit_settings,
    folder_store,
    local_config,
)
from decodiloco.launch.display import Display
from decodiloco.launch.folder import lock_folder
from decodiloco.launch.logs import append_entry
from decodiloco.launch.plan import ClusterSize, ProcessSpec
from decodiloco.launch.progress import RunProgress
from decodiloco.launch.replay_tools import ReplayTools
from decodiloco.launch.scripts import SECOND_TRAINING, ScriptLearners, check_own_model, check_port
from decodiloco.launch.supervisor import Supervisor
from decodiloco.launch.user_script import script_processes, until_created
from decodiloco.process.command_line import INTERRUPTED
from decodiloco.process.launch import Launch
from decodiloco.process.logs import diverted_logging
from decodiloco.process.signals import run_until_stopped
from streams.inbox import Inbox
from streams.json_text import to_json
from streams.tape import Tape

INNER_STEPS = 8  # learners are compared by their deltas, so each must submit some in a trial
# These say where the real run is. A trial must reach none of it.
HERE_PLACES = ("nats_key", "nats_ca", "store_endpoint", "disk", "region", "fork_of")
RUN_PLACES = ("regions", "tape_replicas", "script")


def check_script(
    config_path: Path | None,
    overrides: Sequence[str],
    size: ClusterSize,
    command: Sequence[str],
    as_json: bool,
    replay: ReplayTools,
) -> int:
    """Returns an exit code: 1 if there were warnings. Raises if the script fails."""
    tables = read_tables(config_path) if config_path else {"run": {"name": "check"}}
    requested, _ = local_config(tables, str(config_path or "--set"), overrides, None)
    check_own_model(requested)
    check_port(command, size.learners)
    display = Display(sys.stderr if as_json else sys.stdout, time.monotonic, is_for_script=True)
    display.note(
        "checking the script in a short, temporary run; the script runs in this folder, and may "
        "write or overwrite its own files"
    )
    with tempfile.TemporaryDirectory(prefix="decodiloco-check-") as name:
        folder = Path(name)
        supervisor = Supervisor(folder, display.note)
        machine = LocalMachine(folder, replace(size, page=False), supervisor, display, replay)
        trial = Trial(machine, trial_config(requested, folder, size.learners), command)
        cluster = Cluster(machine, trial.config, trial)
        with lock_folder(folder), diverted_logging(partial(append_entry, folder / "logs/up.log")):
            if not run_until_stopped(cluster.run()):
                return INTERRUPTED
    assert cluster.progress is not None
    warnings = trial.warnings(cluster.progress)
    print(to_json({"warnings": warnings}) if as_json else _report(warnings))
    return 1 if warnings else 0


def trial_config(requested: Config, folder: Path, learners: int) -> Config:
    """The user's settings, for a run that is wholly in `folder` and waits for no other machine."""
    tables = explicit_settings(requested)
    here = {key: value for key, value in tables["here"].items() if key not in HERE_PLACES}
    here |= {"nats": EMBEDDED_NATS_URL, "store": folder_store(folder)}
    run = {key: value for key, value in tables["run"].items() if key not in RUN_PLACES}
    run |= {"learners_min": learners, "quorum": 1}
    run["inner_steps"] = min(INNER_STEPS, requested.run.inner_steps)
    return parse_config({"run": run, "here": here}, "--check")


class Trial:
    """A `ClusterWorkload` that is finished when its scripts have ended, with the run still open."""

    def __init__(self, machine: LocalMachine, config: Config, command: Sequence[str]) -> None:
        self.config = config
        self.learners: Sequence[ProcessSpec] = script_processes(
            machine, config, command, Launch(check="1")
        )
        self._scripts = ScriptLearners(self.learners, machine.supervisor, machine.display)
        self._running: asyncio.Task[None] | None = None
        self._has_ended = False

    async def create_run(self, tape: Tape) -> None:
        self._running = asyncio.create_task(self._scripts.run())
        await until_created(tape, self._running)

    async def continue_run(self, tape: Tape) -> None:
        raise AssertionError("a trial has a new folder")

    async def train(self, progress: RunProgress, inbox: Inbox) -> None:
        assert self._running is not None
        await self._running
        self._has_ended = True

    def is_finished(self, progress: RunProgress) -> bool:
        """A learner's leave follows its deltas on the tape, so all of them have been compared."""
        return self._has_ended and not progress.live_learners

    def idle_seconds_max(self, is_closed: bool) -> float:
        return math.inf

    async def stop(self, progress: RunProgress | None) -> None:
        if self._running is not None:
            self._running.cancel()
            await asyncio.gather(self._running, return_exceptions=True)
        await self._scripts.stop()

    def warnings(self, progress: RunProgress) -> list[str]:
        """Those of the scripts and of the comparison of learners, each once."""
        found = [*self._scripts.warnings, *progress.view.activity.differences.found.values()]
        if self._scripts.done_with("repeated"):
            found.append(SECOND_TRAINING)
        checked = self._scripts.done_with("checked")
        if ids := ", ".join(spec.id for spec in self.learners if spec.id not in checked):
            found.append(f"the script of {ids} ended before it was checked; see its output above")
        return [*dict.fromkeys(found)]


def _report(warnings: Sequence[str]) -> str:
    if not warnings:
        return "\nThe check gave no warnings."
    return "\nThe check gave these warnings:" + "".join(f"\n  - {text}" for text in warnings)
