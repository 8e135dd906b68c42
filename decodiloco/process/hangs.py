"""Decides when a script's pause is a hang: first it is reported, and later it is restarted.

    restart after  max(S,      10 x the longest pause so far)
    report after   max(S / 10,  5 x the longest pause so far)

S is `here.hang_seconds`. It is ten times as long for a pause that may be work, such as a first
compilation or validation, of which the script's past says nothing.

Pure. A script's own process and its launcher both use it.
"""

from __future__ import annotations

from typing import Literal, NamedTuple

from decodiloco.process.units import format_age

RESTART_PAUSES = 10  # times the longest pause so far
REPORT_PAUSES = 5
REPORT_FRACTION = 0.1  # of the setting
WORK_FACTOR = 10
LOOKS_MIN = 4  # before the earliest report
HANG_POLL_SECONDS = 1.0  # for a script's progress, at most; then: another look

Verdict = Literal["", "report", "restart"]


class HangLimits(NamedTuple):
    """The seconds without progress after which a script is reported, and restarted."""

    report_seconds: float
    restart_seconds: float

    def verdict(self, pause_seconds: float) -> Verdict:
        if pause_seconds > self.restart_seconds:
            return "restart"
        return "report" if pause_seconds > self.report_seconds else ""

    @property
    def outlook(self) -> str:
        """What a report says of the restart."""
        return f"it is restarted after {format_age(self.restart_seconds)} (here.hang_seconds)"


def hang_limits(hang_seconds: float, longest_seconds: float, may_be_work: bool) -> HangLimits:
    """The formulas above, for a script whose longest pause so far took `longest_seconds`."""
    least_seconds = WORK_FACTOR * hang_seconds if may_be_work else hang_seconds
    return HangLimits(
        report_seconds=max(REPORT_FRACTION * least_seconds, REPORT_PAUSES * longest_seconds),
        restart_seconds=max(least_seconds, RESTART_PAUSES * longest_seconds),
    )


def longer_advice(has_run_ended: bool) -> str:
    """Which settings give a script more time. After the run's end, the smaller of two counts."""
    settings = "here.hang_seconds" + (" and times.orphan_seconds_max" if has_run_ended else "")
    return f"if it only needs longer, raise {settings}"


def poll_seconds(hang_seconds: float) -> float:
    """How often to look at a script's progress."""
    return min(HANG_POLL_SECONDS, REPORT_FRACTION * hang_seconds / LOOKS_MIN)


def counted_seconds(elapsed_seconds: float) -> float:
    """How much of the time between two looks is part of a pause.

    A long gap means that the observer itself was paused, as by SIGSTOP or a machine's suspension.
    """
    return min(elapsed_seconds, 2 * HANG_POLL_SECONDS)
