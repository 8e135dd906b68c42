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
from typing import NamedTuple

from decodiloco.protocol.pace import (
    AWAITED_CYCLE_FRACTION,
    AWAITED_STEP_RATIO,
    TIMEOUT_POINTS_TOLERATED,
    UPLOAD_MARGIN,
    moving_average,
    timeout_points_after,
)
from replay.goodput.learner import LearnerHistory
from replay.goodput.rounds_learner import RoundsLearner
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


class _Event(NamedTuple):
    """Something that is due at `time`. Events are handled in the order of these fields."""

    time: float
    kind: int
    subject: int  # the learner; for CLOSE and MERGED the round
    round: int  # for OFFER and READY


class _Outage(NamedTuple):
    begin: float
    end: float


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
        """Prepares to simulate merge rounds until `until`, given when each learner is up.

        `steps` are each learner's random numbers for its step times, and `syncer` those for the
        syncer's outages. A cycle of `inner_steps` steps has one round for each fragment.
        """
        self.sync = scenario.sync
        self.until = until
        self.step_seconds = median_low(
            scenario.step_seconds(learner) for learner in range(len(histories))
        )
        self.pace_seconds = self.sync.inner_steps / self.sync.fragments * self.step_seconds
        overlap = self.sync.fragments if self.sync.overlap == "auto" else self.sync.overlap
        # A round waits for uploads that take at most this fraction of a cycle.
        cycle_fraction = min(AWAITED_CYCLE_FRACTION, overlap / self.sync.fragments)
        self._upload_seconds_max = cycle_fraction * self.sync.inner_steps * self.step_seconds
        # How long a round may wait for a learner that has paused; `gamma` limits all waiting.
        self._pause_seconds = self._upload_seconds_max * min(1.0, self.sync.gamma / cycle_fraction)
        self.learners = [
            RoundsLearner(history.intervals, scenario, number, draws)
            for number, (history, draws) in enumerate(zip(histories, steps, strict=True))
        ]
        self.outages = _draw_outages(
            self.sync.syncer_mtbf_hours, self.sync.failover_seconds, until, syncer
        )
        self.events: list[_Event] = []
        self.rounds: list[_Round] = []
        self.unmerged: list[int] = []
        self.has_open_round = [False] * self.sync.fragments
        self.next_opening = 0.0
        self.quorum_seconds = self.step_seconds  # until a round has its quorum, averaged
        self.contributors = [0] * (len(histories) + 1)  # merges, by their number of learners
        self.weights = 0.0  # the effective number of learners, summed over the merges
        self.timeout_points = 0  # rises when rounds wait for a learner in vain

    def run(self) -> RoundsOutcome:
        """Runs the discrete-event simulation of merge rounds, and returns its statistics.

        An event's `subject` is a learner, or for CLOSE and MERGED a round. OFFER ends an upload,
        READY ends the download of a merge, and WAKE tries to open the next round.
        """
        for index, learner in enumerate(self.learners):
            self._schedule(learner.first_boundary(), STEP, index)
        self._schedule(0.0, WAKE, subject=0)
        for outage in self.outages:
            self._schedule(outage.end, WAKE, subject=0)
        while self.events and self.events[0].time < self.until:
            now, kind, subject, round_number = heappop(self.events)
            if kind == STEP:
                self._finish_step(now, subject)
            elif kind == OFFER:
                self._receive_offer(now, subject, round_number)
            elif kind == CLOSE:
                self._close(now, subject)
            elif kind == MERGED:
                self._finish_merge(now, subject)
            elif kind == READY:
                if self.learners[subject].deliver(round_number, now):
                    self._schedule_next_step(now, subject)
            else:
                self._open(now)
        return self._outcome()

    def _outcome(self) -> RoundsOutcome:
        """Sums up the rounds, and what became of the learners' tokens.

        `weights_effective` is the mean effective number of learners in a merge, and `syncer_wait`
        the fraction of their time in which they were blocked by a late merge.
        """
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
        """Opens the next round, which asks all learners for a fragment, if it may open now.

        It must be due, the syncer must be up, and fewer than `overlap` rounds may be unmerged.
        """
        fragment = len(self.rounds) % self.sync.fragments
        is_syncer_down = self._syncer_up_at(now) > now
        if now < self.next_opening or self.has_open_round[fragment] or is_syncer_down:
            return
        overlap, window_seconds = self._overlap_and_window()
        if len(self.unmerged) >= overlap:
            return
        self.next_opening = now + self.pace_seconds
        self._schedule(self.next_opening, WAKE, subject=0)
        self.unmerged.append(len(self.rounds))
        self.rounds.append(_Round(fragment, now, now + window_seconds))
        self.has_open_round[fragment] = True
        for index in range(len(self.learners)):
            self._upload(now, index)

    def _overlap_and_window(self) -> tuple[int, float]:
        """How many rounds may be unmerged at once, and for how many seconds one collects deltas.

        Enough rounds overlap to keep the pace, given how long one is busy. A round collects until
        the awaited learners can have answered, and at least until the quorum plus a grace period.
        That is the fraction `gamma` of the time that the overlap leaves spare (the slack of the
        paper's Eq. 3), and at most a step. This mirrors the syncer's `pace_of`.
        """
        sync = self.sync
        step = self.step_seconds
        quorum = self.quorum_seconds
        awaited = self._awaited()
        fetch = median(learner.down_seconds for learner in self.learners) + sync.fetch_seconds
        slowest_upload = max((learner.upload_seconds for learner in awaited), default=0.0)
        answer = step + UPLOAD_MARGIN * slowest_upload  # until every awaited learner has answered
        # It also waits out a learner's pause, unless such waits have often been in vain.
        is_waiting_worth_it = sync.carry and self.timeout_points <= TIMEOUT_POINTS_TOLERATED
        steps_fit_pause = all(learner.step_seconds <= self._pause_seconds for learner in awaited)
        if is_waiting_worth_it and steps_fit_pause:
            answer = max(answer, self._pause_seconds)
        busy = max(quorum + fetch + step, answer) + sync.merge_seconds
        needed = max(1, min(sync.fragments - 1, math.ceil(busy / self.pace_seconds)))
        overlap = needed if sync.overlap == "auto" else sync.overlap
        slack = overlap * self.pace_seconds - (quorum + sync.merge_seconds + fetch)
        grace = max(0.0, min(sync.gamma * slack, step))
        return overlap, max(answer, quorum + grace)

    def _awaited(self) -> list[RoundsLearner]:
        """The learners whose deltas a round waits for, by the real syncer's `awaited_learners`.

        It does not wait for one that missed an earlier round, whose steps are far slower than
        usual, or whose uploads are both slower than the others' and too slow for the pace of the
        rounds.
        """
        step_max = AWAITED_STEP_RATIO * self.step_seconds if self.sync.carry else math.inf
        present = [learner for learner in self.learners if not learner.is_absent]
        fastest_upload = min((learner.upload_seconds for learner in present), default=0.0)
        usual_upload_max = UPLOAD_MARGIN * fastest_upload
        return [
            learner
            for learner in present
            if learner.step_seconds <= step_max
            if learner.upload_seconds <= usual_upload_max or self._keeps_pace(learner)
        ]

    def _keeps_pace(self, learner: RoundsLearner) -> bool:
        """Whether a learner's uploads are in time, and its connection carries every round."""
        is_in_time = learner.upload_seconds <= self._upload_seconds_max
        return is_in_time and max(learner.up_seconds, learner.down_seconds) <= self.pace_seconds

    def _upload(self, now: float, index: int) -> None:
        """Lets a learner start the uploads that are due, unless it is paused."""
        learner = self.learners[index]
        if self.sync.answer_while_paused or learner.is_stepping(now):
            collecting = [number for number in self.unmerged if not self.rounds[number].closed]
            for number, end in learner.begin_uploads(now, collecting):
                self._schedule(end, OFFER, index, number)

    def _receive_offer(self, now: float, index: int, number: int) -> None:
        """Handles the end of learner `index`'s upload for round `number`.

        If the round still collects, the delta counts towards its quorum, which starts the wait for
        the deadline. Otherwise it joins the fragment's next merge. The next upload may then begin.
        """
        learner = self.learners[index]
        round_ = self.rounds[number]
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
        """Ends a round's collection of deltas, and starts its merge.

        Learners that it waited for in vain are marked as absent. Other rounds no longer wait for
        them, and so may be able to close too.
        """
        round_ = self.rounds[number]
        if round_.closed:
            return
        round_.closed = True
        absent = [learner for learner in self._awaited() if learner not in round_.in_time]
        self.timeout_points = timeout_points_after(self.timeout_points, bool(absent))
        for learner in absent:
            learner.is_absent = True
        round_.in_time.clear()
        for other in self.unmerged:
            self._close_if_answered(now, other)
        weights = [learner.merge(number) for learner in self.learners]
        positive = [weight for weight in weights if weight > 0.0]
        self.contributors[len(positive)] += 1
        # (Σw)² / Σw² is the number of equal weights that would average as well.
        self.weights += sum(positive) ** 2 / sum(weight * weight for weight in positive)
        self._schedule(self._merge_end(now, self.sync.merge_seconds), MERGED, number)

    def _finish_merge(self, now: float, number: int) -> None:
        """Ends a round, and queues the download of its result at every learner."""
        self.unmerged.remove(number)
        self.has_open_round[self.rounds[number].fragment] = False
        for index, learner in enumerate(self.learners):
            learner.down_free_at = max(now, learner.down_free_at) + learner.down_seconds
            self._schedule(learner.down_free_at + self.sync.fetch_seconds, READY, index, number)
        self._open(now)

    def _syncer_up_at(self, time: float) -> float:
        """The first time from `time` on at which the syncer is up."""
        index = bisect_right(self.outages, (time, math.inf)) - 1
        return max(time, self.outages[index].end) if index >= 0 else time

    def _merge_end(self, begin: float, length: float) -> float:
        """The time at which a merge completes. A syncer outage restarts it."""
        index = bisect_right(self.outages, (begin, math.inf))
        while index < len(self.outages) and self.outages[index].begin < begin + length:
            begin = self.outages[index].end
            index += 1
        return begin + length

    def _schedule(self, time: float, kind: int, subject: int, round_number: int = 0) -> None:
        heappush(self.events, _Event(time, kind, subject, round_number))


def _draw_outages(
    mtbf_hours: float, failover_seconds: float, until: float, draws: Iterator[float]
) -> list[_Outage]:
    """Syncer outages, with exponential gaps and a fixed failover time."""
    outages = []
    now = 0.0
    while mtbf_hours > 0.0 and now < until:
        now += -math.log1p(-next(draws)) * mtbf_hours * 3600.0
        outages.append(_Outage(now, now + failover_seconds))
        now += failover_seconds
    return outages
