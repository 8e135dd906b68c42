"""What follows a failed attempt of a transfer: a policy for each kind of job. No clock, no I/O."""

from __future__ import annotations

import math
from typing import Literal

from streams.value import Value, replace

RETRY_SECONDS_MIN = 0.25  # for a store or inbox that failed, first pause; then: another attempt
RETRY_SECONDS_MAX = 8.0  # for a store or inbox that failed, longest pause; then: another attempt
# For any download of a joining learner to make progress, once one has failed; then: the learner
# fails to join.
JOIN_FETCH_SECONDS_MAX = 60.0

Cause = Literal["transient", "corrupt", "withheld"]
"""The store failed; the blob is damaged or missing; the store denies it but gives others."""

Verdict = Literal["retry", "give up", "fail"]
"""The learner goes on without a job that is given up, and ends with one that fails."""


class Stall(Value):
    """The first failure since transfers last made progress, which `moves` counts."""

    moves: int = -1
    since_seconds: float = 0.0

    def after_failure(self, moves: int, now_seconds: float) -> Stall:
        """This stall if nothing has moved since it began, else one that begins now."""
        return self if moves == self.moves else Stall(moves, now_seconds)


class Failures(Value):
    """The failed attempts of one job."""

    cause: Cause = "transient"  # of the last one
    tries: int = 0
    corrupt_reads: int = 0
    withheld_reads: int = 0
    stall: Stall | None = None  # the one in which the last attempt failed
    stalls: int = 0  # in how many different ones its attempts have failed
    stalled_seconds: float = 0.0  # from the start of `stall` to the last failure
    pause_seconds: float = 0.0  # before the next attempt

    def after(self, cause: Cause, stall: Stall, now_seconds: float) -> Failures:
        """These failures and one more."""
        return Failures(
            cause=cause,
            tries=self.tries + 1,
            corrupt_reads=self.corrupt_reads + (cause == "corrupt"),
            withheld_reads=self.withheld_reads + (cause == "withheld"),
            stall=stall,
            stalls=self.stalls + (stall != self.stall),
            stalled_seconds=now_seconds - stall.since_seconds,
            pause_seconds=min(2 * self.pause_seconds or RETRY_SECONDS_MIN, RETRY_SECONDS_MAX),
        )


class RetryPolicy(Value):
    """The limits of one kind of job."""

    corrupt_reads_max: int = 3
    withheld_reads_max: int = 3
    stalled_seconds_max: float = math.inf
    stalls_max: float = math.inf  # a download that always breaks halfway makes progress forever
    tries_max: float = math.inf  # then it is given up
    limits_denials: bool = True  # denials for `orphan_seconds_max` end the learner
    limits_silence: bool = False  # so does an attempt that is silent for that long

    def decide(self, failures: Failures) -> tuple[Verdict, str]:
        """What to do after the last of these failures, and the limit that was reached."""
        if failures.cause == "corrupt":
            if failures.corrupt_reads >= self.corrupt_reads_max:
                return "fail", "the blob is unusable"
        elif failures.withheld_reads >= self.withheld_reads_max:
            return "fail", "the store withholds the blob"
        elif failures.stalled_seconds > self.stalled_seconds_max:
            return "fail", f"no progress for {failures.stalled_seconds:.0f} s"
        elif failures.stalls >= self.stalls_max:
            return "fail", f"interrupted {failures.stalls} times"
        elif failures.tries >= self.tries_max:
            return "give up", f"{failures.tries} attempts"
        return "retry", ""


WHILE_WANTED = RetryPolicy()
"""Deltas and versions: training continues meanwhile, and a newer one replaces the job."""

CHECKPOINT = RetryPolicy(tries_max=8, limits_denials=False)
"""A checkpoint that goes straight to the store: a later one follows."""

JOIN = RetryPolicy(stalled_seconds_max=JOIN_FETCH_SECONDS_MAX, stalls_max=20, limits_silence=True)
"""Downloads for which the caller of `join` waits."""

JOIN_FROM_DISK = replace(JOIN, corrupt_reads_max=1)
"""The learner's own checkpoint: a disk gives the same bytes again."""
