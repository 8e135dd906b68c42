"""The value of `session.clock`: the run's progress in merges and tokens."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class SessionClock:
    """The run's progress, for schedules, as of the newest merge in this learner's model.

    `step` counts merges, `tokens` is what all learners had trained when that merge's round opened,
    and `closing` is true when the run is about to end.
    """

    step: int
    tokens: int
    closing: bool
