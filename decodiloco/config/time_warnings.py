"""Warnings about time-outs in a config that are valid, and still waste work."""

from __future__ import annotations

from decodiloco.config import times as run_waits
from decodiloco.config.settings import RunConfig
from streams import times as stream_waits


def time_warnings(run: RunConfig) -> list[str]:
    """Settings that are valid and still waste work; one message each."""
    times, window = run.times, run.window
    warnings = []
    relink_seconds = (
        stream_waits.PONG_SECONDS_MAX
        + stream_waits.RECONNECT_PAUSE_SECONDS_MAX
        + stream_waits.CONNECT_SECONDS
    )
    if times.lost_seconds < relink_seconds:
        warnings.append(
            f"lost_seconds = {times.lost_seconds:g}: a learner whose connection breaks is silent "
            f"for up to {relink_seconds:g} s and is declared lost in the meantime"
        )
    backoff_seconds = 8 * times.takeover_seconds
    if times.orphan_seconds_max < backoff_seconds:
        warnings.append(
            f"orphan_seconds_max = {times.orphan_seconds_max:g}: takeovers with backoff need up "
            f"to {backoff_seconds:g} s, and learners stop before that"
        )
    leave_seconds = window.step_seconds + window.upload_seconds
    if leave_seconds > run_waits.LEAVE_SECONDS_MAX:
        warnings.append(
            f"window.step_seconds + upload_seconds = {leave_seconds:g}: on SIGTERM a learner "
            f"leaves after its current step, and has {run_waits.LEAVE_SECONDS_MAX:g} s for it"
        )
    return warnings
