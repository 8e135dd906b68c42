"""`decodiloco doctor`: runs the checks and prints one line for each, ok or FAILED with a remedy.

It writes to no existing tape. It creates and deletes a temporary run, and stores one blob.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from decodiloco.config import Config, RunConfig
from decodiloco.config.recipe import with_recipe
from decodiloco.config.time_constraints import time_warnings
from decodiloco.fragments.schedule import pace_steps
from decodiloco.operate.checks import (
    CheckOutcome,
    check_server,
    check_store,
    check_store_folder,
    describe_installation,
    read_run_config,
)
from streams.errors import Failure
from streams.json_text import to_json

LOST_SHARE_NEGLIGIBLE = 0.05  # below this share, no remedy is suggested


# Derives from measured transfer times the overlap that a run needs and the work it loses.


@dataclass(frozen=True, slots=True)
class NetworkNeeds:
    """The overlap that leaves one step of slack, the configured one, and the share of work lost.

    `inner_steps_needed` is the smallest H that allows this overlap and lets each fragment be
    transferred before its next round. `keeps_unmerged_work` is `adoption.carry`.
    """

    overlap_needed: int
    overlap_max: int
    overlap_set: int | None
    lost_share: float
    keeps_unmerged_work: bool = False
    inner_steps_needed: int = 1

    def lines(self) -> list[str]:
        """The result as text, with advice if the network is too slow."""
        lines = [
            f"overlap needed: {self.overlap_needed} rounds (at most {self.overlap_max} fit); "
            f"inner_steps (H) needed: {self.inner_steps_needed}",
            self._lost_work_line(),
        ]
        if self.overlap_needed > self.overlap_max:
            lines.append(
                "the network is too slow for this pace: rounds will open more slowly; "
                "raise inner_steps (H)"
            )
        elif self.overlap_set is not None and self.overlap_set < self.overlap_needed:
            lines.append(
                f"window.overlap is {self.overlap_set}: too few; set it to auto or to "
                f"{self.overlap_needed}"
            )
        return lines

    def _lost_work_line(self) -> str:
        if self.keeps_unmerged_work:
            return "work lost to overwrite: none, as adoption.carry is set"
        line = f"work lost to overwrite: about {100 * self.lost_share:.0f} %"
        if self.lost_share < LOST_SHARE_NEGLIGIBLE:
            return line
        return f"{line}; adoption.carry = true keeps it, a larger inner_steps (H) reduces it"

    def as_json(self) -> dict[str, Any]:
        """The fields that --json prints."""
        return {
            "overlap_needed": self.overlap_needed,
            "inner_steps_needed": self.inner_steps_needed,
            "lost_share": self.lost_share,
        }


def network_needs(run: RunConfig, upload_seconds: float, download_seconds: float) -> NetworkNeeds:
    """What a run needs, given the times to upload one delta and to download one fragment.

    slack = overlap * pace * step - (quorum + merge + fetch) >= one step  (paper Eq. 3), with
    quorum = one step (the next boundary) + upload. The share that overwriting loses is the
    time from the copy to the adoption over H steps.
    """
    step = run.window.step_seconds
    pace_seconds = pace_steps(run.inner_steps, run.fragments) * step
    quorum_seconds = step + upload_seconds
    overlap = math.ceil((step + quorum_seconds + download_seconds) / pace_seconds)
    # An offer waits half a step for the others, a merged fragment half a step for its boundary.
    lost = (upload_seconds + step + download_seconds) / (run.inner_steps * step)
    fits = max(1, run.fragments - 1)
    whole_seconds = step + quorum_seconds + download_seconds
    across_seconds = max(upload_seconds, download_seconds, whole_seconds / fits)
    chosen = run.window.overlap
    return NetworkNeeds(
        overlap_needed=max(1, overlap),
        overlap_max=fits,
        overlap_set=None if chosen == "auto" else chosen,
        lost_share=0.0 if run.adoption.carry else min(1.0, lost),
        keeps_unmerged_work=run.adoption.carry,
        inner_steps_needed=max(1, math.ceil(run.fragments * across_seconds / step)),
    )


# `decodiloco doctor`: runs the checks and prints one line for each, ok or FAILED with a remedy.


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The result of one check. If it failed, `message` includes the remedy."""

    name: str
    ok: bool
    message: str


@dataclass(slots=True)
class DoctorReport:
    """All checks in order, the times measured, and what they mean for the run."""

    checks: list[CheckResult] = field(default_factory=list)
    durations: dict[str, float] = field(default_factory=dict)
    needs: NetworkNeeds | None = None
    exit_code: int = 0

    def add_success(self, name: str, message: str) -> None:
        self.checks.append(CheckResult(name, True, message))

    def add_failure(self, name: str, failure: Failure) -> None:
        self.checks.append(CheckResult(name, False, str(failure)))
        self.exit_code = self.exit_code or failure.exit_code


def run_checks(config: Config) -> DoctorReport:
    """Run every check, also after one has failed."""
    report = DoctorReport()
    config = config.model_copy(update={"run": with_recipe(config.run)})  # until it is opened

    def check_run_store() -> CheckOutcome:
        nonlocal config
        check_store_folder(config)
        if "tape_seconds" in report.durations:  # the server answers
            config = asyncio.run(read_run_config(config))
        return check_store(config)

    _run_check(report, "installation", lambda: ("; ".join(describe_installation()), {}))
    _run_check(report, "server", lambda: asyncio.run(check_server(config)))
    _run_check(report, "store", check_run_store)
    _run_check(report, "times", lambda: (_describe_times(config.run), {}))
    report.checks.insert(0, report.checks.pop())  # shown first, but needs the run's settings
    if {"upload_seconds", "download_seconds", "tape_seconds"} <= report.durations.keys():
        # A message crosses the link on its way to the syncer, an event on its way back.
        message_seconds = (
            report.durations["tape_seconds"] + report.durations.get("link_seconds", 0.0) / 2
        )
        report.needs = network_needs(
            config.run,
            report.durations["upload_seconds"] + message_seconds,
            report.durations["download_seconds"] + message_seconds,
        )
    return report


def _describe_times(run: RunConfig) -> str:
    """The configured time-outs, with warnings about valid settings that waste work."""
    times = run.times
    message = (
        f"heartbeat {times.heartbeat_seconds:g} s, takeover {times.takeover_seconds:g} s, "
        f"lost {times.lost_seconds:g} s, orphan {times.orphan_seconds_max:g} s: in order"
    )
    return "; but ".join((message, *time_warnings(run)))


def print_report(report: DoctorReport, as_json: bool) -> int:
    """Print the report. Returns the exit code of the first failed check, else 0."""
    if as_json:
        print(to_json(_as_json(report)))
        return report.exit_code
    for check in report.checks:
        print(f"{'ok    ' if check.ok else 'FAILED'}  {check.name}: {check.message}")
    for name, seconds in report.durations.items():
        print(f"        {name.replace('_', ' ')}: {1000 * seconds:.1f} ms")
    if report.needs is not None:
        print("\n".join(f"        {line}" for line in report.needs.lines()))
    return report.exit_code


def _run_check(
    report: DoctorReport, name: str, check: Callable[[], tuple[str, dict[str, float]]]
) -> None:
    began_seconds = time.monotonic()
    try:
        message, times = check()
    except Failure as failure:
        report.add_failure(name, failure)
        return
    report.durations.update(times)
    report.add_success(name, f"{message} ({time.monotonic() - began_seconds:.1f} s)")


def _as_json(report: DoctorReport) -> dict[str, Any]:
    return {
        "ok": report.exit_code == 0,
        "checks": [
            {"name": check.name, "ok": check.ok, "told": check.message} for check in report.checks
        ],
        **report.durations,
        **(report.needs.as_json() if report.needs else {}),
    }
