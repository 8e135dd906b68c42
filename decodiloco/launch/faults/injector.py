"""Carries out schedules of faults: records each on the tape, and then signals the process.

A learner that stays down is started again at once, and waits before its join. So it returns at its
place on the tape, which already includes the time that its script took to load.
"""

from __future__ import annotations

import asyncio
import math
import signal
import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial

from decodiloco.connect.close import random_incarnation
from decodiloco.launch.faults.schedule import (
    SENDER,
    Fault,
    find_target,
    late_joiners,
    pending_faults,
    spot_faults,
)
from decodiloco.launch.plan import ClusterSize, process_name, syncer_ids
from decodiloco.launch.progress import RunProgress
from decodiloco.launch.supervisor import Supervisor
from decodiloco.protocol.pace import pace_of
from streams.errors import TransientError
from streams.event_parts import IDLE_SPEED
from streams.events import HardshipInjected
from streams.inbox import Inbox

FAULT_POLL_SECONDS = 0.02  # for the place of a planned fault; then: another look
FAULT_GAP_SECONDS_MAX = 60.0  # for a tape's next fault, if the run cannot advance; then: it comes
# For an injected fault to be recorded; then: the command fails; see the logs.
FAULT_TAPE_SECONDS_MAX = 120.0
NEWEST_FAULTS = 8  # on the tape, among which one that was just sent is looked for


def hold_absent_learners(
    supervisor: Supervisor, size: ClusterSize, faults: Sequence[Fault]
) -> None:
    """Makes late and spot learners wait before their join. Call it before the learners start."""
    absent = *late_joiners(faults), *size.spot_ids
    for id_ in size.learner_ids:
        supervisor.set_held(process_name(id_), id_ in absent)


class FaultInjector:
    """Injects a cluster's planned faults, and counts the missed and late ones in `progress`."""

    def __init__(
        self,
        progress: RunProgress,
        supervisor: Supervisor,
        inbox: Inbox,
        size: ClusterSize,
        note: Callable[[str], None],
    ) -> None:
        self._progress = progress
        self._supervisor = supervisor
        self._inbox = inbox
        self._size = size
        self._note = note
        self._incarnation = random_incarnation()
        self._sequence_number = 0
        self._recording = asyncio.Lock()
        self._began_seconds = time.monotonic()
        self._paused: set[str] = set()
        self._faults = pending_faults(size.faults, progress.state)
        self._due_merges: list[int] = []  # for each fault that is due, the merge since which it is
        progress.missed_faults = len(self._faults)  # each counts as missed until it is injected
        hold_absent_learners(supervisor, size, self._faults)
        if passed := len(size.faults) - len(self._faults):
            note(f"the run has passed {passed} of the planned faults, which are left out")

    async def run(self) -> None:
        """Injects the planned faults, and the comings and goings of spot learners, until the end.

        Once the run is closing, paused learners resume. Once it is closed, learners that are held
        down are released, so that they fetch the final model.
        """
        progress = self._progress
        size = self._size
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self._follow_schedule())]
            if size.spot is not None:
                spot = spot_faults(size.spot, size.spot_ids, self._elapsed_seconds)
                tasks.append(group.create_task(self._follow_trace(spot)))
            await self._until(lambda: bool(progress.state.closing))
            for task in tasks:
                task.cancel()
        for id_ in sorted(self._paused):
            self._carry_out(Fault("resume", id_), id_)
        await self._until(lambda: progress.state.closed is not None)
        for id_ in size.learner_ids:
            self._supervisor.set_held(process_name(id_), False)

    async def _follow_trace(self, faults: Iterable[Fault]) -> None:
        """Injects the joins and leaves of spot learners, each at its time."""
        for fault in faults:
            await asyncio.sleep(fault.seconds - self._elapsed_seconds())
            await self._record(fault, fault.target)  # a learner that is still loading delays nobody
            self._carry_out(fault, fault.target)

    async def _follow_schedule(self) -> None:
        """Injects each planned fault when it is due, and counts those that come late.

        If too few learners are left afterwards for the run to go on, it brings all of them back.
        """
        for number, fault in enumerate(self._faults):
            # A fault's place is the merge, or the fraction of the run, at which it is due.
            has_same_place = number > 0 and fault.place == self._faults[number - 1].place
            await self._wait_until_due(fault, has_same_place)
            if await self._inject(fault):
                self._progress.missed_faults -= 1
                if self._is_late(number):
                    self._progress.late_faults += 1
        await self._until(self._is_stuck)
        self._note("the tape ends with too few learners to finish the run, so all return")
        for id_ in self._down_learners():
            await self._inject(Fault("resume" if id_ in self._paused else "join", id_))

    def _is_late(self, number: int) -> bool:
        """Whether this fault of the schedule has been due for more than a cycle."""
        if number >= len(self._due_merges):  # it came early, since the run could not advance
            return False
        state = self._progress.state
        return state.step - self._due_merges[number] > len(state.fragments)

    async def _wait_until_due(self, fault: Fault, has_same_place: bool) -> None:
        """Waits until the run has progressed as far as the fault's plan says, or is stuck before.

        If the fault before was planned for the same progress (`has_same_place`), this one also
        keeps its recorded distance in time from it, but at most until two more merges.
        """
        gap_seconds = fault.gap_rounds * pace_of(self._progress.state).pace_seconds
        deadline_seconds = time.monotonic() + min(gap_seconds, FAULT_GAP_SECONDS_MAX)
        first_merge = self._progress.state.step

        def is_due() -> bool:
            state = self._progress.state
            if time.monotonic() >= deadline_seconds:
                return fault.is_due(state) or self._is_stuck()
            is_two_merges_later = state.step >= first_merge + 2
            return fault.is_due(state) and (is_two_merges_later or not has_same_place)

        await self._until(is_due)

    async def _inject(self, fault: Fault) -> bool:
        """Records the fault and carries it out. Returns False if its target is not in the run.

        It first waits for a target that is still starting.
        """
        is_gone = partial(self._is_gone, fault.target)
        await self._until(
            lambda: self._will_not_run(fault.target) or self._target(fault) is not None
        )
        target = self._target(fault)
        if target is None:
            self._note(f"WARNING: no {fault.kind} of {fault.target}: it neither trains nor leads")
            return False
        await self._record(fault, target)
        earlier = self._incarnation_of(target)
        is_joining = fault.kind == "join" and self._supervisor.is_held(process_name(target))
        self._carry_out(fault, target)
        if is_joining:  # wait for its new incarnation, or the next fault could overtake the join
            await self._until(lambda: is_gone() or self._incarnation_of(target) != earlier)
        return True

    async def _record(self, fault: Fault, target: str) -> None:
        """Sends an event that announces the fault, and waits until it is on the tape.

        Among the event's fields, `life` and `said` are the sender's incarnation and
        sequence number, `hardship` is the kind of fault, and `seed` has its merge. Raises
        TransientError if no syncer records it.
        """
        is_by_merge = fault.merge and fault.fraction is None
        async with self._recording:
            self._sequence_number += 1
            event = HardshipInjected(
                speaker=SENDER,
                life=self._incarnation,
                said=self._sequence_number,
                hardship=fault.kind,
                target=target,
                seed=fault.merge if is_by_merge else self._progress.state.step,
            )
            await self._inbox.send(event)
            recorded = self._progress.injected_faults
            is_recorded = await self._until(
                lambda: event in recorded[-NEWEST_FAULTS:], FAULT_TAPE_SECONDS_MAX
            )
            if not is_recorded:
                raise TransientError(
                    f"{fault.kind} of {target}: no syncer recorded it on the tape; see logs/"
                )

    def _carry_out(self, fault: Fault, target: str) -> None:
        """Sends the fault's signal to the target, and keeps it down or lets it return.

        A learner that is held is restarted as usual, but waits before it joins the run.
        """
        supervisor = self._supervisor
        name = process_name(target)
        if fault.stays_down or fault.kind == "join":
            supervisor.set_held(name, fault.stays_down)
        self._paused.discard(target)
        match fault.kind:
            case "kill":
                pid = supervisor.kill(name)
                self._progress.record_kill(target, asyncio.get_running_loop().time())
                merge = self._progress.fault_merges[-1]  # as the summary and the dashboard have it
                self._note(f"kill -9 {target} (pid {pid}) at merge {merge}")
            case "leave":
                supervisor.preempt(name)
            case "pause":
                self._paused.add(target)
                supervisor.signal_all(name, signal.SIGSTOP)
            case "resume":
                supervisor.signal_all(name, signal.SIGCONT)

    def _target(self, fault: Fault) -> str | None:
        """The id of the process that the fault applies to now; None while there is none.

        A fault may name a role, such as the leading syncer. Only a process that was started here
        and is in the run is chosen.
        """
        if fault.kind in ("join", "resume") or fault.target in self._paused:
            return fault.target
        learners = [id_ for id_ in self._progress.live_learners if self._is_running(id_)]
        leader = self._progress.leader
        running_leader = leader if leader and self._is_running(leader) else None
        return find_target(fault, learners, running_leader)

    def _is_running(self, id_: str) -> bool:
        name = process_name(id_)
        is_in_run = id_ not in self._progress.starting and not self._supervisor.is_held(name)
        return is_in_run and self._supervisor.pid(name) is not None

    def _will_not_run(self, id_: str) -> bool:
        """Whether it is no use to wait for this process to train or lead."""
        is_standby = id_ in syncer_ids(self._size.syncers) and self._progress.leader is not None
        return is_standby or self._is_gone(id_) or self._supervisor.is_held(process_name(id_))

    def _is_gone(self, id_: str) -> bool:
        return id_ in self._progress.given_up or id_ in self._progress.ended_scripts

    def _down_learners(self) -> list[str]:
        """The learners that the schedule has paused or holds; spot learners return by the clock."""
        own = self._size.learner_ids[: self._size.learners]
        return [
            id_ for id_ in own if id_ in self._paused or self._supervisor.is_held(process_name(id_))
        ]

    def _is_stuck(self) -> bool:
        """Whether the run cannot advance until a learner that a fault keeps down returns.

        That is so if fewer learners work than a merge needs, or too few can join for merging to
        begin.
        """
        state = self._progress.state
        down = self._down_learners()
        if any(learner.speed == IDLE_SPEED for learner in state.live_learners):
            return False  # a script has made its last step, so the run will close
        idle = [
            learner.id for learner in state.live_learners if learner.work and learner.work.is_idle
        ]
        expected = {*self._progress.live_learners, *self._size.learner_ids[: self._size.learners]}
        working = {id_ for id_ in expected - {*down, *idle} if not self._is_gone(id_)}
        can_begin = len({*state.learners, *working}) >= state.config.learners_min
        return bool(down) and (len(working) < state.quorum or not can_begin)

    def _incarnation_of(self, id_: str) -> int:
        known = self._progress.state.learners.get(id_)
        return known.incarnation if known else 0

    def _elapsed_seconds(self) -> float:
        return time.monotonic() - self._began_seconds

    async def _until(self, condition: Callable[[], bool], seconds_max: float = math.inf) -> bool:
        """Polls until the condition holds. Returns False if it does not in time."""
        deadline_seconds = time.monotonic() + seconds_max
        while not condition() and time.monotonic() < deadline_seconds:
            await asyncio.sleep(FAULT_POLL_SECONDS)
            self._note_due_faults()
        return condition()

    def _note_due_faults(self) -> None:
        """Remembers the merge at which each fault has become due, for `_is_late`."""
        state = self._progress.state
        due = self._due_merges
        while len(due) < len(self._faults) and self._faults[len(due)].is_due(state):
            due.append(state.step)
