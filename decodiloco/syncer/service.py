"""The syncer process: follows the tape, and writes it while it is the leader.

`decodiloco.protocol` makes the decisions; this package adds clock, queues and threads. A syncer
stands by until the leader is silent, and then takes over by appending an event with the next fence.
First start, restart and failover take the same code path.
"""

from __future__ import annotations

import asyncio
import math
import platform
from contextlib import closing
from functools import partial

import numpy as np

from decodiloco.config import Config
from decodiloco.config.resolving import resolve_config
from decodiloco.connect.backends import Backends, disk_folder, role_backends
from decodiloco.connect.retries import retry_denied, retry_unreachable
from decodiloco.connect.tape_check import TapeWatch, check_tape
from decodiloco.connect.waits import Waits
from decodiloco.health.relay import FINAL_EVALUATION, needs_syncer
from decodiloco.merge import kernel_loading
from decodiloco.merge.compute_slots import merge_threads
from decodiloco.merge.outer_steps.registry import outer_step_named
from decodiloco.merge.self_test import self_test
from decodiloco.merge.version_cache import VersionCache
from decodiloco.merge.versions import VersionReader
from decodiloco.protocol.draft_events import EventDraft, TapeWriter, compose_batch
from decodiloco.protocol.state import RunState
from decodiloco.retention.budget import ThinningNotice
from decodiloco.syncer.follower import TapeFollower, catch_up
from decodiloco.syncer.leader_diagnosis import LeaderDiagnosis
from decodiloco.syncer.leader_term import LeaderTerm, append_and_report
from decodiloco.syncer.liveness import Liveness, TakeoverBackoff
from decodiloco.syncer.warm_versions import keep_warm
from streams.envelope import Envelope
from streams.errors import ServerUnreachable
from streams.events import SyncerTookOver, WindowClosed
from streams.heartbeats import Heartbeat, send_heartbeats
from streams.subjects import check_name
from streams.tape import Appended


class Syncer:
    """A standby until it takes over, then the leader until it is replaced or the run ends."""

    def __init__(
        self, config: Config, name: str, backends: Backends, follower: TapeFollower
    ) -> None:
        self.name = check_name(name, "syncer")
        self._config = config
        self._backends = backends
        self._log = backends.host.logger("syncer")
        self._follower = follower
        times = config.run.times
        clock = asyncio.get_running_loop().time
        self._liveness = Liveness(name, times, clock)
        self._diagnosis = LeaderDiagnosis(follower.state, self._liveness, backends.host)
        # Compares tape and store again after a pause or a lost connection.
        self._tape_watch = TapeWatch(backends, times, self._liveness.listened_seconds)
        self._backoff = TakeoverBackoff(times, clock)  # how long the leader must be silent
        self._takeover_waits = Waits("syncer", backends.host)
        self._term: LeaderTerm | None = None  # while this syncer leads
        # When a learner last reported a slow transfer or its final evaluation.
        self._progress_heard_at = float("-inf")
        self._final_steps: dict[str, int] = {}  # of each learner, as heard since the run closed
        cache = VersionCache.of(config.here, disk_folder(config))
        threads = merge_threads(config.here)
        self._versions = VersionReader(backends.store, cache, threads, host=backends.host)
        # Warns once when the store's budget has cost old states.
        self._thinning = ThinningNotice(follower.state)
        self._self_test = self_test()  # a digest of its arithmetic, recorded with a takeover
        outer_step_named(follower.state.config.outer.method)  # refused before this syncer can lead

    async def run(self) -> None:
        """Serves until the run is closed and no learner or evaluator has more to send."""
        times = self._config.run.times
        warming = keep_warm(
            self._follower, self._versions, self._liveness, self._backends.host, self._load_kernels
        )
        async with asyncio.TaskGroup() as group:
            tasks = [
                group.create_task(warming, name="keep the versions warm"),
                group.create_task(self._follower.follow(self._observe), name="follow the tape"),
                group.create_task(self._liveness.listen(self._backends.heartbeats), name="listen"),
                group.create_task(self._tape_watch.run(), name="check the tape"),
                group.create_task(
                    send_heartbeats(
                        self._backends.heartbeats, self._heartbeat, times.heartbeat_seconds
                    ),
                    name="send heartbeats",
                ),
            ]
            with closing(self._versions):
                await self._serve()
            # Mergers learn from this last heartbeat that the run is closed.
            await self._backends.heartbeats.send(self._heartbeat())
            for task in tasks:
                task.cancel()

    async def _serve(self) -> None:
        """Stands by, takes over and leads, in turn, until the run is over."""
        state = self._follower.state
        if state.fence and state.closed is None:
            self._log.info("standing by", leader=state.leader, fence=state.fence)
        while not self._is_over():
            if not self._may_take_over():
                await self._follower.wait_for_change(self._config.run.times.heartbeat_seconds / 2)
                continue
            had_leader = self._follower.state.fence > 0
            try:
                fence = await self._take_over()
            except ServerUnreachable as error:  # transient: our heartbeats still get through
                self._log.warning("takeover failed; retrying", error=str(error))
                await asyncio.sleep(self._config.run.times.heartbeat_seconds)
                continue
            if fence is not None:
                await self._lead(fence)
            elif had_leader:  # losing the race for a new run causes no backoff
                self._backoff.record_failure()
        self._log.info(
            "the run is over", run=self._config.run.name, position=self._follower.state.position
        )

    def _observe(self, envelope: Envelope) -> None:
        """Reacts to a folded record: updates the diagnosis, and as leader prepares for merges."""
        self._diagnosis.activity.apply(envelope)
        if self._term is not None and isinstance(envelope.event, WindowClosed):
            self._load_kernels()
        notice = self._thinning.at(self._follower.state)
        if notice and self._term is not None:
            self._log.warning(notice)

    async def _lead(self, fence: int) -> None:
        """Leads for one term. If it is replaced, this syncer waits longer before it tries again."""
        if self._follower.state.rounds:  # until then, learners that start may need the cores
            self._load_kernels()
        writer = TapeWriter(self.name, fence)
        self._term = LeaderTerm(
            self._config, self._backends, self._follower, self._liveness, writer, self._versions
        )
        try:
            await self._term.run(self._is_over)
        finally:
            self._term = None
        if not self._is_over():
            self._backoff.record_failure()

    def _load_kernels(self) -> None:
        """Loads the compiled kernels in the background if they pay; merges use numpy until then."""
        state = self._follower.state
        fragment_elements = state.layout.total_elements // len(state.versions)
        if not kernel_loading.is_worth_loading(fragment_elements, _expected_merges(state)):
            return
        clock = self._backends.host.monotonic
        began = clock()
        kernel_loading.load_in_background(
            lambda: self._log.info("merge kernels loaded", seconds=round(clock() - began, 1))
        )

    def _is_over(self) -> bool:
        """Whether the run is closed, all learners are gone and nobody waits for a syncer."""
        state = self._follower.state
        if state.closed is None:
            return False
        if state.live_learners and self._awaits_learners():
            return False
        if self._liveness.listened_seconds() < self._config.run.times.takeover_seconds:
            return False  # too early to know whether anyone is waiting
        return not self._is_needed()

    def _is_needed(self) -> bool:
        """Whether a recent heartbeat says that its sender still needs a syncer."""
        heard = self._liveness.recent_heartbeats(self._config.run.times.takeover_seconds)
        return any(needs_syncer(heartbeat) for heartbeat in heard.values())

    def _awaits_learners(self) -> bool:
        """Whether a closed run still waits for its live learners to leave.

        It waits `orphan_seconds_max` after the last record, slow transfer or step: the final model
        may take longer than that to download, apply and evaluate. A heartbeat alone does not
        count, since a learner whose training loop hangs sends them for ever.
        """
        times = self._config.run.times
        now_seconds = asyncio.get_running_loop().time()
        heard = self._liveness.recent_heartbeats(times.lost_seconds)
        for learner in self._follower.state.live_learners:
            heartbeat = heard.get(f"learner/{learner.id}")
            if heartbeat is None:
                continue
            step = heartbeat.count("learner_step")
            has_stepped = step != self._final_steps.get(learner.id, step)
            self._final_steps[learner.id] = step
            if _is_finishing(heartbeat, has_stepped):
                self._progress_heard_at = now_seconds
        idle_seconds = min(self._follower.idle_seconds(), now_seconds - self._progress_heard_at)
        return idle_seconds < times.orphan_seconds_max

    def _may_take_over(self) -> bool:
        """Whether the leader has sent no heartbeat and written no event for long enough."""
        state = self._follower.state
        if state.position == 0 or self._tape_watch.delays_takeover():
            return False
        is_finished = state.closed is not None and not state.live_learners
        if is_finished and not self._is_needed():
            return False  # nothing is left to be written
        wait_seconds = self._backoff.wait_seconds(state)
        silent = min(self._liveness.leader_silent_seconds(state), self._follower.idle_seconds())
        return wait_seconds == 0.0 or silent >= wait_seconds

    async def _take_over(self) -> int | None:
        """Tries to become the leader; returns the new fence, or None if another wrote first."""
        before = self._follower.state.fence
        await self._follower.wait_for_position(await self._backends.tape.last())
        state = self._follower.state
        if state.fence != before:
            self._log.info("another syncer leads already", fence=state.fence)
            return None
        fence = before + 1
        event = SyncerTookOver(
            syncer=self.name,
            fence=fence,
            rules=state.rules,
            self_test=self._self_test,
            fingerprint=self._backends.host.fingerprint or fingerprint(),
        )
        batch = compose_batch(
            state,
            [EventDraft(lambda _: event)],
            TapeWriter(self.name, fence),
            self._backends.host.wall_time(),
        )
        outcome = await append_and_report(
            self._backends.tape,
            batch,
            self._takeover_waits,
            self._config.run.times.takeover_seconds,
        )
        if not isinstance(outcome, Appended):
            self._log.info("another syncer was faster", fence=fence, why=outcome.why)
            await self._follower.wait_for_position(batch[0].position)
            return None
        await self._follower.wait_for_position(outcome.last)
        if self._follower.state.fence != fence:
            return None
        self._log.info("took over", fence=fence, position=outcome.last, before=state.leader)
        return fence

    def _heartbeat(self) -> Heartbeat:
        """This syncer's role, position and waits, and as leader the problems of the run."""
        state = self._follower.state
        term = self._term
        heartbeat = Heartbeat(
            "syncer",
            self.name,
            {
                "fence": term.fence if term else state.fence,
                "position": state.position,
                "leading": 1 if term else 0,
                "closed": 0 if state.closed is None else 1,
                **(term.waits if term else self._takeover_waits).heartbeat_values(),
            },
        )
        return self._diagnosis.annotate(heartbeat, state)


def _is_finishing(heartbeat: Heartbeat, has_stepped: bool) -> bool:
    """Whether a learner of a closed run comes closer to its end.

    One that waits for a server does not, although it keeps making steps.
    """
    waiting = heartbeat.text("waiting")
    if heartbeat.text("slow") or waiting == FINAL_EVALUATION:
        return True
    return has_stepped and not waiting


def fingerprint() -> str:
    """CPU architecture and library versions, recorded for comparing machines."""
    return f"{platform.machine()} {platform.python_version()} numpy {np.__version__}"


async def _checked_state(backends: Backends) -> RunState:
    """The state at the end of a tape that is not behind its store."""
    log = backends.host.logger("syncer")
    check = partial(check_tape, backends, may_read_archive=True)
    checked = await retry_denied(check, log)
    state = await retry_denied(lambda: catch_up(backends), log)
    if state.position < checked:  # the server may have come up on an old copy in between
        await retry_denied(check, log)
    return state


async def run_syncer(config: Config, name: str, backends: Backends | None = None) -> None:
    """Runs a syncer until the run is over. Raises Failure; cancel it to stop it."""
    async with role_backends(config, f"syncer-{name}", backends) as backends:
        log = backends.host.logger("syncer")
        seconds_max = config.run.times.orphan_seconds_max
        state = await retry_unreachable(partial(_checked_state, backends), log, seconds_max)
        config = resolve_config(config, state.opening.run)
        await Syncer(config, name, backends, TapeFollower(backends, state)).run()


def _expected_merges(state: RunState) -> float:
    """Of the whole run, at its pace so far. The last round of each fragment comes on top."""
    end = state.config.end
    merges = end.steps or math.inf
    if end.tokens:
        merges = min(merges, state.step * end.tokens / max(1, state.tokens))
    return merges + len(state.versions)
