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

from replay.goodput.learner import LearnerHistory, SteppingIntervals
from replay.goodput.settings import Scenario, SyncSettings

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


# A learner in the round simulation: its steps and its token accounting.
#
# One token is one full step on all slices. It is counted once per fragment, because each fragment
# is merged, overwritten or left out independently.


@dataclass(slots=True)
class _Delta:
    """The work between the last adoption and the copy for round `number`."""

    number: int
    base_tokens: float
    tokens: float
    steps: float
    at_tokens: float


@dataclass(slots=True)
class _FragmentTokens:
    """Accounting for one fragment. `adopted_*` are the learner's totals at the last adoption."""

    adopted_tokens: float = 0.0
    adopted_steps: float = 0.0
    uploading: _Delta | None = None  # copied, not offered yet
    offered: _Delta | None = None  # offered, not merged yet
    copied_tokens: float = 0.0  # the learner's total at the last uploaded copy
    awaits_adoption: bool = False  # merged, but not adopted


class RoundsLearner:
    """Driven by `rounds`, whose calls must be in time order."""

    def __init__(
        self,
        intervals: SteppingIntervals,
        step_seconds: float,
        sync: SyncSettings,
        draws: Iterator[float],
    ) -> None:
        self.intervals, self.step_seconds, self.sync = intervals, step_seconds, sync
        self.draws = draws
        self.index = 0  # the current or next stepping interval
        self.step_started_at = 0.0  # when the step in progress began
        self.step_fraction = 0.0  # less than 1 if a failure interrupts the step
        self.steps = self.tokens = self.waited_seconds = 0.0
        self.fragments = [_FragmentTokens() for _ in range(sync.fragments)]
        self.delivered: list[int] = []
        self.waiting_since: float | None = None  # set while blocked on a merge
        self.last_adoption = 0.0
        self.settled_tokens = dict.fromkeys(("merged", "overwritten", "left_out"), 0.0)

    def first_boundary(self) -> float:
        """The end of the first step."""
        boundary = self._begin_step(0.0)
        return float("inf") if boundary is None else boundary

    def finish_step(self, now: float) -> None:
        """Counts the current step and adopts the delivered fragments."""
        self.steps += self.step_fraction
        self.tokens += self.step_fraction * self.intervals.shares[self.index]
        self._adopt(now)

    def next_boundary(self, now: float) -> float | None:
        """The end of the next step; None if blocked on a merge or past the last interval."""
        allowed = self.sync.run_on_seconds
        if allowed is not None and now - self.last_adoption >= allowed:
            self.waiting_since = now
            return None
        return self._begin_step(now)

    def deliver(self, fragment: int, now: float) -> bool:
        """Receives a merged fragment. Returns True if that unblocks the learner."""
        self.delivered.append(fragment)
        if self.waiting_since is None:
            return False
        self.waited_seconds += self._stepping_between(self.waiting_since, now)
        self.waiting_since = None
        self._adopt(now)
        return True

    def is_stepping(self, now: float) -> bool:
        """Whether the learner is up, even if it is blocked on a merge."""
        if self.index >= len(self.intervals.begins):
            return False
        return self.intervals.begins[self.index] <= now < self.intervals.ends[self.index]

    def unanswered(self, unmerged: Sequence[int]) -> list[int]:
        """The open rounds that it has not answered yet."""
        return [n for n in unmerged if self.fragments[n % self.sync.fragments].uploading is None]

    def copy(self, number: int, fragment: int) -> bool:
        """Copies a fragment as of the last step boundary. Returns False if nothing is new."""
        account = self.fragments[fragment]
        tokens, steps = self.tokens - account.adopted_tokens, self.steps - account.adopted_steps
        answered = account.offered is not None and account.offered.number == number
        if account.awaits_adoption or account.uploading is not None or answered or steps <= 0.0:
            return False
        account.uploading = _Delta(number, account.adopted_tokens, tokens, steps, self.tokens)
        return True

    def finish_upload(self, number: int, fragment: int) -> None:
        """Offers the uploaded copy, which replaces any older offer."""
        account = self.fragments[fragment]
        assert account.uploading is not None and account.uploading.number == number
        if (
            account.offered is not None
            and account.offered.base_tokens < account.uploading.base_tokens
        ):
            # The older offer predates the last adoption, so its work is not in the new copy.
            account.uploading.tokens += account.offered.tokens
            account.uploading.steps += account.offered.steps
        account.offered = account.uploading
        account.copied_tokens = account.uploading.at_tokens
        account.uploading = None

    def merge(self, fragment: int) -> float:
        """Consumes the pending offer and returns its weight, or 0 if there is none."""
        account = self.fragments[fragment]
        if account.offered is None:
            return 0.0
        delta, account.offered = account.offered, None
        self.settled_tokens["merged"] += delta.tokens
        account.awaits_adoption = True
        return delta.tokens * delta.tokens / delta.steps

    def tokens_by_outcome(self) -> dict[str, float]:
        """Totals over all fragments. They sum to the trained tokens times P."""
        counted = sum(self.settled_tokens.values())
        return {
            **self.settled_tokens,
            "open": max(0.0, self.tokens * self.sync.fragments - counted),
        }

    def _adopt(self, now: float) -> None:
        for fragment in self.delivered:
            self.last_adoption = now
            account = self.fragments[fragment]
            covered = max(
                account.copied_tokens, account.uploading.at_tokens if account.uploading else 0.0
            )
            since = max(account.adopted_tokens, covered)
            kind = "overwritten" if covered > account.adopted_tokens else "left_out"
            self.settled_tokens[kind] += self.tokens - since
            account.adopted_tokens, account.adopted_steps = self.tokens, self.steps
            account.awaits_adoption = False
        self.delivered.clear()

    def _begin_step(self, now: float) -> float | None:
        """Starts a step now or in the next interval, and returns its end."""
        ends = self.intervals.ends
        while self.index < len(ends) and ends[self.index] - now <= 1e-9:
            self.index += 1
        if self.index >= len(ends):
            return None
        self.step_started_at = max(now, self.intervals.begins[self.index])
        jitter = 1.0
        if self.sync.jitter:
            jitter += self.sync.jitter * (2.0 * next(self.draws) - 1.0)
        length = self.step_seconds * jitter
        end = min(self.step_started_at + length, ends[self.index])
        self.step_fraction = (end - self.step_started_at) / length
        return end

    def _stepping_between(self, begin: float, end: float) -> float:
        """Seconds in which the learner could have trained, weighted by its active slices."""
        total, index = 0.0, self.index
        intervals = self.intervals
        while index < len(intervals.begins) and intervals.begins[index] < end:
            inside = min(end, intervals.ends[index]) - max(begin, intervals.begins[index])
            total += max(0.0, inside) * intervals.shares[index]
            index += 1
        return total
