"""One simulated run, in two phases.

First faults are injected, and only the invariants must hold (safety). Then all faults end, and the
run must make progress, close, and all processes exit within a time limit (liveness).
"""

from __future__ import annotations

import traceback
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from random import Random

from decodiloco.merge import kernel_loading
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.run.opening import Opening, run_opened_event
from replay.errors import InvariantBroken
from replay.invariants.state import ReferenceFold
from replay.world.case import RUN, draw_config
from replay.world.checks import WorldChecks
from replay.world.cluster import WorldClients, WorldCluster
from replay.world.fault_plan import Fault, draw_faults
from replay.world.faults import FaultInjector
from replay.world.model import seeded_global_generators
from replay.world.process import START_TIME_SECONDS, Process
from streams.codec import make_envelope
from streams.envelope import genesis_digest
from streams.events import DeltaOffered

MERGES = 200
RECOVERY_SECONDS = 40.0  # a takeover with backoff, a restart and a resent message
CLOSING_SECONDS = 70.0  # also an orphaned process that is restarted and finds the run closed
SLOWDOWN_MAX = 4  # of a recovered run, compared with the estimate for a run without faults


@dataclass(frozen=True, slots=True)
class WorldOutcome:
    """How a world ended. `broken` is None if every invariant held."""

    seed: int
    broken: InvariantBroken | None
    events: int
    merges: int
    tape_digest: bytes
    branches: Counter[str]
    checked: Counter[str]
    faults: tuple[Fault, ...]


class World:
    """The run of a seed, with all faults that it draws or only the named ones.

    `reference` creates a second implementation of the fold, which is compared at each merge.
    """

    def __init__(
        self,
        seed: int,
        faults: Sequence[str] | None = None,
        merges: int = MERGES,
        reference: Callable[[Opening], ReferenceFold] | None = None,
    ) -> None:
        self.blobs = MemoryStore(RUN)
        self.config = config = draw_config(seed, self.blobs, merges)
        self.faults = draw_faults(config, faults)
        branches: Counter[str] = Counter()
        second_fold = reference(config.opening) if reference else None
        self.checks = WorldChecks(config.opening, self.blobs, branches, second_fold)
        self.cluster = WorldCluster(config, self.checks, branches)
        self._clients = WorldClients(self.cluster)

    def play(self) -> WorldOutcome:
        """Runs until all processes have exited, or until an invariant breaks."""
        kernel_loading.are_ready()
        kernel_loading.load_in_background(
            lambda: None
        )  # else the first leader logs from a real thread
        checks, broken = self.checks, None
        with seeded_global_generators():
            try:
                self._play()
            except InvariantBroken as error:
                broken = error
            except Exception as error:
                self.cluster.write_log("world", traceback.format_exc())
                what = f"{type(error).__name__}: {error}".rstrip(": ")
                broken = InvariantBroken(checks.tape.internal_errors.name, what, checks.position)
            finally:
                self.cluster.shut_down()
        return WorldOutcome(
            seed=self.config.seed,
            broken=broken,
            events=checks.position,
            merges=checks.tape.state.step,
            tape_digest=checks.records[-1].digest if checks.records else b"",
            branches=self.cluster.branches,
            checked=checks.counts(),
            faults=self.faults,
        )

    def _play(self) -> None:
        cluster, checks, opening = self.cluster, self.checks, self.config.opening
        opened = run_opened_event(opening, self.blobs.url, self.config.rules)
        first = make_envelope(1, genesis_digest(RUN), 0, "opener", None, START_TIME_SECONDS, opened)
        delay = sum(fault.seconds for fault in self.faults if fault.kind == "late-open")
        cluster.scheduler.call_later(delay, cluster.server.append, [first])
        random = Random(f"starts {self.config.seed}")
        for machine in cluster.machines:
            seconds = random.uniform(0.0, 3.0 if machine.role == "learner" else 1.0)
            cluster.scheduler.call_later(seconds, cluster.ensure_running, machine)
        self._clients.run_evaluator()
        injector = FaultInjector(cluster, self._clients, self.faults)
        self._run_until(lambda: not cluster.unfinished, self.config.fault_seconds)
        injector.heal()
        self._check_progress()
        self._check_close()
        self._clients.check_evaluations()
        if not checks.had_fault:
            checks.traffic.check_totals()
        checks.tape.finish(cluster.server.attempted, cluster.server.acknowledged)
        is_damaged = checks.damaged_keys.__contains__
        checks.tape.deletions.check_store(checks.records, opening, self.blobs.size, is_damaged)

    def _check_progress(self) -> None:
        """Sent offers are recorded, each fragment gets two versions, and the run all its merges."""
        config, tape = self.config, self.checks.tape
        before = tape.state.versions
        offers = dict(self.cluster.last_offers)

        def has_progressed() -> bool:
            state = tape.state
            gains = (new - old for old, new in zip(before, state.versions, strict=True))
            has_merged = state.step >= config.merges and min(gains) >= 2
            return state.closing is not None or (has_merged and not self._unrecorded(offers))

        merges_left = max(0, config.merges - tape.state.step)
        estimate_seconds = config.pass_seconds + merges_left * config.merge_every_seconds
        seconds = RECOVERY_SECONDS + SLOWDOWN_MAX * estimate_seconds
        tape.liveness.require(
            self._run_until(has_progressed, seconds),
            f"in {seconds:.0f} s without faults, versions {before} became {tape.state.versions}; "
            f"learners with an unrecorded offer: {self._unrecorded(offers)}",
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
        self._clients.request_close()
        tape = self.checks.tape
        seconds = CLOSING_SECONDS + SLOWDOWN_MAX * self.config.pass_seconds
        tape.liveness.require(
            self._run_until(lambda: not self.cluster.unfinished, seconds),
            f"{seconds:.0f} s after the request the run is {'' if tape.state.closed else 'not '}"
            f"closed; still running: {' '.join(self.cluster.unfinished)}",
            self.checks.position,
        )

    def _run_until(self, is_done: Callable[[], bool], seconds: float) -> bool:
        scheduler = self.cluster.scheduler
        deadline = scheduler.now + seconds
        while not is_done() and scheduler.now < deadline:
            scheduler.run_for(0.5)
        return is_done()
