"""`decodiloco doctor`: runs the checks and prints one line for each, ok or FAILED with a remedy.

It writes to no existing tape. It creates and deletes a temporary run, and stores one blob.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from decodiloco.config import Config, RunConfig
from decodiloco.config.recipe import with_recipe
from decodiloco.config.time_constraints import time_warnings
from decodiloco.doctor.checks import (
    CheckOutcome,
    check_server,
    check_store,
    check_store_folder,
    describe_installation,
    read_run_config,
)
from decodiloco.doctor.network_needs import NetworkNeeds, network_needs
from streams.errors import Failure
from streams.json_text import to_json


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
