"""Pace of the rounds, their overlap, and the grace window (paper section 3.2, Eq. 3).

All durations are in seconds and come from events.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from decodiloco.protocol.state import RunState


@dataclass(frozen=True, slots=True)
class Pace:
    """The durations that decide when the next round opens and how long its window lasts.

    Step, upload and fetch times are those of the live learners, the quorum time is from opening to
    the K-th offer, and `overlap` is the maximum number of unmerged rounds.
    """

    pace_seconds: float
    step_seconds: float
    upload_seconds: float
    fetch_seconds: float
    quorum_seconds: float
    merge_seconds: float
    overlap: int
    grace_seconds: float
    window_seconds: float


def moving_average(old: float | None, new: float) -> float:
    """Exponential moving average with factor 0.5, starting with the first value."""
    return new if old is None else 0.5 * old + 0.5 * new


def quantile(values: list[float], share: float) -> float:
    """The quantile at `share` (0 to 1), with linear interpolation."""
    assert values and 0 <= share <= 1
    ordered = sorted(values)
    place = share * (len(ordered) - 1)
    low = math.floor(place)
    if low == len(ordered) - 1:
        return ordered[low]
    return ordered[low] + (place - low) * (ordered[low + 1] - ordered[low])


def pace_of(state: RunState) -> Pace:
    """The pace of the next round, from the durations measured so far.

    slack = overlap * pace - (quorum + merge + fetch)                  (Eq. 3)
    grace = min(gamma * slack, one step), at least 0
    window = max(quorum + grace, step + 1.1 * upload): enough for a healthy learner to offer
    """
    config = state.config
    live = state.live_learners
    step = _quantile_of_known(
        [learner.step_seconds for learner in live],
        config.window.pace_quantile,
        config.window.step_seconds,
    )
    upload = _quantile_of_known(
        [learner.upload_seconds for learner in live], 0.5, config.window.upload_seconds
    )
    # Until they are measured, a fetch counts as an upload, and a quorum as a step and an upload.
    fetch = _quantile_of_known([learner.fetch_seconds for learner in live], 0.5, upload)
    quorum = state.timings.quorum_seconds
    quorum = step + upload if quorum is None else quorum
    merge = state.timings.merge_seconds or 0.0
    pace = config.inner_steps / config.fragments * step
    overlap = _rounds_in_flight_max(state, quorum + merge + fetch + step, pace)
    slack = overlap * pace - (quorum + merge + fetch)
    grace = max(0.0, min(config.window.gamma * slack, step))
    return Pace(
        pace_seconds=pace,
        step_seconds=step,
        upload_seconds=upload,
        fetch_seconds=fetch,
        quorum_seconds=quorum,
        merge_seconds=merge,
        overlap=overlap,
        grace_seconds=grace,
        window_seconds=max(quorum + grace, step + 1.1 * upload),
    )


def _rounds_in_flight_max(state: RunState, needed_seconds: float, pace_seconds: float) -> int:
    """The configured overlap, or the smallest that leaves one step of slack, at most P - 1."""
    most = max(1, state.config.fragments - 1)
    if state.config.window.overlap != "auto":
        return min(state.config.window.overlap, state.config.fragments)
    if needed_seconds >= most * pace_seconds:  # also avoids dividing by a pace close to 0
        return most
    return max(1, math.ceil(needed_seconds / pace_seconds))


def _quantile_of_known(values: list[float | None], share: float, first: float) -> float:
    # A learner reports 0 for a duration that it has not measured yet.
    known = [value for value in values if value is not None and value > 0]
    return quantile(known, share) if known else first
