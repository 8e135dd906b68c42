"""A learner in the simulation of merge rounds: its steps, its uploads and its token accounting."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from decodiloco.learner.machine.commands import SKIPPED_MAX
from decodiloco.protocol.pace import (
    UPLOADS_AT_ONCE,
    moving_average,
)
from replay.goodput.learner import SteppingIntervals
from replay.goodput.settings import Scenario


class RoundsLearner:
    """A learner in the round simulation: its steps and its token accounting.

    One token is one full step on all slices. It is counted once per fragment, because each fragment
    is merged, overwritten or left out independently.

    Driven by `rounds`, whose calls must be in time order.
    """

    def __init__(
        self, intervals: SteppingIntervals, scenario: Scenario, number: int, draws: Iterator[float]
    ) -> None:
        """Creates a simulated learner, which steps during `intervals` and counts its tokens.

        `up_seconds` and `down_seconds` are how long one fragment occupies its connection, which is
        busy until `up_free_at` and `down_free_at`. `draws` are random numbers for its step times.
        """
        sync = scenario.sync
        self.intervals = intervals
        self.sync = sync
        self.draws = draws
        self.step_seconds = scenario.step_seconds(number)
        self.up_seconds, self.down_seconds = scenario.line_seconds(number)
        self.up_free_at = 0.0
        self.down_free_at = 0.0
        self.upload_seconds = self.up_seconds + sync.upload_seconds  # with queueing, averaged
        self.uploads = 0  # under way
        self.is_absent = False  # a round waited for it in vain, and it has sent nothing since
        self.skipped: dict[int, _Skips] = {}  # by fragment
        self.index = 0  # the current or next stepping interval
        self.step_fraction = 0.0  # less than 1 if a failure interrupts the step
        self.steps = 0.0
        self.tokens = 0.0
        self.waited_seconds = 0.0
        self.fragments = [_FragmentTokens() for _ in range(sync.fragments)]
        self.delivered: list[int] = []  # rounds whose merge is downloaded, but not applied
        self.waiting_since: float | None = None  # set while blocked on a merge
        self.last_adoption = 0.0  # when it last applied a merge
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
        """Receives the merged fragment of round `number`, to apply after the current step.

        A learner that was blocked for lack of a merge applies it at once; then this returns True.
        """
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
        """Starts the uploads that there is room for, and yields the round and end time of each.

        Round n is for fragment n mod P. Uploads are due for the rounds that are `collecting`, and
        for fragments that too many merges have lacked. As in the real learner's `due_deltas`, those
        lacked most often come first, then the oldest rounds.
        """
        fragments = self.sync.fragments
        due_rounds = {
            fragment: skips.last_round
            for fragment, skips in self.skipped.items()
            if skips.windows >= SKIPPED_MAX
        }
        for number in collecting:
            due_rounds[number % fragments] = number
        for number in sorted(due_rounds.values(), key=self._upload_order):
            if self.uploads < UPLOADS_AT_ONCE and self._try_copy(now, number):
                self.uploads += 1
                self.skipped.pop(number % fragments, None)
                self.up_free_at = max(now, self.up_free_at) + self.up_seconds
                yield number, self.up_free_at + self.sync.upload_seconds

    def _upload_order(self, number: int) -> tuple[int, int]:
        return -self._windows_skipped(number % self.sync.fragments), number

    def _windows_skipped(self, fragment: int) -> int:
        skips = self.skipped.get(fragment)
        return skips.windows if skips else 0

    def _try_copy(self, now: float, number: int) -> bool:
        """Takes the delta for round `number` as of the last step, ready to be uploaded.

        Returns False if there is nothing new to send, or the fragment's last delta is still being
        uploaded, or is merged and its result not yet applied.
        """
        account = self.fragments[number % self.sync.fragments]
        tokens = self.tokens - account.adopted_tokens
        steps = self.steps - account.adopted_steps
        is_busy = account.merged or account.uploading
        if is_busy or account.answered == number or steps <= 0.0:
            return False
        if account.offered and self.upload_seconds > self.step_seconds:
            return False  # an earlier delta is waiting, and a newer one would come too late
        account.answered = number
        account.uploading = _Delta(
            base_tokens=account.adopted_tokens,
            tokens=tokens,
            steps=steps,
            total_tokens=self.tokens,
            total_steps=self.steps,
            begun_at=now,
        )
        return True

    def finish_upload(self, now: float, fragment: int) -> bool:
        """Submits an uploaded delta in place of the fragment's waiting one.

        Returns False if it is useless, because a merge meanwhile took part of the same work.
        """
        account = self.fragments[fragment]
        delta = account.uploading
        account.uploading = None
        assert delta is not None
        self.uploads -= 1
        self.is_absent = False
        self.upload_seconds = moving_average(self.upload_seconds, now - delta.begun_at)
        if delta.base_tokens < account.merged_tokens:
            return False
        if account.offered is not None and account.offered.base_tokens < delta.base_tokens:
            # The new delta starts from a later version, so it lacks the replaced one's work.
            self.settled_tokens["left_out"] += account.offered.tokens
        account.offered = delta
        account.copied_tokens = delta.total_tokens
        return True

    def merge(self, number: int) -> float:
        """Gives the learner's waiting delta to the merge of round `number`; returns its weight.

        The weight is the tokens of at most `inner_steps` steps, as in the real `token_weight`.
        Without a delta it is 0, and the miss is counted unless an upload is under way.
        """
        fragment = number % self.sync.fragments
        account = self.fragments[fragment]
        if account.offered is None:
            if account.uploading is None:
                self.skipped[fragment] = _Skips(self._windows_skipped(fragment) + 1, number)
            return 0.0
        delta = account.offered
        account.offered = None
        self.settled_tokens["merged"] += delta.tokens
        account.merged = delta
        account.merged_round = number
        account.merged_tokens = delta.total_tokens
        return delta.tokens * min(1.0, self.sync.inner_steps / delta.steps)

    def tokens_by_outcome(self) -> dict[str, float]:
        """Totals over all fragments. They sum to the trained tokens times P."""
        counted = sum(self.settled_tokens.values())
        return {
            **self.settled_tokens,
            "open": max(0.0, self.tokens * self.sync.fragments - counted),
        }

    def _adopt(self, now: float) -> None:
        """Applies the downloaded merges, and accounts for the learner's work that they lack.

        With `carry`, that work stays for the next delta. Otherwise the merged version overwrites
        it. It then counts as "overwritten" if it followed a delta that the learner sent, and as
        "left_out" if the learner sent none since it last applied a merge.
        """
        for number in self.delivered:
            self.last_adoption = now
            account = self.fragments[number % self.sync.fragments]
            merged = account.merged if number >= account.merged_round else None
            if merged:
                account.merged = None
            if self.sync.carry:
                if merged:
                    account.adopted_tokens = merged.total_tokens
                    account.adopted_steps = merged.total_steps
                continue
            uploading_tokens = account.uploading.total_tokens if account.uploading else 0.0
            sent_up_to = max(account.copied_tokens, uploading_tokens)
            lost_from = max(account.adopted_tokens, sent_up_to)
            kind = "overwritten" if sent_up_to > account.adopted_tokens else "left_out"
            self.settled_tokens[kind] += self.tokens - lost_from
            account.adopted_tokens = self.tokens
            account.adopted_steps = self.steps
        self.delivered.clear()

    def _begin_step(self, now: float) -> float | None:
        """Starts a step as soon as the learner is up, and returns its end; None if it never is.

        A failure, which ends an interval of stepping, cuts the step short.
        """
        ends = self.intervals.ends
        while self.index < len(ends) and ends[self.index] - now <= 1e-9:  # over, up to rounding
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
        """The seconds in this span in which the learner was up, times its fraction of chips."""
        total = 0.0
        index = self.index
        intervals = self.intervals
        while index < len(intervals.begins) and intervals.begins[index] < end:
            inside = min(end, intervals.ends[index]) - max(begin, intervals.begins[index])
            total += max(0.0, inside) * intervals.shares[index]
            index += 1
        return total


class _Skips(NamedTuple):
    """The windows in a row in which a learner had nothing of a fragment, and the last round."""

    windows: int
    last_round: int


@dataclass(slots=True)
class _Delta:
    """The work up to a copy. `total_*` are the learner's totals then."""

    base_tokens: float
    tokens: float
    steps: float
    total_tokens: float
    total_steps: float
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
