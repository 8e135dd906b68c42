"""One simulated run, in two phases.

First faults are injected, and only the invariants must hold (safety). Then all faults end, and the
run must make progress, close, and all processes exit within a time limit (liveness).
A fork of the run then goes through the same two phases, in a world of its own.
"""

from __future__ import annotations

import math
import traceback
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace

from blake3 import blake3

from decodiloco.merge import kernel_loading
from decodiloco.open_run import store_opening
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.formats import codec_loading
from decodiloco.store.run.opening import Opening, run_opened_event
from replay.errors import InvariantBroken
from replay.invariants import protocol_version
from replay.invariants.state import ReferenceFold
from replay.world.case import RUN, WorldScenario
from replay.world.checks import WorldChecks
from replay.world.clients import WorldClients
from replay.world.cluster import WorldCluster
from replay.world.draws import Draws
from replay.world.faults import FaultInjector
from replay.world.fork import StoredFork, fork_world
from replay.world.model import seeded_global_generators, split_tensors
from replay.world.process import START_TIME_SECONDS, Process
from replay.world.rebuilds import rebuild_promised_states
from replay.world.time_limit import OutOfTime, TimeLimit
from streams.codec import make_envelope
from streams.envelope import genesis_digest
from streams.events import DeltaOffered

SEED_SECONDS_MAX = 300.0  # for 200 merges of a simulated run, in CPU time; then: its seed fails
TIME_LIMIT = "time limit"  # in place of the name of an invariant
LIMIT_MERGES = 200  # a longer run gets more time in proportion
RECOVERY_SECONDS = 40.0  # a takeover with backoff, a restart and a resent message
CLOSING_SECONDS = 70.0  # also an orphaned process that is restarted and finds the run closed
SLOWDOWN_MAX = 4  # of a recovered run, compared with the estimate for a run without faults


@dataclass(frozen=True, slots=True)
class WorldOutcome:
    """How a world ended. `broken` is None if every invariant held; `seconds` are virtual."""

    seed: int
    broken: InvariantBroken | None
    events: int
    merges: int
    tape_digest: bytes
    branches: Counter[str]
    checked: Counter[str]
    seconds: float


class _Stopped(Exception):
    """The run has reached the time up to which it was asked for."""


class World:
    """The run of a scenario.

    `reference` creates a second implementation of the fold, which is compared at each merge.
    With `stored` the run is a fork. `fork` is the world of this run's fork, once it is played.
    """

    def __init__(
        self,
        scenario: WorldScenario,
        reference: Callable[[Opening], ReferenceFold] | None = None,
        stored: StoredFork | None = None,
    ) -> None:
        """Creates the store, the checks and the cluster of a simulated run, ready to `play`.

        `reference` creates a second implementation of the run's state machine, to compare with. If
        the run is a fork of another, `stored` has the blobs and disks that it starts with.
        """
        self.scenario = scenario
        if stored is None:
            self.blobs = MemoryStore(RUN)
            self.opening = store_opening(scenario.run, split_tensors(scenario.model()), self.blobs)
        else:
            self.blobs = stored.blobs
            self.opening = stored.opening
        branches: Counter[str] = Counter()
        second_fold = reference(self.opening) if reference else None
        self.checks = WorldChecks(self.opening, self.blobs, branches, second_fold)
        if stored:
            for name, disk in stored.disks.items():
                self.checks.traffic.add_disk(name, disk)
        self.cluster = WorldCluster(scenario, self.checks, branches)
        self.clients = WorldClients(self.cluster)
        self.fork: World | None = None
        self._stored_fork: StoredFork | None = None
        self._reference = reference
        self._limit = TimeLimit(SEED_SECONDS_MAX * max(1.0, scenario.merges / LIMIT_MERGES))
        self._until_seconds = math.inf

    def play(self, until_seconds: float = math.inf) -> WorldOutcome:
        """Runs until all processes have exited, an invariant breaks, or this virtual time.

        If the run was forked meanwhile, the fork is played next, and the two outcomes are added up.
        """
        own = self._play_own(until_seconds)
        stored = self._stored_fork
        has_ended_early = own.broken or own.seconds >= until_seconds
        if has_ended_early or stored is None:
            return own
        self.fork = World(stored.scenario, self._reference, stored)
        fork = self.fork.play(until_seconds - own.seconds)
        error = fork.broken
        if error:
            error = InvariantBroken(error.invariant, f"in the fork, {error.what}", error.position)
        fork.checked.update(own.checked)  # unlike `+`, this keeps counts of 0
        return replace(
            fork,
            broken=error,
            events=own.events + fork.events,
            merges=own.merges + fork.merges - stored.opening.step,
            tape_digest=blake3(own.tape_digest + fork.tape_digest).digest(),
            branches=own.branches + fork.branches,
            seconds=own.seconds + fork.seconds,
        )

    def _play_own(self, until_seconds: float) -> WorldOutcome:
        """Plays this run without its fork. Any error becomes the outcome's broken invariant."""
        # Compiled code is loaded beforehand, outside virtual time. This call loads the merge's.
        kernel_loading.are_ready()
        # Only the first such call counts. That of a syncer would log from a real thread.
        kernel_loading.load_in_background(lambda: None)
        codec_loading.load_codecs()  # large tensors would trigger this, but the toy model has none
        checks = self.checks
        broken = None
        self._until_seconds = until_seconds
        with seeded_global_generators():
            try:
                with self._limit, suppress(_Stopped):
                    self._play()
            except InvariantBroken as error:
                broken = error
            except (Exception, OutOfTime) as error:
                self.cluster.write_log("world", traceback.format_exc())
                what = f"{type(error).__name__}: {error}".rstrip(": ")
                broken = InvariantBroken(checks.tape.internal_errors.name, what, checks.position)
            finally:
                # This limit is never checked, so it only sets the alarm for a shutdown that hangs.
                with suppress(OutOfTime), TimeLimit(0.0):
                    self.cluster.shut_down()
        if why := self._limit.why_expired:
            what = f"seed {self.scenario.seed} {why}; the end of world.log shows where it was"
            broken = InvariantBroken(TIME_LIMIT, what, checks.position)
        return WorldOutcome(
            seed=self.scenario.seed,
            broken=broken,
            events=checks.position,
            merges=checks.tape.state.step,
            tape_digest=checks.records[-1].digest if checks.records else b"",
            branches=self.cluster.branches,
            checked=checks.counts(),
            seconds=self.cluster.scheduler.now,
        )

    def _play(self) -> None:
        """Plays the run with faults, then without until it closes, and checks the result."""
        cluster = self.cluster
        checks = self.checks
        opening = self.opening
        opened = run_opened_event(opening, self.blobs.url, self.scenario.rules)
        # The first record creates the run. A fault can delay it until the processes have started.
        genesis = genesis_digest(opened.run)
        first_record = make_envelope(1, genesis, 0, "opener", None, START_TIME_SECONDS, opened)
        delay = sum(fault.seconds for fault in self.scenario.faults if fault.kind == "late-open")
        cluster.scheduler.call_later(delay, cluster.server.append, [first_record])
        starts = Draws(f"starts {self.scenario.seed}")
        for machine in cluster.machines:
            seconds = starts[machine.name].uniform(0.0, 3.0 if machine.role == "learner" else 1.0)
            cluster.scheduler.call_later(seconds, cluster.ensure_running, machine)
        self.clients.run_evaluator()
        injector = FaultInjector(cluster, self.clients, self.scenario.faults)
        # While faults are injected, only the invariants must hold. Afterwards the run must recover.
        self._run_until(lambda: not cluster.unfinished, self.scenario.fault_seconds)
        injector.heal()
        self._check_progress()
        self._check_close()
        self.clients.check_evaluations()
        if not checks.had_fault:
            checks.traffic.check_totals(checks.stale_verdicts.quarantined)
        checks.tape.finish(cluster.server.attempted, cluster.server.acknowledged)
        is_damaged = checks.damaged_keys.__contains__
        checks.tape.deletions.check_store(checks.records, opening, self.blobs.size, is_damaged)
        if self.scenario.rules >= protocol_version.WITH_REBUILT_VERSIONS:
            rebuild_promised_states(checks.tape, self.blobs)
        self._fork_if_due(merges=math.inf)  # a fork that is still planned takes the closed run

    def _fork_if_due(self, merges: float) -> None:
        plan = self.scenario.fork
        if plan and self._stored_fork is None and merges >= plan.after_merges:
            self._stored_fork = fork_world(self.cluster, plan)

    def _check_progress(self) -> None:
        """Checks that the run makes progress in time once the faults have ended.

        Either it closes, or else all of this happens: the deltas that were sent reach the tape,
        each fragment gets two more versions, and the run has its planned number of merges.
        `pass_seconds` is the usual time for one merge of every fragment.
        """
        scenario = self.scenario
        tape = self.checks.tape
        before = tape.state.versions
        offers = dict(self.cluster.last_offers)

        def has_progressed() -> bool:
            state = tape.state
            gains = (new - old for old, new in zip(before, state.versions, strict=True))
            has_merged = state.step >= scenario.merges and min(gains) >= 2
            return state.closing is not None or (has_merged and not self._unrecorded(offers))

        merges_left = max(0, scenario.merges - tape.state.step)
        estimate_seconds = scenario.pass_seconds + merges_left * scenario.merge_every_seconds
        seconds = RECOVERY_SECONDS + SLOWDOWN_MAX * estimate_seconds
        tape.liveness.require(
            self._recovers(has_progressed, seconds),
            f"in {seconds:.0f} s without faults, versions {before} became {tape.state.versions}; "
            f"learners with an unrecorded delta: {self._unrecorded(offers)}",
            self.checks.position,
        )

    def _unrecorded(self, offers: Mapping[Process, DeltaOffered]) -> list[str]:
        """The running learners whose submitted delta is neither admitted nor refused yet.

        `said` is a message's sequence number; in the state, that of the last one recorded.
        """
        learners = self.checks.tape.state.learners
        return [
            offer.learner
            for process, offer in offers.items()
            if not process.loop.is_dead and learners[offer.learner].said < offer.said
        ]

    def _check_close(self) -> None:
        """Checks that the run closes on request, and that every process exits in time."""
        self.clients.request_close()
        tape = self.checks.tape
        seconds = CLOSING_SECONDS + SLOWDOWN_MAX * self.scenario.pass_seconds
        tape.liveness.require(
            self._recovers(lambda: not self.cluster.unfinished, seconds),
            f"{seconds:.0f} s after the request the run is {'' if tape.state.closed else 'not '}"
            f"closed; still running: {' '.join(self.cluster.unfinished)}",
            self.checks.position,
        )

    def _recovers(self, is_done: Callable[[], bool], seconds: float) -> bool:
        """Whether it is done within `seconds` after the last work that a fault has slowed."""
        slowed_until = max(machine.slowed_until_seconds for machine in self.cluster.machines)
        slowed_seconds = max(0.0, slowed_until - self.cluster.scheduler.now)
        return self._run_until(is_done, slowed_seconds + seconds)

    def _run_until(self, is_done: Callable[[], bool], seconds: float) -> bool:
        """Advances virtual time until `is_done`, for at most `seconds`; returns whether it is.

        Every half second it checks the limit on real time, and forks the run if that is planned
        now. Raises _Stopped at the virtual time up to which the caller wants the run.
        """
        scheduler = self.cluster.scheduler
        deadline = scheduler.now + seconds
        while not is_done() and scheduler.now < deadline:
            self._limit.check()
            if scheduler.now >= self._until_seconds:
                raise _Stopped
            scheduler.run_for(0.5)
            self._fork_if_due(self.checks.tape.state.step)
        return is_done()
