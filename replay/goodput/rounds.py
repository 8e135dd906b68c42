"""Simulates merge rounds over failure histories: contributors, overwritten work and waiting.

This is a simplified model of a run with the default outer step: rounds open at the median learner's
pace, close after a quorum and a grace window, and at most `overlap` are unmerged at once. Codecs
and H do not change, and staleness costs no weight. `replay simulate` runs the real state machines.
Rounds do not affect the times of failures.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from heapq import heappop, heappush
from statistics import median, median_high, median_low

from decodiloco.learner.machine.commands import SKIPPED_MAX
from decodiloco.protocol.pace import (
    AWAITED_CYCLE_FRACTION,
    AWAITED_STEP_RATIO,
    TIMEOUT_POINTS_TOLERATED,
    UPLOAD_MARGIN,
    UPLOADS_AT_ONCE,
    moving_average,
    timeout_points_after,
)
from replay.goodput.learner import LearnerHistory, SteppingIntervals
from replay.goodput.settings import Scenario

STEP, OFFER, CLOSE, MERGED, READY, WAKE = range(6)  # also the order of simultaneous events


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
    deadline: float
    in_time: set[RoundsLearner] = field(default_factory=set)
    closed: bool = False


class RoundsSimulation:
    """The rounds from 0 to `until` seconds; `steps` and `syncer` are uniform draws."""

    def __init__(
        self,
        scenario: Scenario,
        histories: Sequence[LearnerHistory],
        until: float,
        steps: Sequence[Iterator[float]],
        syncer: Iterator[float],
    ) -> None:
        self.sync, self.until = scenario.sync, until
        self.step_seconds = median_low(scenario.step_seconds(m) for m in range(len(histories)))
        self.pace_seconds = self.sync.inner_steps / self.sync.fragments * self.step_seconds
        overlap = self.sync.fragments if self.sync.overlap == "auto" else self.sync.overlap
        share = min(AWAITED_CYCLE_FRACTION, overlap / self.sync.fragments)
        self._upload_seconds_max = share * self.sync.inner_steps * self.step_seconds
        self._pause_seconds = self._upload_seconds_max * min(1.0, self.sync.gamma / share)
        self.learners = [
            RoundsLearner(history.intervals, scenario, m, draws)
            for m, (history, draws) in enumerate(zip(histories, steps, strict=True))
        ]
        self.outages = _draw_outages(self.sync.syncer_mtbf_hours, self.sync.failover_seconds, until,
                                syncer)  # fmt: skip
        self.events: list[tuple[float, int, int, int]] = []
        self.rounds: list[_Round] = []
        self.unmerged: list[int] = []
        self.has_open_round = [False] * self.sync.fragments
        self.next_opening, self.quorum_seconds = 0.0, self.step_seconds
        self.contributors = [0] * (len(histories) + 1)
        self.weights, self.vain_points = 0.0, 0

    def run(self) -> RoundsOutcome:
        """Processes events ordered by time, then kind, then learner or round."""
        for index, learner in enumerate(self.learners):
            self._schedule(learner.first_boundary(), STEP, index)
        self._schedule(0.0, WAKE, 0)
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
            elif kind == MERGED:
                self._finish_merge(now, index)
            elif kind == READY:
                if self.learners[index].deliver(number, now):
                    self._schedule_next_step(now, index)
            else:
                self._open(now)
        return self._outcome()

    def _outcome(self) -> RoundsOutcome:
        merges = sum(self.contributors)
        tokens = dict.fromkeys(("merged", "overwritten", "left_out", "open"), 0.0)
        for learner in self.learners:
            for kind, amount in learner.tokens_by_outcome().items():
                tokens[kind] += amount
        trained = sum(tokens.values())
        shares = {kind: amount / trained if trained else 0.0 for kind, amount in tokens.items()}
        waited = sum(learner.waited_seconds for learner in self.learners)
        steps = median_high(learner.steps for learner in self.learners)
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
        self._upload(now, index)
        self._schedule_next_step(now, index)

    def _schedule_next_step(self, now: float, index: int) -> None:
        boundary = self.learners[index].next_boundary(now)
        if boundary is not None:
            self._schedule(boundary, STEP, index)

    def _open(self, now: float) -> None:
        """Opens the next round when it is due, the overlap allows it, and the syncer is up."""
        fragment = len(self.rounds) % self.sync.fragments
        if (
            now < self.next_opening
            or self.has_open_round[fragment]
            or self._syncer_up_at(now) > now
        ):
            return
        overlap, window_seconds = self._overlap_and_window()
        if len(self.unmerged) >= overlap:
            return
        self.next_opening = now + self.pace_seconds
        self._schedule(self.next_opening, WAKE, 0)
        self.unmerged.append(len(self.rounds))
        self.rounds.append(_Round(fragment, now, now + window_seconds))
        self.has_open_round[fragment] = True
        for index in range(len(self.learners)):
            self._upload(now, index)

    def _overlap_and_window(self) -> tuple[int, float]:
        """As `pace_of` (paper Eq. 3)."""
        sync, step = self.sync, self.step_seconds
        quorum = self.quorum_seconds
        fetch = median(each.down_seconds for each in self.learners) + sync.fetch_seconds
        uploads = (each.upload_seconds for each in self._awaited())
        answer = step + UPLOAD_MARGIN * max(uploads, default=0.0)
        is_worth_it = sync.carry and self.vain_points <= TIMEOUT_POINTS_TOLERATED
        if is_worth_it and all(
            each.step_seconds <= self._pause_seconds for each in self._awaited()
        ):
            answer = max(answer, self._pause_seconds)
        busy = max(quorum + fetch + step, answer) + sync.merge_seconds
        needed = max(1, min(sync.fragments - 1, math.ceil(busy / self.pace_seconds)))
        overlap = needed if sync.overlap == "auto" else sync.overlap
        slack = overlap * self.pace_seconds - (quorum + sync.merge_seconds + fetch)
        return overlap, max(answer, quorum + max(0.0, min(sync.gamma * slack, step)))

    def _awaited(self) -> list[RoundsLearner]:
        """As `awaited_learners`: not those with slow steps or lines, and a paused one only once."""
        step_max = AWAITED_STEP_RATIO * self.step_seconds if self.sync.carry else math.inf
        present = [each for each in self.learners if not each.is_absent]
        fastest = min((each.upload_seconds for each in present), default=0.0)
        return [
            each
            for each in present
            if each.step_seconds <= step_max
            if each.upload_seconds <= UPLOAD_MARGIN * fastest
            or (
                each.upload_seconds <= self._upload_seconds_max
                and max(each.up_seconds, each.down_seconds) <= self.pace_seconds
            )
        ]

    def _upload(self, now: float, index: int) -> None:
        learner = self.learners[index]
        if self.sync.answer_while_paused or learner.is_stepping(now):
            collecting = [number for number in self.unmerged if not self.rounds[number].closed]
            for number, end in learner.begin_uploads(now, collecting):
                self._schedule(end, OFFER, index, number)

    def _receive_offer(self, now: float, index: int, number: int) -> None:
        """An offer counts toward its round if that is open, and otherwise joins the next merge."""
        learner, round_ = self.learners[index], self.rounds[number]
        if learner.finish_upload(now, round_.fragment) and not round_.closed:
            round_.in_time.add(learner)
            if len(round_.in_time) == self.sync.quorum:
                self.quorum_seconds = moving_average(self.quorum_seconds, now - round_.opened)
                self._schedule(self._syncer_up_at(max(now, round_.deadline)), CLOSE, number)
            self._close_if_answered(now, number)
        self._upload(now, index)

    def _close_if_answered(self, now: float, number: int) -> None:
        answered = self.rounds[number].in_time
        if len(answered) >= self.sync.quorum and answered.issuperset(self._awaited()):
            self._schedule(self._syncer_up_at(now), CLOSE, number)

    def _close(self, now: float, number: int) -> None:
        round_ = self.rounds[number]
        if round_.closed:
            return
        round_.closed = True
        absent = [each for each in self._awaited() if each not in round_.in_time]
        self.vain_points = timeout_points_after(self.vain_points, bool(absent))
        for learner in absent:
            learner.is_absent = True
        round_.in_time.clear()
        for other in self.unmerged:
            self._close_if_answered(now, other)
        weights = [learner.merge(number) for learner in self.learners]
        positive = [weight for weight in weights if weight > 0.0]
        self.contributors[len(positive)] += 1
        self.weights += sum(positive) ** 2 / sum(weight * weight for weight in positive)
        self._schedule(self._merge_end(now, self.sync.merge_seconds), MERGED, number)

    def _finish_merge(self, now: float, number: int) -> None:
        self.unmerged.remove(number)
        self.has_open_round[self.rounds[number].fragment] = False
        for index, learner in enumerate(self.learners):
            learner.down_free_at = max(now, learner.down_free_at) + learner.down_seconds
            self._schedule(learner.down_free_at + self.sync.fetch_seconds, READY, index, number)
        self._open(now)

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


@dataclass(slots=True)
class _Delta:
    """The work up to a copy. `at_*` are the learner's totals then."""

    base_tokens: float
    tokens: float
    steps: float
    at_tokens: float
    at_steps: float
    begun_at: float


@dataclass(slots=True)
class _FragmentTokens:
    """Accounting for one fragment. `adopted_*` are the totals where its unmerged work begins."""

    adopted_tokens: float = 0.0
    adopted_steps: float = 0.0
    uploading: _Delta | None = None  # copied, not offered yet
    offered: _Delta | None = None  # offered, not merged yet
    copied_tokens: float = 0.0  # the learner's total at the last uploaded copy
    merged: _Delta | None = None  # merged in round `merged_round`, but not adopted
    merged_round: int = -1
    merged_tokens: float = 0.0  # the learner's total at the last merged copy
    answered: int = -1  # the last round


class RoundsLearner:
    """A learner in the round simulation: its steps and its token accounting.

    One token is one full step on all slices. It is counted once per fragment, because each fragment
    is merged, overwritten or left out independently.

    Driven by `rounds`, whose calls must be in time order.
    """

    def __init__(
        self, intervals: SteppingIntervals, scenario: Scenario, number: int, draws: Iterator[float]
    ) -> None:
        sync = scenario.sync
        self.intervals, self.sync, self.draws = intervals, sync, draws
        self.step_seconds = scenario.step_seconds(number)
        self.up_seconds, self.down_seconds = scenario.line_seconds(number)
        self.up_free_at = self.down_free_at = 0.0
        self.upload_seconds = self.up_seconds + sync.upload_seconds  # with queueing, averaged
        self.uploads = 0  # under way
        self.is_absent = False  # a window has timed out, and no offer has come since
        self.skipped: dict[int, tuple[int, int]] = {}  # by fragment: windows in a row, last round
        self.index = 0  # the current or next stepping interval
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

    def deliver(self, number: int, now: float) -> bool:
        """Receives the result of a round. Returns True if that unblocks the learner."""
        self.delivered.append(number)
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

    def begin_uploads(self, now: float, collecting: Sequence[int]) -> Iterator[tuple[int, float]]:
        """Yields the round and the end of each new upload, in the order of `due_deltas`."""
        count = self.sync.fragments
        due = {last % count: last for times, last in self.skipped.values() if times >= SKIPPED_MAX}
        due |= {number % count: number for number in collecting}
        order = sorted((-self.skipped.get(at, (0, 0))[0], number) for at, number in due.items())
        for _, number in order:
            if self.uploads < UPLOADS_AT_ONCE and self._copy(now, number):
                self.uploads += 1
                self.skipped.pop(number % count, None)
                self.up_free_at = max(now, self.up_free_at) + self.up_seconds
                yield number, self.up_free_at + self.sync.upload_seconds

    def _copy(self, now: float, number: int) -> bool:
        """Copies a fragment as of the last step boundary. Returns False if it cannot be offered."""
        account = self.fragments[number % self.sync.fragments]
        tokens, steps = self.tokens - account.adopted_tokens, self.steps - account.adopted_steps
        if account.merged or account.uploading or account.answered == number or steps <= 0.0:
            return False
        if account.offered and self.upload_seconds > self.step_seconds:
            return False  # that offer joins the merge; a newer one would come too late
        account.answered = number
        totals = self.tokens, self.steps
        account.uploading = _Delta(account.adopted_tokens, tokens, steps, *totals, now)
        return True

    def finish_upload(self, now: float, fragment: int) -> bool:
        """Offers the uploaded copy in place of any older one. Returns False if that is merged."""
        account = self.fragments[fragment]
        delta, account.uploading = account.uploading, None
        assert delta is not None
        self.uploads, self.is_absent = self.uploads - 1, False
        self.upload_seconds = moving_average(self.upload_seconds, now - delta.begun_at)
        if delta.base_tokens < account.merged_tokens:
            return False
        if account.offered is not None and account.offered.base_tokens < delta.base_tokens:
            self.settled_tokens["left_out"] += account.offered.tokens  # predates the last adoption
        account.offered, account.copied_tokens = delta, delta.at_tokens
        return True

    def merge(self, number: int) -> float:
        """Consumes the pending offer and returns its weight, or 0 if there is none."""
        fragment = number % self.sync.fragments
        account = self.fragments[fragment]
        if account.offered is None:
            if account.uploading is None:
                self.skipped[fragment] = self.skipped.get(fragment, (0, 0))[0] + 1, number
            return 0.0
        delta, account.offered = account.offered, None
        self.settled_tokens["merged"] += delta.tokens
        account.merged, account.merged_round = delta, number
        account.merged_tokens = delta.at_tokens
        return delta.tokens * min(1.0, self.sync.inner_steps / delta.steps)  # as `token_weight`

    def tokens_by_outcome(self) -> dict[str, float]:
        """Totals over all fragments. They sum to the trained tokens times P."""
        counted = sum(self.settled_tokens.values())
        return {
            **self.settled_tokens,
            "open": max(0.0, self.tokens * self.sync.fragments - counted),
        }

    def _adopt(self, now: float) -> None:
        for number in self.delivered:
            self.last_adoption = now
            account = self.fragments[number % self.sync.fragments]
            merged = account.merged if number >= account.merged_round else None
            if merged:
                account.merged = None
            if self.sync.carry:
                if merged:
                    account.adopted_tokens, account.adopted_steps = (
                        merged.at_tokens,
                        merged.at_steps,
                    )
                continue
            covered = max(
                account.copied_tokens, account.uploading.at_tokens if account.uploading else 0.0
            )
            since = max(account.adopted_tokens, covered)
            kind = "overwritten" if covered > account.adopted_tokens else "left_out"
            self.settled_tokens[kind] += self.tokens - since
            account.adopted_tokens, account.adopted_steps = self.tokens, self.steps
        self.delivered.clear()

    def _begin_step(self, now: float) -> float | None:
        """Starts a step now or in the next interval, and returns its end."""
        ends = self.intervals.ends
        while self.index < len(ends) and ends[self.index] - now <= 1e-9:
            self.index += 1
        if self.index >= len(ends):
            return None
        started_at = max(now, self.intervals.begins[self.index])
        jitter = 1.0
        if self.sync.jitter:
            jitter += self.sync.jitter * (2.0 * next(self.draws) - 1.0)
        length = self.step_seconds * jitter
        end = min(started_at + length, ends[self.index])
        self.step_fraction = (end - started_at) / length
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
