"""Planned kills of a local run: record the fault on the tape, then `kill -9` the process."""

from __future__ import annotations

import asyncio
import math
import re
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from decodiloco.connect.close import random_incarnation
from decodiloco.errors import ConfigInvalid, Disagreement
from decodiloco.launch.plan import syncer_ids
from decodiloco.launch.progress import RunProgress
from decodiloco.launch.supervisor import Supervisor
from streams.errors import TransientError, UsageError
from streams.events import HardshipInjected
from streams.inbox import Inbox

KILL_POLL_SECONDS = 0.02  # for the merge of a planned kill; then: another look
KILL_TARGET_SECONDS_MAX = 20.0  # for a process to kill; then: the request is invalid: there is none
# For an injected fault to be recorded; then: the command fails; see the logs.
KILL_TAPE_SECONDS_MAX = 20.0
_KILL_PATTERN = re.compile(r"([a-z0-9][a-z0-9-]{0,47})@([0-9]{1,9})")


@dataclass(frozen=True, slots=True)
class Kill:
    """A `kill -9` at syncer step `step`.

    `target` is an id, `learner` for the live learner with the last id, or `syncer` for the leader.
    """

    target: str
    step: int


def parse_kill(text: str, end_steps: int) -> Kill:
    """Parse `learner@40`, `syncer@60` or `b@40`."""
    match = _KILL_PATTERN.fullmatch(text)
    if match is None:
        raise ConfigInvalid(f"--kill {text!r}: write it as learner@40, syncer@60 or an id, b@40")
    kill = Kill(match[1], int(match[2]))
    if kill.step >= end_steps:
        raise ConfigInvalid(f"--kill {text}: the run ends at merge {end_steps}; use an earlier one")
    return kill


def plan_kills(options: Sequence[str], end_steps: int, ids: Sequence[str]) -> tuple[Kill, ...]:
    """The kills for the options `--kill`, by step; `none` alone stands for no kill.

    Default: a learner after a quarter of the steps, the leading syncer after a half.
    """
    if list(options) == ["none"]:
        return ()
    if not options:
        return (Kill("learner", max(1, end_steps // 4)), Kill("syncer", max(1, end_steps // 2)))
    kills = [parse_kill(text, end_steps) for text in options]
    for kill in kills:
        if kill.target not in ("learner", "syncer", *ids):
            known = ", ".join(("learner", "syncer", *ids))
            raise ConfigInvalid(
                f"--kill {kill.target}@{kill.step}: no such target; choose one of {known}"
            )
    return tuple(sorted(kills, key=lambda kill: (kill.step, kill.target)))


def pending_kills(
    kills: Sequence[Kill], injected: Sequence[HardshipInjected], syncers: Sequence[str]
) -> tuple[Kill, ...]:
    """The kills that the tape does not have yet; `seed` of a recorded one is its planned step."""
    done = {Kill(fault.target, fault.seed) for fault in injected}
    done |= {Kill("syncer" if each.target in syncers else "learner", each.step) for each in done}
    return tuple(kill for kill in kills if kill not in done)


def find_target(kill: Kill, learners: Sequence[str], leader: str | None) -> str | None:
    """The id of the process to kill now; None while there is none."""
    if kill.target == "syncer":
        return leader
    if kill.target == "learner":
        return max(learners, default=None)
    return kill.target if kill.target in (*learners, leader) else None


class KillInjector:
    """Carries out each planned kill once the run has reached its step."""

    def __init__(
        self,
        progress: RunProgress,
        supervisor: Supervisor,
        inbox: Inbox,
        note: Callable[[str], None],
    ) -> None:
        self._progress = progress
        self._supervisor = supervisor
        self._inbox = inbox
        self._note = note
        self._incarnation = random_incarnation()

    async def run(self, kills: Sequence[Kill]) -> None:
        """Carry out the kills in order. Raises UsageError for one that finds no process."""
        for number, kill in enumerate(kills, start=1):
            await self._inject(kill, number)

    async def _inject(self, kill: Kill, message_number: int) -> None:
        await _wait_until(lambda: self._progress.state.step >= kill.step)
        target = await self._wait_for_target(kill)
        fault = HardshipInjected(
            speaker="demo",
            life=self._incarnation,
            said=message_number,
            hardship="kill",
            target=target,
            seed=kill.step,
        )
        await self._inbox.send(fault)
        if not await _wait_until(
            lambda: fault in self._progress.injected_faults, KILL_TAPE_SECONDS_MAX
        ):
            raise TransientError(f"kill of {target}: no syncer recorded it on the tape; see logs/")
        pid = self._supervisor.kill(process_name(target))
        if pid is None:
            raise Disagreement(f"kill of {target}: the process ended just before the kill")
        self._progress.record_kill(target, asyncio.get_running_loop().time())
        self._note(f"kill -9 {target} (pid {pid}) at merge {self._progress.state.step}")

    async def _wait_for_target(self, kill: Kill) -> str:
        await _wait_until(
            lambda: self._progress.state.closed is not None or self._target(kill) is not None,
            KILL_TARGET_SECONDS_MAX,
        )
        target = self._target(kill)
        if target is None:
            raise UsageError(
                f"kill {kill.target}@{kill.step}: no such process was running at merge "
                f"{self._progress.state.step}"
            )
        return target

    def _target(self, kill: Kill) -> str | None:
        learners = [id_ for id_ in self._progress.live_learners if self._is_running(id_)]
        leader = self._progress.leader
        return find_target(kill, learners, leader if leader and self._is_running(leader) else None)

    def _is_running(self, id_: str) -> bool:
        return self._supervisor.pid(process_name(id_)) is not None


def process_name(id_: str) -> str:
    """The supervisor's name for the process of a syncer or learner."""
    return id_ if id_ in syncer_ids(16) else f"learner-{id_}"


async def _wait_until(condition: Callable[[], bool], seconds_max: float = math.inf) -> bool:
    """Wait for a condition; False if it does not hold in time."""
    deadline_seconds = time.monotonic() + seconds_max
    while not condition() and time.monotonic() < deadline_seconds:  # noqa: ASYNC110 (of processes)
        await asyncio.sleep(KILL_POLL_SECONDS)
    return condition()
