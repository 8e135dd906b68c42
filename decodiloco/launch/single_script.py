"""A user's command without a cluster around it: for `learner`, `join` and `open`.

Restarts, signals and errors are those of `up`, since all use `ScriptLearners`.
"""

from __future__ import annotations

import asyncio
import shlex
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from blake3 import blake3

from decodiloco.config import Config
from decodiloco.connect.backends import connect_role, disk_folder
from decodiloco.connect.close import close_run, may_steer
from decodiloco.connect.guest import check_invitation, invitation_of, stay
from decodiloco.connect.run_connection import RunAddress
from decodiloco.connect.wait_for_open import wait_until_open
from decodiloco.launch.command import learner_advice
from decodiloco.launch.command_checks import check_own_model
from decodiloco.launch.display import Display
from decodiloco.launch.folder import lock_folder
from decodiloco.launch.learner_view import LearnerView
from decodiloco.launch.log_rotation import keep_rotating
from decodiloco.launch.logs import entry_text
from decodiloco.launch.placement import script_variables
from decodiloco.launch.plan import ProcessSpec
from decodiloco.launch.scripts import SECOND_TRAINING, ScriptLearners, script_process
from decodiloco.launch.supervisor import Supervisor, stop_leftover_processes
from decodiloco.launch.working_folder import MainLock, open_main_lock, read_run_id, wait_for_creator
from decodiloco.process.launch import Launch
from decodiloco.process.logs import diverted_logging
from decodiloco.process.signals import interrupting_signals, run_until_stopped
from streams.errors import TransientError, UsageError, os_errors_as

DISK_ADVICE = "set here.disk to a writable folder"


class SingleScript:
    """Runs a user's command as one learner, or to create a run. Its log is below `here.disk`.

    The script loads `path` with `settings`, which gave `config`. Any signal that asks to stop
    raises KeyboardInterrupt, once the script has ended.
    """

    def __init__(
        self, config: Config, id_: str, path: Path, settings: Sequence[str], command: Sequence[str]
    ) -> None:
        check_own_model(config)
        self._config = config
        self._command = command
        self._launch = Launch(
            str(path.absolute()), id_, shlex.join(settings), advice=learner_advice(command)
        )
        self._display = Display(sys.stdout, time.monotonic, is_for_script=True)
        self._note = self._display.note
        # Runs on different servers may have the same name, so the folder's has a digest too.
        host = blake3(config.here.nats.encode()).hexdigest(4)
        self._folder = disk_folder(config) / "scripts" / f"{config.run.name}-{id_}-{host}"
        [self._variables] = script_variables(config.here, 1, self._note)

    def create_run(self) -> None:
        """Runs the script as far as its join, which creates the run or compares its model."""
        with self._alone_in_folder():
            self._run(replace(self._launch, role="opener"), None, None)

    def train(self, wait_seconds: float) -> None:
        """Waits for the run, and keeps the script running as its learner until the end."""
        with self._alone_in_folder():
            # On an invited machine, `stay` repeats the wait if the host is away or has forked.
            run_id = stay(self._config, wait_seconds, partial(_wait_for_run, wait_seconds))
            wait_for_creator(self._config.run.name)  # an `up` here gets the main learner first
            with os_errors_as(TransientError, f"folder {self._folder.parent}", DISK_ADVICE):
                main_lock = open_main_lock(run_id, self._folder.parent, self._note)
            with closing(main_lock):
                self._train(main_lock)

    def _train(self, main_lock: MainLock) -> None:
        """Runs the script as a learner, and shows its progress and its summary."""
        path = self._folder.absolute() / "report"
        view = LearnerView(self._launch.learner, path, self._display)
        try:
            self._run(replace(self._launch, report_file=str(path)), main_lock, view)
        finally:
            view.refresh()
        view.show_summary()

    @contextmanager
    def _alone_in_folder(self) -> Iterator[None]:
        """Locks the learner's folder, stops what an earlier start has left, and shows our log."""
        name = self._launch.run if invitation_of(self._config) else f"id {self._launch.learner}"
        refusal = f"{name} is in use on this machine; each learner needs its own, so stop the other"
        with (
            interrupting_signals(),
            diverted_logging(lambda entry: self._note(entry_text(entry))),
            lock_folder(self._folder, refusal, DISK_ADVICE),
        ):
            for leftover in stop_leftover_processes(self._folder):
                self._note(f"stopped {leftover}, left over from an earlier start")
            yield

    def _run(self, launch: Launch, main_lock: MainLock | None, view: LearnerView | None) -> None:
        """Runs the script to its end, with restarts."""
        stage_folder = main_lock.folder if main_lock else self._folder
        spec = script_process(self._command, launch, stage_folder, self._variables)
        on_stop = partial(self._note, "stopping the script ...")
        if not run_until_stopped(self._supervise(spec, main_lock, view), on_stop):
            raise KeyboardInterrupt

    async def _supervise(
        self, spec: ProcessSpec, main_lock: MainLock | None, view: LearnerView | None
    ) -> None:
        """Runs the script with log rotation and the `view` beside it. Raises if it is given up."""
        supervisor = Supervisor(self._folder, self._note)
        scripts = ScriptLearners([spec], supervisor, self._display, shows_info=True)
        scripts.on_failure = partial(check_invitation, self._config)
        scripts.main_lock = main_lock
        scripts.hangs.hang_seconds = self._config.here.hang_seconds
        scripts.on_stop = self._close_run if may_steer(self._config.here) else None
        tasks = [asyncio.create_task(keep_rotating(self._folder, self._note))]
        if view is not None:
            tasks.append(asyncio.create_task(view.follow()))
        try:
            await scripts.run()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.shield(scripts.stop())
            supervisor.delete_pid_file()
        if scripts.given_up:
            raise scripts.given_up[spec.id]
        if scripts.done_with("repeated"):  # the command went on to a second training
            raise UsageError(SECOND_TRAINING)

    async def _close_run(self) -> None:
        self._note(await close_run(_address_of(self._config)))


def _address_of(config: Config) -> RunAddress:
    here = config.here
    return RunAddress(here.nats_endpoint, config.run.name, here.store, here.store_endpoint)


def _wait_for_run(seconds_max: float, config: Config) -> str:
    """Waits until the run is created, and returns its id."""
    address = _address_of(config)

    async def wait() -> str:
        await wait_until_open(address, "learner", seconds_max)
        async with await connect_role(address.nats, "learner", seconds_max) as connection:
            return await read_run_id(connection.tape(address.run))

    return asyncio.run(wait())
