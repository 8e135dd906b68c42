"""A user's command as the workload of `decodiloco up`."""

from __future__ import annotations

import asyncio
import math
import os
import secrets
import shlex
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from decodiloco.config import Config
from decodiloco.config.resolving import continued_config
from decodiloco.config.times import SUPERVISOR_POLL_SECONDS
from decodiloco.connect.close import SENDER, random_incarnation
from decodiloco.connect.tape_check import last_position
from decodiloco.launch.cluster import LocalMachine
from decodiloco.launch.command import up_advice
from decodiloco.launch.command_checks import check_own_model, check_port
from decodiloco.launch.earlier_run import is_replaceable, set_aside, stored_settings
from decodiloco.launch.folder import check_same_run, existing_config, write_file
from decodiloco.launch.narration import STAND_IN
from decodiloco.launch.own_lines import last_lines_values
from decodiloco.launch.placement import script_variables, shares_device
from decodiloco.launch.plan import ProcessSpec
from decodiloco.launch.progress import RunProgress
from decodiloco.launch.run_name import command_text, is_continued
from decodiloco.launch.scripts import ScriptLearners, script_process
from decodiloco.launch.working_folder import creating_run, open_main_lock, read_run_id
from decodiloco.process.launch import Launch
from decodiloco.process.main_learner import FOLDER_NOTE
from decodiloco.process.resources import usable_cores
from decodiloco.process.script_command import COMMAND_FILE, command_suffix
from decodiloco.process.units import format_age
from streams.errors import TransientError, os_errors_as
from streams.event_parts import Moments
from streams.events import LearnerJoined, LearnerLeft, RunClosing
from streams.inbox import Inbox
from streams.tape import Tape


class UserScript:
    """A `ClusterWorkload` whose learners create the run and evaluate it themselves.

    A host without learners runs the command only until that has created the run.
    """

    def __init__(self, machine: LocalMachine, requested: Config, command: Sequence[str]) -> None:
        folder = machine.folder
        note = machine.display.note
        check_port(command, machine.size.learners_max)
        advice = up_advice(sys.argv, folder, requested.run.name, command)
        self.config = _prepare_folder(folder, requested, command, note, advice)
        for_all = Launch(advice=advice, check=Launch.read().check)
        processes = script_processes(machine, self.config, command, for_all)
        self.learners: Sequence[ProcessSpec] = processes if machine.size.learners else ()
        self._machine = machine
        self._scripts = ScriptLearners(processes, machine.supervisor, machine.display)
        self._scripts.shows_only_main = machine.size.shows_only_main
        self._scripts.on_stop = self._close_run
        self._scripts.hangs.hang_seconds = self.config.here.hang_seconds
        self._inbox: Inbox | None = None  # from `train` on
        self._has_sent_closing = False
        self._running: asyncio.Task[None] | None = None
        self._has_ended = False  # all scripts have ended, none with an error that ends the cluster
        self._is_waiting_over = False  # the wait for learners that stay after the run's end

    async def create_run(self, tape: Tape) -> None:
        with creating_run(tape.run):
            self._machine.display.note("starting the script")
            await until_created(tape, self._scripts_task())
            await self._claim_main(tape)

    async def continue_run(self, tape: Tape) -> None:
        await self._claim_main(tape)

    async def _claim_main(self, tape: Tape) -> None:
        """Takes the lock that makes our first learner the main one, if it is free.

        A `join` or `learner` of this run may share the working folder.
        """
        if not self.learners:
            return
        run_id = await read_run_id(tape)
        folder = self._machine.folder
        with os_errors_as(TransientError, f"folder {folder}", "check the disk"):
            self._scripts.main_lock = open_main_lock(run_id, folder, self._machine.display.note)
        if self._scripts.main_lock.take():
            # Learners of other launchers look in the lock's folder for the note that names the
            # main learner's output folder (`decodiloco.main_folder`).
            with suppress(OSError):  # an earlier start has linked it
                note = self._scripts.main_lock.folder / "logs" / FOLDER_NOTE
                note.symlink_to(folder.resolve() / "logs" / FOLDER_NOTE)

    async def train(self, progress: RunProgress, inbox: Inbox) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._limit_waits_after_end(progress))
            await self._run_scripts(progress, inbox)

    async def _limit_waits_after_end(self, progress: RunProgress) -> None:
        """Ends the wait for learners that do not fetch the final model of the closed run.

        Our own scripts are restarted if they hang. Others are waited for as long as the syncers do.
        """
        await _until(lambda: progress.state.closed is not None)
        seconds_max = progress.state.config.times.orphan_seconds_max
        self._scripts.hangs.end_run(seconds_max)
        await asyncio.sleep(seconds_max)
        clock = asyncio.get_running_loop().time
        await _until(lambda: self._has_ended and progress.lacks_syncer(clock()))
        self._machine.display.note(
            f"WARNING: ending without {', '.join(progress.live_learners)}, which did not ask for "
            f"the final model within {format_age(seconds_max)} of the run's end"
        )
        self._is_waiting_over = True

    async def _run_scripts(self, progress: RunProgress, inbox: Inbox) -> None:
        """Runs the scripts to their end, and notes in `progress` how they ended.

        Raises if all were given up, unless the run has guests.
        """
        self._inbox = inbox
        if progress.state.closing and not progress.state.closed:  # the syncers wait for them all
            self._scripts.start_all()
        self._scripts.has_trained_earlier = bool(progress.state.step)
        self._scripts.on_failure = partial(self._on_failure, progress, inbox)
        progress.ended_scripts = self._scripts.done  # the same dict, which grows as scripts end
        await self._scripts_task()
        if self._scripts.main_lock is not None:  # a host may go on serving its guests
            self._scripts.main_lock.release()
        progress.hung = sorted(self._scripts.hung)
        # At its exit a script reports whether it has "kept" or "replaced" the final weights, and
        # whether its command has "repeated" the training.
        progress.other_weights = self._scripts.done_with("replaced")
        progress.has_second_training = bool(self._scripts.done_with("repeated"))
        have_all_kept = len(self._scripts.done_with("kept")) == len(self.learners)
        progress.all_kept = bool(self.learners) and have_all_kept
        own = {spec.id for spec in self.learners}
        failures = [*self._scripts.given_up.values()]
        has_guests = self._machine.size.listen and progress.state.learners.keys() - own
        if len(failures) < len(own):
            await self._close_if_deserted(progress)
        elif failures and not has_guests:
            raise failures[-1]  # the run stays open; a host with guests goes on serving them
        self._has_ended = True

    def summary_values(self) -> dict[str, Any]:
        """The summary's values that only the scripts' ends show, and not the tape."""
        return {
            "failed_before_join": sorted(self._scripts.failed_before_join),
            "failed_after_training": self._scripts.failed_after_training,
            "joined_after_end": self._scripts.joined_after_end,
            **last_lines_values(self._scripts.done),
        }

    def is_finished(self, progress: RunProgress) -> bool:
        have_all_left = progress.is_finished(has_evaluator=False)
        return self._has_ended and (have_all_left or self._is_waiting_over)

    def idle_seconds_max(self, is_closed: bool) -> float:
        return math.inf  # a script may load, evaluate or save for hours

    async def stop(self, progress: RunProgress | None) -> None:
        """Ends the restarts, stops the scripts, and gives up the main learner's lock."""
        if self._running is not None:
            self._running.cancel()
            await asyncio.gather(self._running, return_exceptions=True)
        if progress and progress.state.closed is not None:  # they may be saving the final model
            await self._machine.supervisor.wait_ended([spec.name for spec in self.learners])
        await self._scripts.stop()
        if self._scripts.main_lock is not None:
            self._scripts.main_lock.close()

    def _scripts_task(self) -> asyncio.Task[None]:
        """The task that runs the scripts. The first call starts it."""
        if self._running is None:
            self._running = asyncio.create_task(self._scripts.run())
        return self._running

    async def _close_if_deserted(self, progress: RunProgress) -> None:
        """Waits until no learner is left, and closes the run if a script has stopped it early.

        Guests may train on meanwhile. Raises TransientError if the scripts left for another reason.
        """
        await _until(lambda: not progress.live_learners)
        if not (progress.state.closing or self._has_sent_closing):
            if {departure.reason for departure in progress.view.departures.values()} == {"failed"}:
                raise TransientError(
                    "the script failed, although its command ended with exit code 0; a shell "
                    "script needs `set -e` for restarts. The same command continues the run"
                )
            if not self._scripts.done_with("stopped"):
                raise TransientError(
                    "all scripts have left before the run's end, after a signal or by `leave`. "
                    "The same command continues the run; session.finish() would end it"
                )
            self._machine.display.note("all scripts have ended before the run; closing it")
            await self._close_run()

    async def _close_run(self) -> None:
        await _until(lambda: self._inbox is not None)  # a script may stop before `train` is called
        assert self._inbox is not None
        message = RunClosing(speaker=SENDER, life=random_incarnation(), said=1, reason="asked")
        await self._inbox.send(message)
        self._has_sent_closing = True

    async def _on_failure(self, progress: RunProgress, inbox: Inbox, learner: str) -> None:
        """Keeps the run from waiting for a learner that has failed, or says how to."""
        state = progress.state
        progress.given_up = sorted(self._scripts.given_up)
        if learner not in state.learners and len(state.learners) < state.config.learners_min:
            await self._stand_in(progress, inbox, learner)
        remaining = len({*progress.live_learners, *progress.expected} - {*progress.given_up})
        lacks_quorum = 0 < remaining < state.quorum and not state.closing
        if learner in progress.given_up and lacks_quorum:
            self._machine.display.note(
                f"WARNING: a merge needs {state.quorum} learners; to continue with {remaining}: "
                f"decodiloco set {shlex.quote(str(self._machine.folder))} quorum={remaining}"
            )

    async def _stand_in(self, progress: RunProgress, inbox: Inbox, learner: str) -> None:
        """Puts a learner that failed before its first join on the tape, as joined and failed.

        Merging begins when `learners_min` ids have joined, so the others would wait for it.
        """
        state = progress.state
        counters = {"learner": learner, "seen": state.position, "cursor": b""}
        counters |= {"learner_step": 0, "tokens_trained": 0}
        join_fields = {
            "slot": 0,  # the syncer assigns the real one
            "nonce": secrets.token_bytes(16),
            "region": self.config.here.region,
            "layout_digest": state.layout.digest,
            "fingerprint": STAND_IN,
            "versions": state.versions,
            "moments": Moments(source="zero", age_steps=0),
        }
        await inbox.send(LearnerJoined.model_validate(counters | join_fields))
        await _until(lambda: learner in progress.state.learners or bool(progress.state.closed))
        if known := progress.state.learners.get(learner):
            # `said` is the sequence number, and this is the first message after the join.
            leave_fields = {"said": 1, "reason": "failed", "adopted": (), "digest": b""}
            # In a fork, the learner has inherited a data cursor, which its leave must keep.
            leave_fields |= {"incarnation": known.incarnation, "cursor": known.cursor}
            await inbox.send(LearnerLeft.model_validate(counters | leave_fields))


def script_processes(
    machine: LocalMachine, config: Config, command: Sequence[str], for_all: Launch
) -> list[ProcessSpec]:
    """Describes a process of the user's `command` for each learner of this machine.

    The first is the main learner (an empty role), and the others are its siblings. A host without
    learners runs one opener, which exits once it has created the run. `for_all` has the launch
    variables that all get.
    """
    ids = machine.size.learner_ids if machine.size.learners else ("opener",)
    first_role = "" if machine.size.learners else "opener"
    placed = script_variables(config.here, len(ids), machine.display.note)
    has_set_threads = "threads" in config.here.model_fields_set or "OMP_NUM_THREADS" in os.environ
    processes = []
    for id_, variables in zip(ids, placed, strict=True):
        launch = replace(
            for_all,
            run=str(machine.folder.resolve() / "run.toml"),
            learner=id_,
            role=first_role if id_ == ids[0] else "sibling",
            learners=str(len(ids)),
            shares_device="1" if shares_device(variables, placed) else "",
            cores="" if has_set_threads else str(usable_cores()),
        )
        processes.append(script_process(command, launch, machine.folder, variables))
    return processes


async def until_created(tape: Tape, scripts: asyncio.Task[None]) -> None:
    """Waits for the tape's first event, or raises the error of the scripts."""
    while not await last_position(tape):  # it cannot be followed before it exists
        await asyncio.sleep(SUPERVISOR_POLL_SECONDS)
        if scripts.done():
            scripts.result()


def _prepare_folder(
    folder: Path,
    requested: Config,
    command: Sequence[str],
    note: Callable[[str], None],
    advice: str,
) -> Config:
    """Checks the folder's earlier run, stores the command, and returns the config to run with.

    A run that has merged nothing is replaced, since the script may have been fixed.
    """
    check_own_model(requested)
    config = requested
    existing = existing_config(folder)
    if existing and is_replaceable(folder, existing):
        set_aside(folder, existing, note)
    elif existing:
        check_same_run(folder, requested, stored_settings(existing))
        config = continued_config(existing, requested)
        if not is_continued(folder, command):
            earlier = command_suffix(folder).removeprefix(" -- ") or "the built-in trainer"
            note(f"WARNING: this continues a run of {earlier}. {advice}")
    write_file(folder / COMMAND_FILE, command_text(command) + "\n")
    note(f"run {config.run.name} is in {folder}")
    return config


async def _until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110 (polled like the display)
        await asyncio.sleep(SUPERVISOR_POLL_SECONDS)
