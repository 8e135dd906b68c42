"""A learner in the round simulation: its steps and its token accounting.

One token is one full step on all slices. It is counted once per fragment, because each fragment is
merged, overwritten or left out independently.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from replay.goodput.learner import SteppingIntervals
from replay.goodput.settings import SyncSettings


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
