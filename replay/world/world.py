"""One simulated run, in two phases.

First faults are injected, and only the invariants must hold (safety). Then all faults end, and the
run must make progress, close, and all processes exit within a time limit (liveness).
A fork of the run then goes through the same two phases, in a world of its own.

`TimeLimit` limits CPU time and stalls of a simulated run, whose other limits are in virtual time.

`fork_world` forks a simulated run with the code of `decodiloco fork`, and checks what the fork
takes over.
"""

from __future__ import annotations

import math
import signal
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory

from blake3 import blake3

from decodiloco.config.changes import parse_assignments
from decodiloco.learner.disk import disk_name, inherited_keys
from decodiloco.merge import kernel_loading
from decodiloco.open_run import store_opening
from decodiloco.operate.fork import fork_settings
from decodiloco.operate.fork_point import NEWEST, ForkPoint, find_fork_point
from decodiloco.operate.fork_store import ForkStores, store_fork
from decodiloco.process.progress import ignore_progress
from decodiloco.protocol.state import RULES_VERSION
from decodiloco.retention.states import KeptStates
from decodiloco.store.backends.local import DiskStore
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.formats import codec_loading
from decodiloco.store.keys import prefixes_of
from decodiloco.store.run.opening import Opening, run_opened_event
from decodiloco.store.run.stored_opening import find_opening
from replay.errors import InvariantBroken
from replay.invariants.state import ReferenceFold
from replay.world.case import RUN, ForkPlan, WorldScenario
from replay.world.checks import WorldChecks
from replay.world.cluster import WorldClients, WorldCluster
from replay.world.draws import Draws
from replay.world.faults import FaultInjector
from replay.world.model import seeded_global_generators, split_tensors
from replay.world.process import START_TIME_SECONDS, Process
from replay.world.rebuilds import rebuild_promised_states
from replay.world.store import WorldDisk
from streams.codec import make_envelope
from streams.envelope import genesis_digest
from streams.events import DeltaOffered

SEED_SECONDS_MAX = 300.0  # for 200 merges of a simulated run, in CPU time; then: its seed fails
SEED_STALL_SECONDS_MAX = 180.0  # for half a second of a simulated run; then: its seed fails
TIME_LIMIT = "time limit"  # in place of the name of an invariant
LIMIT_MERGES = 200  # a longer run gets more time in proportion
RECOVERY_SECONDS = 40.0  # a takeover with backoff, a restart and a resent message
CLOSING_SECONDS = 70.0  # also an orphaned process that is restarted and finds the run closed
SLOWDOWN_MAX = 4  # of a recovered run, compared with the estimate for a run without faults

REPEAT_SECONDS = 1.0  # the interrupted code may catch the error, or hang again in its cleanup

FORK = "fork"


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
        self.scenario = scenario
        if stored is None:
            self.blobs = MemoryStore(RUN)
            self.opening = store_opening(scenario.run, split_tensors(scenario.model()), self.blobs)
        else:
            self.blobs, self.opening = stored.blobs, stored.opening
        branches: Counter[str] = Counter()
        second_fold = reference(self.opening) if reference else None
        self.checks = WorldChecks(self.opening, self.blobs, branches, second_fold)
        for name, disk in stored.disks.items() if stored else ():
            self.checks.traffic.add_disk(name, disk)
        self.cluster = WorldCluster(scenario, self.checks, branches)
        self.clients = WorldClients(self.cluster)
        self.fork: World | None = None
        self._stored_fork: StoredFork | None = None
        self._reference = reference
        self._limit = TimeLimit(SEED_SECONDS_MAX * max(1.0, scenario.merges / LIMIT_MERGES))
        self._until_seconds = math.inf

    def play(self, until_seconds: float = math.inf) -> WorldOutcome:
        """Runs until all processes have exited, an invariant breaks, or this virtual time."""
        own, stored = self._play_own(until_seconds), self._stored_fork
        if own.broken or stored is None or own.seconds >= until_seconds:
            return own
        self.fork = World(stored.scenario, self._reference, stored)
        fork = self.fork.play(until_seconds - own.seconds)
        if error := fork.broken:
            error = InvariantBroken(error.invariant, f"in the fork, {error.what}", error.position)
        fork.checked.update(own.checked)  # a sum would drop the counts of 0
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
        kernel_loading.are_ready()
        kernel_loading.load_in_background(lambda: None)  # else a leader logs from a real thread
        codec_loading.load_codecs()  # no tensor here is large enough to start that
        checks, broken, self._until_seconds = self.checks, None, until_seconds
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
        cluster, checks, opening = self.cluster, self.checks, self.opening
        opened = run_opened_event(opening, self.blobs.url, self.scenario.rules)
        genesis = genesis_digest(opened.run)
        first = make_envelope(1, genesis, 0, "opener", None, START_TIME_SECONDS, opened)
        delay = sum(fault.seconds for fault in self.scenario.faults if fault.kind == "late-open")
        cluster.scheduler.call_later(delay, cluster.server.append, [first])
        starts = Draws(f"starts {self.scenario.seed}")
        for machine in cluster.machines:
            seconds = starts[machine.name].uniform(0.0, 3.0 if machine.role == "learner" else 1.0)
            cluster.scheduler.call_later(seconds, cluster.ensure_running, machine)
        self.clients.run_evaluator()
        injector = FaultInjector(cluster, self.clients, self.scenario.faults)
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
        if self.scenario.rules >= 6:
            rebuild_promised_states(checks.tape, self.blobs)
        self._fork_if_due(math.inf)

    def _fork_if_due(self, merges: float) -> None:
        plan = self.scenario.fork
        if plan and self._stored_fork is None and merges >= plan.after_merges:
            self._stored_fork = fork_world(self.cluster, plan)

    def _check_progress(self) -> None:
        """Sent offers are recorded, each fragment gets two versions, and the run all its merges."""
        scenario, tape = self.scenario, self.checks.tape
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
        """The running learners for whose offer the tape has neither an event nor a refusal."""
        learners = self.checks.tape.state.learners
        return [
            offer.learner
            for process, offer in offers.items()
            if not process.loop.is_dead and learners[offer.learner].said < offer.said
        ]

    def _check_close(self) -> None:
        """The run closes on request, and every process exits."""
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
        scheduler = self.cluster.scheduler
        deadline = scheduler.now + seconds
        while not is_done() and scheduler.now < deadline:
            self._limit.check()
            if scheduler.now >= self._until_seconds:
                raise _Stopped
            scheduler.run_for(0.5)
            self._fork_if_due(self.checks.tape.state.step)
        return is_done()


class OutOfTime(SystemExit):
    """A SystemExit, because asyncio's tasks pass it on instead of keeping it as their result."""


class TimeLimit:
    """Its block calls `check` often. CPU time counts, so a loaded machine fails no seed.

    In the main thread, an alarm ends a block that spins or is blocked between two checks.
    """

    def __init__(self, cpu_seconds: float) -> None:
        self.why_expired = ""
        self._cpu_seconds = cpu_seconds

    def __enter__(self) -> None:
        self._began, self._began_cpu = time.monotonic(), time.thread_time()
        self._has_alarm = threading.current_thread() is threading.main_thread()
        if self._has_alarm:
            self._outer_handler = signal.signal(signal.SIGALRM, self._on_alarm)
            self._outer_timer = self._set_alarm()

    def __exit__(self, *_: object) -> None:
        if self._has_alarm:
            signal.setitimer(signal.ITIMER_REAL, 0)
            signal.signal(signal.SIGALRM, self._outer_handler)
            seconds, interval = self._outer_timer
            if seconds:
                left = seconds - (time.monotonic() - self._began)
                signal.setitimer(signal.ITIMER_REAL, max(left, 1e-6), interval)

    def check(self) -> None:
        """Raises OutOfTime if the time is over."""
        if time.thread_time() - self._began_cpu >= self._cpu_seconds:
            self.why_expired = f"did not end within {self._cpu_seconds:g} s of CPU time"
        if self.why_expired:
            raise OutOfTime
        if self._has_alarm:
            self._set_alarm()

    def _set_alarm(self) -> tuple[float, float]:
        return signal.setitimer(signal.ITIMER_REAL, SEED_STALL_SECONDS_MAX, REPEAT_SECONDS)

    def _on_alarm(self, *_: object) -> None:
        self.why_expired = f"made no progress for {SEED_STALL_SECONDS_MAX:g} s"
        raise OutOfTime


@dataclass(frozen=True, slots=True)
class StoredFork:
    """What a fork starts from. Its store holds nothing else of the parent."""

    scenario: WorldScenario
    opening: Opening
    blobs: MemoryStore
    disks: dict[str, WorldDisk]


def fork_world(parent: WorldCluster, plan: ForkPlan) -> StoredFork:
    """The fork has the newest rules, and the parent's machines, faults and length."""
    checks, scenario = parent.checks, parent.scenario
    kept, newest = KeptStates(), checks.tape.state.step
    for envelope in checks.records:
        kept.add(envelope)
    step = next(filter(kept.has, range(max(0, newest - plan.merges_back), newest + 1)))
    data_step = newest if plan.skips_data else step
    point = find_fork_point(
        parent.opening, checks.records, NEWEST if step == newest else step, data_step
    )
    blobs = _store(parent, plan, point)
    opening = find_opening(blobs, FORK)
    assert opening is not None
    checks.forks.check_opening(opening, checks.tape.ledger, step, data_step, checks.position)
    parent.write_log("world", f"forked at merge {step}, with the data of merge {data_step}")
    parent.branches[f"a {'closed' if checks.tape.state.closed else 'live'} run is forked"] += 1
    if step < newest:
        parent.branches["a fork skips data" if plan.skips_data else "a fork rolls back"] += 1
    merges = step + scenario.merges
    scenario = replace(scenario, run=opening.run, rules=RULES_VERSION, merges=merges, fork=None)
    disks = {name: _inherited_disk(opening, name, disk) for name, disk in parent.disks.items()}
    return StoredFork(scenario, opening, blobs, disks)


def _store(parent: WorldCluster, plan: ForkPlan, point: ForkPoint) -> MemoryStore:
    state, end, blobs = point.state, parent.scenario.run.end, MemoryStore(FORK)
    ends = (
        f"end.merges={state.step + end.steps if end.steps else 'none'}",
        f"end.tokens={state.tokens + end.tokens if end.tokens else 'none'}",
    )
    run, _ = fork_settings(state, FORK, parse_assignments([*ends, *plan.settings]))
    with TemporaryDirectory(prefix="world-") as folder:  # the command reads disks as files
        for name, disk in list(parent.disks.items())[: plan.local_disks]:
            path = Path(folder) / disk_name(state.run, point.opened_digest, name)
            for key in disk.blobs.keys(prefixes_of(state.run)["checkpoint"]):
                DiskStore(path, durable_prefix="none").put(key, [disk.read(key)])
        stores = ForkStores(parent.checks.blobs, blobs, Path(folder), lambda: parent.checks.records)
        store_fork(point, run, stores.parent.url, stores, ignore_progress)
    return blobs


def _inherited_disk(opening: Opening, learner: str, old: WorldDisk) -> WorldDisk:
    """Copies what a real learner links. Only a file that the old disk lost excuses a warning."""
    disk = WorldDisk(FORK, learner)
    for old_key, key in inherited_keys(opening, learner):
        disk.mishaps |= old.mishaps - {"full"}
        if old.blobs.size(old_key):
            disk.replace(key, old.read(old_key))
    return disk
