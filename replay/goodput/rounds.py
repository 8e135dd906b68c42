"""Simulates merge rounds over failure histories: contributors, overwritten work and waiting.

This is a simplified model of the protocol: rounds open at the median learner's pace, close after a
quorum and a grace window, and at most `overlap` are open at once. `replay simulate` runs the real
state machines. Rounds do not affect the times of failures.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from heapq import heappop, heappush

from replay.goodput.learner import LearnerHistory
from replay.goodput.rounds_learner import RoundsLearner
from replay.goodput.settings import Scenario

STEP, OFFER, CLOSE, READY, WAKE = range(5)  # also the order of simultaneous events
UPLOAD_MARGIN = 1.1


@dataclass(frozen=True, slots=True)
class RoundsOutcome:
    """Round statistics. The token shares (merged, overwritten, left out, open) sum to 1."""

    opened: int
    merges: int
    contributors: tuple[int, ...]  # contributors[n] counts the merges with n learners
    weights_effective: float  # mean of (sum w)^2 / sum w^2: the effective number of learners
    steps_between_versions: float  # the effective H, in steps of the median learner
    tokens: dict[str, float]
    syncer_wait: float  # share of time that learners spent blocked on a merge

    @property
    def contributors_mean(self) -> float:
        """Learners in a merge, on average."""
        total = sum(count * times for count, times in enumerate(self.contributors))
        return total / max(1, self.merges)


@dataclass(slots=True)
class _Round:
    fragment: int
    opened: float
    in_time: list[int] = field(default_factory=list)
    closed: bool = False


def run_rounds(
    scenario: Scenario,
    histories: Sequence[LearnerHistory],
    until_seconds: float,
    steps: Sequence[Iterator[float]],
    syncer: Iterator[float],
) -> RoundsOutcome:
    """Runs the rounds from 0 to `until_seconds`; `steps` and `syncer` are uniform draws."""
    simulation = _RoundsSimulation(scenario, histories, until_seconds, steps, syncer)
    simulation.run()
    return simulation.outcome()


class _RoundsSimulation:
    def __init__(
        self,
        scenario: Scenario,
        histories: Sequence[LearnerHistory],
        until: float,
        steps: Sequence[Iterator[float]],
        syncer: Iterator[float],
    ) -> None:
        self.sync, self.until = scenario.sync, until
        self.step_seconds = sorted(scenario.step_seconds(m) for m in range(len(histories)))[
            (len(histories) - 1) // 2
        ]
        self.pace = self.sync.inner_steps / self.sync.fragments
        self.learners = [
            RoundsLearner(history.intervals, scenario.step_seconds(m), self.sync, draws)
            for m, (history, draws) in enumerate(zip(histories, steps, strict=True))
        ]
        self.outages = _draw_outages(self.sync.syncer_mtbf_hours, self.sync.failover_seconds, until,
                                syncer)  # fmt: skip
        self.events: list[tuple[float, int, int, int]] = []
        self.rounds: list[_Round] = []
        self.unmerged: list[int] = []
        self.has_open_round = [False] * self.sync.fragments
        self.last_opened_steps = -self.pace
        self.contributors = [0] * (len(histories) + 1)
        self.weights = 0.0

    def run(self) -> None:
        """Processes events ordered by time, then kind, then learner or round."""
        for index, learner in enumerate(self.learners):
            self._schedule(learner.first_boundary(), STEP, index)
        for _, end in self.outages:
            self._schedule(end, WAKE, 0)
        while self.events and self.events[0][0] < self.until:
            now, kind, index, number = heappop(self.events)
            if kind == STEP:
                self._finish_step(now, index)
            elif kind == OFFER:
                self._receive_offer(now, index, number)
            elif kind == CLOSE:
                self._close(now, index)
            elif kind == READY:
                self._deliver_merge(now, index)
            else:
                self._open(now)

    def outcome(self) -> RoundsOutcome:
        """Call after `run`."""
        merges = sum(self.contributors)
        tokens = dict.fromkeys(("merged", "overwritten", "left_out", "open"), 0.0)
        for learner in self.learners:
            for kind, amount in learner.tokens_by_outcome().items():
                tokens[kind] += amount
        trained = sum(tokens.values())
        shares = {kind: amount / trained if trained else 0.0 for kind, amount in tokens.items()}
        waited = sum(learner.waited_seconds for learner in self.learners)
        steps = self._median_steps()
        return RoundsOutcome(
            opened=len(self.rounds),
            merges=merges,
            contributors=tuple(self.contributors),
            weights_effective=self.weights / max(1, merges),
            steps_between_versions=steps * self.sync.fragments / max(1, merges),
            tokens=shares,
            syncer_wait=waited / (self.until * len(self.learners)),
        )

    def _finish_step(self, now: float, index: int) -> None:
        """At a step boundary a learner adopts, answers open rounds, then steps or waits."""
        learner = self.learners[index]
        learner.finish_step(now)
        for number in learner.unanswered(self.unmerged):
            self._answer(now, index, number)
        self._open(now)
        self._schedule_next_step(now, index)

    def _schedule_next_step(self, now: float, index: int) -> None:
        boundary = self.learners[index].next_boundary(now)
        if boundary is not None:
            self._schedule(boundary, STEP, index)

    def _open(self, now: float) -> None:
        """Opens the next round when it is due, the overlap allows it, and the syncer is up."""
        steps = self._median_steps()
        fragment = len(self.rounds) % self.sync.fragments
        if (
            steps - self.last_opened_steps < self.pace - 1e-9
            or len(self.unmerged) >= self.sync.overlap
            or self.has_open_round[fragment]
            or self._syncer_up_at(now) > now
        ):
            return
        late = steps - self.last_opened_steps >= 2 * self.pace
        self.last_opened_steps = steps if late else self.last_opened_steps + self.pace
        number = len(self.rounds)
        self.rounds.append(_Round(fragment, now))
        self.unmerged.append(number)
        self.has_open_round[fragment] = True
        for index, learner in enumerate(self.learners):
            if self.sync.answer_while_paused or learner.is_stepping(now):
                self._answer(now, index, number)

    def _answer(self, now: float, index: int, number: int) -> None:
        if self.learners[index].copy(number, self.rounds[number].fragment):
            self._schedule(now + self.sync.upload_seconds, OFFER, index, number)

    def _receive_offer(self, now: float, index: int, number: int) -> None:
        """An offer counts toward its round if that is open, and otherwise joins the next merge."""
        learner, round_ = self.learners[index], self.rounds[number]
        learner.finish_upload(number, round_.fragment)
        if round_.closed:
            return
        round_.in_time.append(index)
        if len(round_.in_time) >= self.sync.quorum:
            live = sum(peer.is_stepping(now) for peer in self.learners)
            all_in = len(round_.in_time) >= live
            if len(round_.in_time) == self.sync.quorum and not all_in:
                self._schedule(self._syncer_up_at(self._deadline(now, round_)), CLOSE, number)
            elif all_in:
                self._schedule(self._syncer_up_at(now), CLOSE, number)

    def _deadline(self, now: float, round_: _Round) -> float:
        """The end of the grace window: gamma of the slack, at most a step (paper Eq. 3)."""
        sync = self.sync
        if sync.gamma == 0.0:
            return now
        due = sync.overlap * self.pace * self.step_seconds
        slack = due - (now - round_.opened + sync.merge_seconds + sync.fetch_seconds)
        grace = min(sync.gamma * max(0.0, slack), self.step_seconds)
        healthy = round_.opened + self.step_seconds + UPLOAD_MARGIN * sync.upload_seconds
        return max(now + grace, healthy)

    def _close(self, now: float, number: int) -> None:
        round_ = self.rounds[number]
        if round_.closed:
            return
        round_.closed = True
        weights = [learner.merge(round_.fragment) for learner in self.learners]
        positive = [weight for weight in weights if weight > 0.0]
        self.contributors[len(positive)] += 1
        self.weights += sum(positive) ** 2 / sum(weight * weight for weight in positive)
        merged = self._merge_end(now, self.sync.merge_seconds)
        self._schedule(merged + self.sync.fetch_seconds, READY, number)

    def _deliver_merge(self, now: float, number: int) -> None:
        """Delivers the merged fragment and resumes the learners that were blocked."""
        round_ = self.rounds[number]
        self.unmerged.remove(number)
        self.has_open_round[round_.fragment] = False
        for index, learner in enumerate(self.learners):
            if learner.deliver(round_.fragment, now):
                self._schedule_next_step(now, index)
        self._open(now)

    def _median_steps(self) -> float:
        steps = sorted(learner.steps for learner in self.learners)
        return steps[len(steps) // 2]

    def _syncer_up_at(self, time: float) -> float:
        index = bisect_right(self.outages, (time, math.inf)) - 1
        return max(time, self.outages[index][1]) if index >= 0 else time

    def _merge_end(self, begin: float, length: float) -> float:
        """The time at which a merge completes. A syncer outage restarts it."""
        index = bisect_right(self.outages, (begin, math.inf))
        while index < len(self.outages) and self.outages[index][0] < begin + length:
            begin = self.outages[index][1]
            index += 1
        return begin + length

    def _schedule(self, time: float, kind: int, index: int, number: int = 0) -> None:
        heappush(self.events, (time, kind, index, number))


def _draw_outages(
    mtbf_hours: float, failover_seconds: float, until: float, draws: Iterator[float]
) -> list[tuple[float, float]]:
    """Syncer outages as (start, end), with exponential gaps and a fixed failover time."""
    outages: list[tuple[float, float]] = []
    now = 0.0
    while mtbf_hours > 0.0 and now < until:
        now += -math.log1p(-next(draws)) * mtbf_hours * 3600.0
        outages.append((now, now + failover_seconds))
        now += failover_seconds
    return outages
