"""`decodiloco doctor`: a forecast, a sizing, and a line for each check, ok or FAILED with a remedy.

It writes to no existing tape. It creates and deletes a temporary run, and blobs to measure.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

import psutil

from decodiloco.config import Config, ModelConfig, RunConfig
from decodiloco.config.recipe import with_recipe
from decodiloco.config.time_warnings import time_warnings
from decodiloco.connect.backends import disk_folder
from decodiloco.errors import StoreDenied
from decodiloco.fragments.layout import Dtype
from decodiloco.gateway.quota import bytes_in
from decodiloco.learner.tensors.share import encoding_threads
from decodiloco.merge.outer_steps.registry import check_outer
from decodiloco.operate.bandwidth_probe import STREAMS, MeasuredBandwidth
from decodiloco.operate.checks import (
    CheckOutcome,
    check_billing,
    check_server,
    check_store,
    check_store_folder,
    describe_installation,
    fragment_bytes,
)
from decodiloco.operate.fragment_costs import measure_costs
from decodiloco.operate.outlook import Outlook, outlook_of
from decodiloco.operate.run_outline import RunOutline, estimate_outline, read_outline
from decodiloco.operate.sizing import Hosts, sizing_lines, sizing_of
from decodiloco.process.resources import usable_cores
from decodiloco.process.units import MBIT_PER_BYTE, format_size
from decodiloco.retention.budget import StoreBudget, folder_of, free_bytes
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
    outlook: Outlook | None = None
    sizing: dict[str, Any] | None = None
    warnings: list[str] = field(default_factory=list)
    exit_code: int = 0

    def add_success(self, name: str, message: str) -> None:
        self.checks.append(CheckResult(name, True, message))

    def add_failure(self, name: str, failure: Failure) -> None:
        self.checks.append(CheckResult(name, False, str(failure)))
        self.exit_code = self.exit_code or failure.exit_code


@dataclass(frozen=True, slots=True)
class DoctorOptions:
    """The options of the command; None is left out. With `offline`, only the sizing is made."""

    step_seconds: float | None = None
    steps: int | None = None
    offline: bool = False
    model: str | None = None
    dtype: Dtype = "float32"
    learners: int | None = None
    ranks: int = 1
    cores: int | None = None


def run_checks(config: Config, options: DoctorOptions) -> DoctorReport:
    """Runs the checks of `decodiloco doctor`, each also after another has failed.

    They cover the installation, the server, the store and the time-outs. What they measure then
    gives the run's needs (its sizing) and a forecast for a learner here (the outlook).
    """
    check_outer(config.run)
    report = DoctorReport()
    outline: RunOutline | None = None
    bandwidth: MeasuredBandwidth | None = None
    if options.offline:
        _add_sizing(
            report, config, estimate_outline(config.run, options.model, options.dtype), options
        )
        return report

    def check_run_store() -> CheckOutcome:
        """Measures the store's bandwidth for the run's fragments, and checks its billing."""
        nonlocal outline, bandwidth
        check_store_folder(config)
        if "tape_seconds" in report.durations:  # the server answers
            outline = asyncio.run(read_outline(config))
        outline = outline or _estimate_any_outline(config.run, options.dtype)
        message, bandwidth = check_store(config, outline)
        try:
            if warning := check_billing(config):
                report.warnings.append(warning)
        except Failure as failure:
            why = "this key may not ask" if isinstance(failure, StoreDenied) else failure
            message += f"; not checked whether deleted blobs are billed: {why}"
        if bandwidth is None:
            return message, {}
        up_bytes, down_bytes = fragment_bytes(outline)
        return message, {
            "upload_seconds": up_bytes / bandwidth.up + bandwidth.put_seconds,
            "download_seconds": down_bytes / bandwidth.down + bandwidth.read_seconds,
        }

    _run_check(report, "installation", lambda: ("; ".join(describe_installation()), {}))
    _run_check(report, "server", lambda: asyncio.run(check_server(config)))
    _run_check(report, "store", check_run_store)
    run = outline.run if outline else with_recipe(config.run)
    _run_check(report, "times", lambda: (_describe_times(run), {}))
    report.checks.insert(0, report.checks.pop())  # shown first, but needs the run's settings
    if outline and "tape_seconds" in report.durations:
        try:
            _add_sizing(report, config, outline, options, bandwidth)
        except Failure as failure:
            report.add_failure("sizing", failure)
        # The time of one message: an append, and one way over the link to another region.
        seconds = report.durations["tape_seconds"] + report.durations.get("link_seconds", 0.0) / 2
        if bandwidth:
            report.outlook = outlook_of(
                outline, bandwidth, seconds, options.step_seconds, options.steps, report.sizing
            )
    return report


def _estimate_any_outline(run: RunConfig, dtype: Dtype) -> RunOutline:
    """Estimates the run's fragments and their sizes from its model's config.

    If that cannot be read, it takes the built-in decoder's, so that this machine can still measure
    its bandwidth.
    """
    try:
        return estimate_outline(run, None, dtype)
    except Failure as failure:
        plain = estimate_outline(run.model_copy(update={"model": ModelConfig()}))
        source = f"an estimate for the built-in decoder, since {failure}"
        return replace(plain, run=plain.run.model_copy(update={"model": run.model}), source=source)


def _add_sizing(
    report: DoctorReport,
    config: Config,
    outline: RunOutline,
    options: DoctorOptions,
    bandwidth: MeasuredBandwidth | None = None,
) -> None:
    """Adds the run's needs to the report, with a warning for each that this machine cannot meet.

    The space that an open run has taken already counts as free.
    """
    run = outline.run
    here = config.here
    disks = disk_folder(config)
    budget = StoreBudget.of(run, outline.layout, options.learners or outline.learners)
    folder = folder_of(here.store)  # None for a bucket
    if not outline.is_open:  # its creation will fit the retention to the room in the store
        room = budget.room_bytes(here.store, disks)
        run = run.model_copy(update={"retention": budget.fitted(run.retention, room)})
    step = outline.step_seconds or options.step_seconds or run.window.step_seconds
    cores = options.cores or usable_cores()
    hosts = Hosts(
        budget.learners, options.ranks, encoding_threads(cores, options.ranks), cores, step
    )
    costs = measure_costs(outline, budget.learners)
    # The bandwidth from here to a bucket says nothing about the syncer's.
    write_rate = bandwidth.up if bandwidth and folder else math.inf
    found = sizing_of(replace(outline, run=run), hosts, costs, write_rate)
    report.sizing = found
    available = {
        "memory_bytes": psutil.virtual_memory().total,
        "disk_bytes": free_bytes(disks) + sum(map(bytes_in, disks.glob(f"{run.name}-*"))),
        "store_bytes": free_bytes(folder) + bytes_in(folder / run.name) if folder else None,
    }
    found["available"] = available
    needs = found | {"store_bytes": budget.peak_bytes(run.retention, run.end.steps or math.inf)}
    found["warnings"] = []
    for key, free in available.items():
        # Unknown room gives no warning, nor does a run that keeps everything and has no end.
        if isinstance(free, int) and free < needs[key] < math.inf:
            resource, _, _ = key.partition("_")
            found["warnings"].append(
                f"{resource}: the run needs {format_size(needs[key])}; "
                f"{format_size(free)} are available"
            )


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
    lines = report.outlook.lines() if report.outlook else []
    if report.sizing:  # offline, this is rarely the machine that will train
        mark = "WARNING: " if report.outlook else "too small: "
        lines += sizing_lines(report.sizing)
        lines += [mark + warning for warning in report.sizing["warnings"]]
    if report.sizing and report.outlook:
        lines.append(_describe_merge_uploads(report.outlook.speeds.up, report.sizing))
    lines += [f"WARNING: {warning}" for warning in report.warnings]
    indent = " " * 8 if report.checks else ""
    for line in lines:
        print(indent + line)
    return report.exit_code


def _describe_merge_uploads(up_bytes_per_second: float, sizing: dict[str, Any]) -> str:
    """A line that says whether this machine's upload would be fast enough for a syncer.

    A slow one is no warning, since most machines only train.
    """
    up_mbit = MBIT_PER_BYTE * up_bytes_per_second
    needed_mbit = sizing["store_write_mbit"]
    verdict = "enough" if up_mbit >= needed_mbit else "too slow; add mergers or raise inner_steps"
    return (
        f"a syncer here would have to upload {needed_mbit:,.1f} Mbit/s, and {STREAMS} connections "
        f"carried {up_mbit:,.1f}: {verdict}"
    )


def _run_check(report: DoctorReport, name: str, check: Callable[[], CheckOutcome]) -> None:
    """Runs one check, and adds its message and times, or its failure, to the report."""
    began_seconds = time.monotonic()
    try:
        message, times = check()
    except Failure as failure:
        report.add_failure(name, failure)
        return
    report.durations.update(times)
    report.add_success(name, f"{message} ({time.monotonic() - began_seconds:.1f} s)")


def _as_json(report: DoctorReport) -> dict[str, Any]:
    """The report as the object that `--json` prints."""
    return {
        "ok": report.exit_code == 0,
        "checks": [
            {"name": check.name, "ok": check.ok, "told": check.message} for check in report.checks
        ],
        "warnings": report.warnings,
        **report.durations,
        **(report.outlook.as_json() if report.outlook else {}),
        **({"sizing": report.sizing} if report.sizing else {}),
    }
