"""Runs a user's command as the learners of this machine: starts, shows and restarts them.

A failure may be the script's, which no restart fixes, or one learner's, as of a broken GPU. They
differ in whether the script trains anywhere. So until a learner here has trained H steps, a
failure ends everything; after that, a learner that keeps failing is given up alone.
"""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import signal
import socket
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Literal, NamedTuple

from decodiloco.config.times import SIGKILL_SECONDS, SIGTERM_SECONDS, SUPERVISOR_POLL_SECONDS
from decodiloco.launch.attempt import Attempt
from decodiloco.launch.command import named_files
from decodiloco.launch.command_checks import PORT_ADVICE
from decodiloco.launch.display import Display
from decodiloco.launch.hang_watch import HangPolicy
from decodiloco.launch.own_lines import (
    BEFORE_JOIN,
    MISSING_GUARD,
    MISSING_GUARD_SIGNS,
    empty_loop_text,
    late_failure_text,
)
from decodiloco.launch.placement import GpuWatch
from decodiloco.launch.plan import ProcessSpec
from decodiloco.launch.start_gate import StartGate
from decodiloco.launch.supervisor import ProcessFailed, Restarts, Supervisor, how_it_ended
from decodiloco.launch.working_folder import MainLock
from decodiloco.process.change_notifier import ChangeNotifier
from decodiloco.process.launch import Launch, Stage
from decodiloco.process.signals import STOP_SIGNALS, stop_signal
from streams.errors import Failure, UsageError

JOIN_POLL_SECONDS = 0.05  # for the first script to join, or for a user's keys; then: another look
MAIN_ROLE = ""  # the `Launch.role` of the main learner; each further one is a "sibling"
MAIN_IS_DOWN = (
    "no script here has `session.is_main` until the main learner is back, so its files may miss "
    "the best model; `decodiloco export RUN --best -o best` writes that"
)
SECOND_TRAINING = (
    "only the command's first training was run; start each fold, seed or stage with its own "
    "`decodiloco up -- COMMAND`"
)

Ending = Literal["done", "interrupted", "unjoined", "early", "final", "late"]
"""How an attempt ended.

    done          exit code 0 after a join, or a second training after a finished one
    interrupted   killed, preempted, hung, or failed in the middle of training: a restart may help
    unjoined      exit code 0 without a join
    early         failed before its H-th step: a restart may help if the script trains elsewhere
    final         a wrong call of the session, or the user has quit a debugger
    late          failed with the final model, as while it saved it
"""


def ending_of(status: int, stages: Counter[str]) -> Ending:
    """Classifies how one start of a script ended, which decides whether it is restarted.

    `status` is its exit code. `stages` counts the ranks that reported each milestone, such as
    "joined" the run or "finished" with the final model. The results are: done (ended well),
    interrupted (a restart may help), unjoined (never called `join`), early (failed in its first
    steps), final (no restart helps) and late (failed after the training).
    """
    # The command began a second training, which was refused. Its exit code says nothing.
    if stages["repeated"]:
        return "done" if stages["finished"] else "final"
    if stages["preempted"]:  # Lightning then exits with 0
        return "interrupted"
    if stages["hung"] and not stages["finished"]:  # otherwise torchrun has restarted it
        return "interrupted"
    if not status:
        return "done" if stages["joined"] or stages["finished"] else "unjoined"
    if stages["refused"] or stages["debugged"]:  # a usage error, or the user quit a debugger
        return "final"
    if status in (-signal.SIGKILL, 128 + signal.SIGKILL):  # a shell adds 128
        return "interrupted"
    if stages["finished"]:
        return "late"
    # Several ranks have trained, and not all of them have left the run: one has died.
    has_lost_rank = stages["stepped"] > max(1, stages["left"])
    has_trained_a_while = stages["steady"]
    return "interrupted" if has_trained_a_while or has_lost_rank else "early"


def is_lone_torchrun(command: Sequence[str]) -> bool:
    """Whether this is a torchrun for which any port will do.

    That is so if nothing names a port, and no other node expects the default one.
    """
    line = " ".join(command)
    is_torchrun = re.search(r"torchrun|torch\.distributed\.run", line)
    is_arranged = re.search("--nnodes|--master|--rdzv", line)
    has_variables = any(name.startswith(("PET_", "MASTER_")) for name in os.environ)
    return bool(is_torchrun) and not (is_arranged or has_variables)


def script_process(
    command: Sequence[str], launch: Launch, folder: Path, variables: Mapping[str, str]
) -> ProcessSpec:
    """Describes the process that runs the user's `command` as one learner.

    `launch` reaches the script as environment variables. It names a stage file beside the log in
    `folder`, in which the script reports how far it has got.
    """
    name = f"learner-{launch.learner}"
    launch = replace(launch, stage_file=str(folder.resolve() / "logs" / f"{name}.stage"))
    launch = replace(launch, files=shlex.join(named_files(command)))
    added = {"PYTHONUNBUFFERED": "1", **variables, **launch.variables()}
    return ProcessSpec(
        name, launch.learner, module="", arguments=tuple(command), variables=tuple(added.items())
    )


class _LateFailure(NamedTuple):
    """A script that has failed with the final model."""

    failure: Failure
    stages: Counter[str]


class ScriptLearners:
    """Runs the scripts of this machine's learners, and restarts those that fail.

    The first learner goes ahead until it has joined; see `StartGate` for the others meanwhile. So
    it downloads the data and creates the run alone. If it fails until its first step, the others
    are not waited for, and the mistake is shown once. If it is killed, they go on if they can.
    `shows_info` is as in `ScriptOutput`.
    """

    def __init__(
        self,
        learners: Sequence[ProcessSpec],
        supervisor: Supervisor,
        display: Display,
        shows_info: bool = False,
    ) -> None:
        self.given_up: dict[str, Failure] = {}  # by id, the reason
        self.hung: set[str] = set()  # ids whose script was ended for a hang
        self.done: dict[str, Counter[str]] = {}  # by id, what a script that ended well reported
        # Further learners whose own lines failed although the main learner's did not.
        self.failed_before_join: set[str] = set()
        self.failed_after_training: dict[str, str] = {}  # by id, the reason and the remedy
        self.joined_after_end: dict[str, str] = {}  # by id, what that means for its script
        self.main_lock: MainLock | None = None  # shared with other launchers in this folder
        self.shows_only_main = False  # then the other learners show only their errors
        self.has_trained_earlier = False  # in an earlier start, so the script is known to work
        # Gets the id of each learner that fails although the script trains.
        self.on_failure: Callable[[str], Awaitable[None]] | None = None
        # Closes the run when the main learner's script has stopped. A guest has none.
        self.on_stop: Callable[[], Awaitable[None]] | None = None
        self.hangs = HangPolicy()
        self._learners = list(learners)
        self._attempts: dict[str, Attempt] = {}  # by id, those that have not been seen to end
        self._supervisor = supervisor
        # The milestones of the main learner's script, once it has had the chance to save results.
        self._main_stages: Counter[str] | None = None
        self._display = display
        self._shows_info = shows_info
        self._lacks_guard = False  # a worker process has run the script's training again
        self._changes = ChangeNotifier()
        self._gpus = GpuWatch(display.note)
        self._waits_for_first = True  # the others wait until the first learner has joined
        self._was_first_killed = False  # the first learner was killed before its join
        self._gate: StartGate | None = None  # with several learners, from `run` on
        self._starts_early = False  # the others start beside the first, and wait at the gate
        self._has_stepped = False  # some learner has survived its first step
        self._has_trained = False  # some learner has made `inner_steps` steps, or all of its own
        self._has_finished = False  # some learner has the final model
        self._may_yet_train = {spec.id for spec in learners}  # ids not known to fail or be done
        self._joined: set[str] = set()  # ids whose script has got past `join` in some attempt
        self._stepped: set[str] = set()  # and those that have made a step
        self._late_failures: dict[str, _LateFailure] = {}  # by id

    def start_all(self) -> None:
        """Lets the others go on, whatever the first has done."""
        if self._waits_for_first and self._gate is not None:
            self._gate.open()
        self._waits_for_first = False
        self._changes.notify()

    async def run(self) -> None:
        """Runs the scripts until all have ended or are given up.

        The first learner is the main one, which saves the script's files; the others are its
        siblings. They wait until it has joined: at a gate within their script if that is possible,
        or else before their start.

        Raises for a script that does not train at all. Also raises if the main learner fails with
        the final model, but only when the others have ended.
        """
        if self.main_lock is not None and not self.main_lock.take():
            self._display.note("another learner in this folder is the main one (`session.is_main`)")
            self._learners[0] = _in_role(self._learners[0], "sibling")
        held = {spec.id for spec in self._learners if self._supervisor.is_held(spec.name)}
        self._may_yet_train -= held  # a planned fault keeps them out until the others train
        if self._learners[0].id in held:
            self.start_all()
        if len(self._learners) > 1:
            first = self._learners[0]
            logs = self._supervisor.log_path(first).parent.resolve()
            self._gate = StartGate(first.arguments, logs)
            self._starts_early = self._waits_for_first and self._gate.shut()
        async with asyncio.TaskGroup() as group:
            for spec in self._learners:
                group.create_task(self._keep_running(spec))
        if self._learners[0].id not in self._late_failures:
            await self._replace_main()
        for id_, (failure, stages) in sorted(self._late_failures.items()):
            if self._main_stages is None:
                raise ProcessFailed(f"{failure}; fix it and start again to get the final model")
            text = late_failure_text(str(failure), stages, self._main_stages)
            self.failed_after_training[id_] = text

    def done_with(self, stage: Stage) -> list[str]:
        """The learners whose script has ended well, and has reached this stage."""
        return sorted(id_ for id_, stages in self.done.items() if stages[stage])

    async def stop(self) -> None:
        """Stops all scripts: after Ctrl-C with SIGINT, otherwise with SIGTERM. Cancel `run` first.

        A script leaves the run at its next step. One that waits at a prompt makes none, so it is
        killed sooner.
        """
        is_prompting = self._display.is_prompting
        seconds = SIGKILL_SECONDS if is_prompting else SIGTERM_SECONDS
        is_interrupted = stop_signal() == signal.SIGINT
        names = [spec.name for spec in self._learners]
        # Waiting learners have nothing to save, and would only repeat the first one's output.
        if self._waits_for_first:
            for spec in self._learners[1:]:
                if waiting := self._attempts.pop(spec.id, None):
                    waiting.kill()
        attempts = [*self._attempts.values()]
        self._attempts.clear()
        for attempt in attempts:
            attempt.list_processes()
        await asyncio.gather(
            self._supervisor.stop(names, seconds, interrupted=names if is_interrupted else ()),
            *(attempt.wait_ended(seconds, is_interrupted) for attempt in attempts),
        )
        if self._gate is not None:
            self._gate.open()

    def _start_all_if_loaded(self, stages_of_first: Counter[str]) -> None:
        """Stops the other learners' wait for a first learner that was killed before it joined.

        They wait so that only one script downloads and prepares the data. That is known to be done
        when the first one, or all the others, have reported that they are "joining" the run.
        """
        if not (self._waits_for_first and self._was_first_killed):
            return
        others = (Launch.read(dict(spec.variables)) for spec in self._learners[1:])
        if stages_of_first["joining"] or all(launch.stages()["joining"] for launch in others):
            self.start_all()

    async def _replace_main(self) -> None:
        """Lets another learner save the script's files, if the main one has not ended well.

        A script saves its files only as the main learner. So one that has "finished" with the final
        model, or else one that has "stopped" early, is run again in that role.
        """
        ids = self.done_with("finished")
        if not ids and self._learners[0].id in self.given_up:
            ids = self.done_with("stopped")  # the run is open, since a sibling cannot stop it
        if self._main_stages is not None or not ids:
            return
        lock = self.main_lock
        if lock is not None and (not lock.take() or lock.is_done):
            return  # the main learner of another launcher saves the files, or has saved them
        spec = next(spec for spec in self._learners if spec.id == ids[0])
        self._display.note(
            f"the main learner is gone; starting the script of {spec.id} in its place to save files"
        )
        del self.done[spec.id]
        await self._keep_running(_in_role(spec, MAIN_ROLE))
        if spec.id in self.given_up:
            raise self.given_up[spec.id]

    async def _end_main(self, stages: Counter[str]) -> None:
        """Notes that the main learner's script has exited without an error.

        Its reported `stages` say whether it has "finished" with the final model, or "stopped"
        before its last step. In the second case the run is closed for all learners.
        """
        if stages["finished"]:
            self._main_stages = stages
        elif stages["stopped"] and self.on_stop is not None:
            self._main_stages = stages
            self._display.note("the main learner's script has stopped; closing the run")
            await self.on_stop()
        if self._main_stages is not None and self.main_lock is not None:
            self.main_lock.mark_done()

    async def _keep_running(self, spec: ProcessSpec) -> None:
        """Runs a learner's script again and again, until it ends well or is given up.

        After each attempt, the exit code and the `stages` (the milestones that the script has
        reported) decide what follows. Raises its failure if the script trains on no learner.
        """
        launch = Launch.read(dict(spec.variables))
        if not self._starts_early:
            await self._wait_for_first(spec)
        restarts = Restarts(self._display.note)
        while True:
            status = await self._run_attempt(spec, launch)
            stages = launch.stages()
            if stages["hung"]:
                self.hung.add(spec.id)
            if stages["finished"]:
                self._note_if_loop_was_empty(launch)
            has_finished_well = not status and stages["finished"]
            if self._supervisor.had_injected_fault(spec.name) and not has_finished_well:
                self._note_if_main_is_down(launch)
                continue  # after an injected fault it is restarted at once
            if stages["killed"]:  # on purpose, by `up --check`, to try a restart
                continue
            ending = ending_of(status, stages)
            if ending == "done":
                self.done[spec.id] = stages
                self._note_will_not_train(spec)
                self.start_all()
                if launch.role != "sibling":
                    await self._end_main(stages)
                return
            failure = self._failure(spec, ending, status, stages)
            if launch.check:  # a restart would hide what the check is meant to find
                raise failure
            # Restarted only to fetch the final model, it may have failed for its earlier reason.
            may_be_earlier_failure = restarts.count and not stages["stepped"]
            if ending == "late" and not may_be_earlier_failure:
                self._late_failures[spec.id] = _LateFailure(failure, stages)
                self._note_will_not_train(spec)
                return
            has_reached_join = stages["joining"] or stages["joined"]
            if ending == "early" and not has_reached_join:
                self._note_failure_before_join(launch)
            if ending != "interrupted" and not await self._trains_elsewhere(spec):
                raise failure
            self._was_first_killed |= self._waits_for_first
            self._start_all_if_loaded(stages)
            if self.on_failure is not None and self._has_trained:
                await self.on_failure(spec.id)
            # Once the run is over, one restart is enough to fetch and save the final model.
            is_hopeless = ending in ("final", "late") or (self._has_finished and restarts.count)
            how = "was preempted" if stages["preempted"] else _how_it_failed(status, stages)
            has_worked = bool(stages["steady"])  # it has trained a while, not only loaded
            if is_hopeless or not await restarts.pause(f"learner {spec.id} {how}", has_worked):
                await self._give_up(spec, failure, 1 + restarts.count)
                return
            if has_worked or ending == "interrupted":  # the others may train meanwhile
                self._note_if_main_is_down(launch)

    async def _wait_for_first(self, spec: ProcessSpec) -> None:
        if spec.id != self._learners[0].id:
            await self._changes.wait(lambda: not self._waits_for_first)

    def _note_failure_before_join(self, launch: Launch) -> None:
        """Warns of a further learner that fails before the `join` that the main one has passed.

        The cause is usually a line that only one process may run, such as one that creates a
        folder. A learner that has joined in an earlier attempt cannot have that mistake.
        """
        id_ = launch.learner
        is_new = id_ not in self._joined and id_ not in self.failed_before_join
        has_main_joined = self._learners[0].id in self._joined
        if launch.role == "sibling" and is_new and has_main_joined:
            self.failed_before_join.add(id_)
            self._display.note(f"WARNING: learner {id_} failed {BEFORE_JOIN}")

    def _note_if_loop_was_empty(self, launch: Launch) -> None:
        """Says once that a learner has joined so late that it finished without a training step.

        Nothing is said if no learner here has stepped: then all were only started to fetch a
        finished run's model.
        """
        id_ = launch.learner
        have_only_others_stepped = bool(self._stepped) and id_ not in self._stepped
        if have_only_others_stepped and id_ not in self.joined_after_end:
            self.joined_after_end[id_] = empty_loop_text(id_, is_main=launch.role != "sibling")
            self._display.note(self.joined_after_end[id_])

    def _note_if_main_is_down(self, launch: Launch) -> None:
        """If this restarted learner is the main one, says that nobody saves files meanwhile."""
        if launch.role != "sibling" and len(self._learners) > 1:
            self._display.note(MAIN_IS_DOWN)

    async def _trains_elsewhere(self, spec: ProcessSpec) -> bool:
        """After this learner's failure, finds out whether the script trains on another learner.

        If so, the fault is this learner's and not the script's. It waits until one has trained, or
        none is left that could.
        """
        self._note_will_not_train(spec)
        if spec.id == self._learners[0].id:
            if not (self._has_stepped or self.has_trained_earlier):
                return False  # the others would only repeat its mistake
            self.start_all()
        await self._changes.wait(lambda: self._has_trained or not self._may_yet_train)
        return self._has_trained

    def _note_will_not_train(self, spec: ProcessSpec) -> None:
        self._may_yet_train.discard(spec.id)
        self._changes.notify()

    async def _give_up(self, spec: ProcessSpec, failure: Failure, failures: int) -> None:
        """Stops restarting a learner, with a warning. Raises `failure` if no other one trains."""
        if not await self._trains_elsewhere(spec):
            raise failure
        self.given_up[spec.id] = failure
        count = f" after {failures} failures in a row" if failures > 1 else ""
        reason = str(failure).removeprefix(f"learner {spec.id}: ")
        if spec is self._learners[0] and len(self._learners) > 1:
            reason += "; another learner gets `session.is_main` at the end"
        self._display.note(f"WARNING: learner {spec.id} will not be restarted{count}: {reason}")
        if self.on_failure is not None:
            await self.on_failure(spec.id)

    def _failure(
        self, spec: ProcessSpec, ending: Ending, status: int, stages: Counter[str]
    ) -> Failure:
        """The error for an attempt that has not ended well, with advice if its cause is known."""
        command = shlex.join(spec.arguments)
        if stages["repeated"]:  # the command began a second training
            return UsageError(SECOND_TRAINING)
        if ending == "unjoined":
            return UsageError(
                f"`{command}` ended without joining the run; call decodiloco.join(model=..., "
                "optimizer=...) in it, or add a callback, and pass no config"
            )
        text = f"learner {spec.id}: `{command}` {_how_it_failed(status, stages)}"
        if ending == "late":
            text += " after the run's end"
        elif stages["debugged"] and len(self._learners) > 1:
            text += " at a breakpoint; only a single learner gets your input, so use --learners 1"
        if not Launch.read(dict(spec.variables)).check:  # the check keeps no logs
            text += f" (full log: {self._supervisor.log_path(spec)})"
        return ProcessFailed(f"{text}. {MISSING_GUARD}" if self._lacks_guard else text)

    async def _run_attempt(self, spec: ProcessSpec, launch: Launch) -> int:
        """Runs the command once, and returns its exit code.

        Meanwhile it shows the script's output, and follows the milestones (`stages`) that it
        reports. Each learner but the main one (a "sibling") gets a free port for torchrun.
        """
        if launch.role == "sibling" or is_lone_torchrun(spec.arguments):
            spec = replace(spec, variables=(*spec.variables, *_own_port().items()))
        if self._gate is not None and spec.id != self._learners[0].id:
            spec = replace(spec, variables=(*spec.variables, *self._gate.variables().items()))
        attempt = Attempt(spec, self._supervisor, self._display, self.hangs, self._shows_info)
        is_further = launch.role == "sibling" and spec.id != self._learners[0].id
        attempt.is_quiet = self.shows_only_main and is_further
        self._attempts[spec.id] = attempt
        has_input = len(self._learners) == 1  # several would take each other's keystrokes
        running = asyncio.ensure_future(attempt.run(has_input))
        try:
            await self._wait_for_first(spec)  # a waiting learner is neither shown nor watched
            has_ended = False
            while not has_ended:
                is_awaited = self._waits_for_first and len(self._learners) > 1
                is_urgent = is_awaited or self._display.is_prompting
                seconds = JOIN_POLL_SECONDS if is_urgent else SUPERVISOR_POLL_SECONDS
                await asyncio.wait([running], timeout=seconds)
                has_ended = running.done()
                self._note_output(launch, attempt.show_output(has_ended))
                if has_input:
                    attempt.show_prompt()
                attempt.poll()
                self._gpus.check(spec.id, dict(spec.variables), attempt.stages)
                self._note_stages(spec.id, attempt.stages, is_running=not has_ended)
                self._start_all_if_loaded(attempt.stages)
        finally:
            running.cancel()
        status = running.result()
        if -status in STOP_SIGNALS or self._supervisor.had_injected_fault(spec.name):
            await attempt.wait_ended(SIGTERM_SECONDS)
        if status:
            attempt.kill()
        if status and not self._supervisor.had_injected_fault(spec.name):
            attempt.show_error()
        del self._attempts[spec.id]
        return status

    def _note_output(self, launch: Launch, lines: Sequence[str]) -> None:
        """Looks for known mistakes in a script's new lines."""
        for line in lines:
            self._lacks_guard |= any(sign in line for sign in MISSING_GUARD_SIGNS)
            if launch.role == "sibling" and "address already in use" in line.lower():
                self._display.note(f"learner {launch.learner} found a port taken; {PORT_ADVICE}")

    def _note_stages(self, id_: str, stages: Counter[str], is_running: bool) -> None:
        """Notes how far a script has got, and lets the others start once it has joined.

        `stages` are the milestones that it has reported: "joined" the run, "stepped" once, "steady"
        after `inner_steps` steps, and "finished" with the final model. A join or a first step
        counts only while the script runs, since it may have failed right there.
        """
        if stages["joined"]:
            self._joined.add(id_)
            self.failed_before_join.discard(id_)  # a restart has helped
        if stages["stepped"]:
            self._stepped.add(id_)
        has_trained_to_end = stages["stepped"] and stages["finished"]
        self._has_trained |= bool(stages["steady"] or has_trained_to_end)
        self._has_finished |= bool(stages["finished"])
        is_past_start = bool(stages["steady"] or stages["finished"])
        self._has_stepped |= is_past_start or bool(stages["stepped"] and is_running)
        if is_past_start or (stages["joined"] and is_running):
            self.start_all()


def _how_it_failed(status: int, stages: Counter[str]) -> str:
    return "hung" if stages["hung"] else how_it_ended(status)


def _in_role(spec: ProcessSpec, role: str) -> ProcessSpec:
    variables = dict(spec.variables)
    variables |= replace(Launch.read(variables), role=role).variables()
    return replace(spec, variables=tuple(variables.items()))


def _own_port() -> dict[str, str]:
    """Variables that give a torchrun a free port: two cannot both have the default one."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        _, port = server.getsockname()
    return {"MASTER_PORT": str(port), "PET_MASTER_PORT": str(port)}
