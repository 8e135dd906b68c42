"""`decodiloco doctor`: a forecast, a sizing, and a line for each check, ok or FAILED with a remedy.

It writes to no existing tape. It creates and deletes a temporary run, and blobs to measure.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, field, replace
from typing import Any

import psutil

from decodiloco.config import Config, ModelConfig, RunConfig
from decodiloco.config.recipe import with_recipe
from decodiloco.config.resolving import with_values
from decodiloco.config.settings import INNER_STEPS_MAX
from decodiloco.config.time_warnings import time_warnings
from decodiloco.connect.backends import disk_folder
from decodiloco.errors import StoreDenied
from decodiloco.fragments.layout import Dtype
from decodiloco.gateway.quota import bytes_in
from decodiloco.health.problems import explained, format_size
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
from decodiloco.operate.forecast import Forecast, LearnerSpeeds, forecast, learner_steps
from decodiloco.operate.run_outline import RunOutline, estimate_outline, read_outline
from decodiloco.operate.sizing import Hosts, measure_costs, sizing_lines, sizing_of
from decodiloco.process.resources import usable_cores
from decodiloco.protocol.bandwidth import NetworkLoad, TrafficSettings, fit_connection, versions_min
from decodiloco.retention.budget import StoreBudget, folder_of, free_bytes
from streams.errors import Failure
from streams.json_text import to_json


@dataclass(frozen=True, slots=True)
class Outlook:
    """The forecast for a learner on this machine, with what it rests on.

    `steps` are the learner's steps in the whole run; None if they are not known.
    """

    outline: RunOutline
    speeds: LearnerSpeeds
    step_source: str
    steps: float | None

    @property
    def forecast(self) -> Forecast:
        outline = self.outline
        return forecast(outline.run, outline.layout, outline.settings, self.speeds, self.steps)

    def lines(self) -> list[str]:
        """The forecast as text."""
        found, now, (overlap, inner_steps) = self.forecast, self.outline.settings, self._needs()
        lines = [
            f"step time: {self.speeds.step_seconds:.3g} s, from {self.step_source}",
            f"network load (must stay below 1): {_describe_load(found.load, now)}",
        ]
        if found.settled != now:
            lines.append(
                f"the run will settle at: {_describe_load(found.settled_load, found.settled)}"
            )
        span = f"of {self.steps:,.0f} steps" if self.steps else "in the steady state"
        lines += [
            f"overlap needed: {overlap} rounds; inner_steps needed with these codecs: "
            f"{inner_steps}",
            f"a learner here takes part in {100 * found.round_share:.0f} % of the rounds",
            f"merged fraction: about {100 * found.merged_share:.0f} % "
            f"{span}" + (f"; limited by: {explained(found.bound)}" if found.bound else ""),
        ]
        if found.falls_behind:
            lines.append(
                "WARNING: a learner here cannot keep up. It must download every merge, so it falls "
                "behind until its deltas are rejected as too old"
            )
        return lines + [f"what helps: {each}" for each in self._advice()]

    def as_json(self) -> dict[str, Any]:
        """The fields that --json prints."""
        found, (overlap, inner_steps) = self.forecast, self._needs()
        return {
            "overlap_needed": overlap,
            "inner_steps_needed": inner_steps,
            "lost_share": found.overwritten_share,
            "up_bytes_per_second": self.speeds.up,
            "down_bytes_per_second": self.speeds.down,
            "round_trip_seconds": self.speeds.read_seconds,
            "put_seconds": self.speeds.put_seconds,
            "step_seconds": self.speeds.step_seconds,
            "step_source": self.step_source,
            "steps": self.steps,
            "load": asdict(found.load),
            "settled": asdict(found.settled),
            "settled_load": asdict(found.settled_load),
            "round_share": found.round_share,
            "merged_share": found.merged_share,
            "falls_behind": found.falls_behind,
            "bound": found.bound,
            "advice": self._advice(),
        }

    def _needs(self) -> tuple[int, int]:
        """The overlap that leaves one step of slack (paper Eq. 3), under the settings in force.

        And the least H that allows this overlap and moves each fragment before its next round.
        """
        speeds = self.speeds
        count = self.outline.layout.fragments
        up_bytes, down_bytes = fragment_bytes(self.outline)
        up = up_bytes / speeds.up
        down = down_bytes / speeds.down
        busy = 2 * speeds.step_seconds + up + down + speeds.fixed_seconds
        pace = self.outline.settings.inner_steps / count * speeds.step_seconds
        load = self.forecast.load
        steps = self.outline.settings.inner_steps
        across = count * busy / max(1, count - 1) / speeds.step_seconds
        return math.ceil(busy / pace), math.ceil(max(load.up * steps, load.down * steps, across))

    def _advice(self) -> list[str]:
        found = self.forecast
        run = self.outline.run
        speeds = self.speeds
        advice = []
        if found.bound in ("line up", "line down"):
            limits = {"adapt.codecs": True, "adapt.inner_steps_max": INNER_STEPS_MAX}
            free = with_values(run, {**limits, "codecs.delta": "q4", "codecs.fragment": "q4"})
            line = speeds.line(free, self.outline.layout)
            fit = fit_connection(free, self.outline.layout, line)
            is_far = found.settled.is_latency_bound(self.outline.layout, line)
            better = "a shorter round trip" if is_far else "a faster connection"
            advice.append(f"{better}, or longer steps, as with larger batches")
            # In a short run, a larger H costs more than the learner gains.
            if fit.inner_steps <= max(
                run.inner_steps, (self.steps or math.inf) / versions_min(run)
            ):
                advice.append(
                    f"create the run with inner_steps = {fit.inner_steps}, codecs.delta = "
                    f'"{fit.delta}" and codecs.fragment = "{fit.fragment}"'
                )
        elif found.bound == "run length":
            advice.append("a longer run: the steps during the final merges are not all merged")
        if found.bound and not run.adoption.carry:
            advice.append(
                "set adoption.carry = true" + " instead of alpha" * bool(run.adoption.alpha)
            )
        if run.window.overlap != "auto" and run.window.overlap < self._needs()[0]:
            advice.append(f"window.overlap is {run.window.overlap}: too few; set it to auto")
        return advice


def outlook_of(
    outline: RunOutline,
    line: MeasuredBandwidth,
    message_seconds: float,
    step_seconds: float | None,
    steps: int | None,
    sizing: dict[str, Any] | None = None,
) -> Outlook:
    """`step_seconds` and `steps` are the options; a step time on the tape goes first."""
    run = outline.run
    step = run.window.step_seconds
    source = "window.step_seconds; give yours with --step-seconds"
    if outline.step_seconds:
        step = outline.step_seconds
        source = "the tape" + ", not --step-seconds" * bool(step_seconds)
    elif step_seconds:
        step = step_seconds
        source = "--step-seconds"
    timed = (sizing[key] if sizing else 0.0 for key in ("merging_seconds", "coding_seconds"))
    merge, coding = (seconds / outline.layout.fragments for seconds in timed)
    fixed = message_seconds, outline.merge_seconds or merge, line.put_seconds, line.read_seconds
    speeds = LearnerSpeeds(step, line.up, line.down, *fixed, coding)
    tokens = outline.step_tokens or run.training.batch_sequences * run.model.context
    if run.model.source and not outline.step_tokens:  # of chats, only the answers count
        run = run.model_copy(update={"end": run.end.model_copy(update={"tokens": None})})
    learners = max(run.first_learners, run.quorum, outline.learners)
    return Outlook(outline, speeds, source, steps or learner_steps(run, tokens, learners))


def _describe_load(load: NetworkLoad, settings: TrafficSettings) -> str:
    return explained(
        f"{load.up:.2f} up in {settings.delta}, {load.down:.2f} down in {settings.fragment}, with "
        f"inner_steps = {settings.inner_steps}"
    )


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
    """Run every check, also after one has failed."""
    check_outer(config.run)
    report = DoctorReport()
    outline: RunOutline | None = None
    line: MeasuredBandwidth | None = None
    if options.offline:
        _add_sizing(
            report, config, estimate_outline(config.run, options.model, options.dtype), options
        )
        return report

    def check_run_store() -> CheckOutcome:
        nonlocal outline, line
        check_store_folder(config)
        if "tape_seconds" in report.durations:  # the server answers
            outline = asyncio.run(read_outline(config))
        outline = outline or _estimate_any_outline(config.run, options.dtype)
        message, line = check_store(config, outline)
        try:
            if warning := check_billing(config):
                report.warnings.append(warning)
        except Failure as failure:
            why = "this key may not ask" if isinstance(failure, StoreDenied) else failure
            message += f"; not checked whether deleted blobs are billed: {why}"
        if line is None:
            return message, {}
        up_bytes, down_bytes = fragment_bytes(outline)
        return message, {
            "upload_seconds": up_bytes / line.up + line.put_seconds,
            "download_seconds": down_bytes / line.down + line.read_seconds,
        }

    _run_check(report, "installation", lambda: ("; ".join(describe_installation()), {}))
    _run_check(report, "server", lambda: asyncio.run(check_server(config)))
    _run_check(report, "store", check_run_store)
    run = outline.run if outline else with_recipe(config.run)
    _run_check(report, "times", lambda: (_describe_times(run), {}))
    report.checks.insert(0, report.checks.pop())  # shown first, but needs the run's settings
    if outline and "tape_seconds" in report.durations:
        try:
            _add_sizing(report, config, outline, options, line)
        except Failure as failure:
            report.add_failure("sizing", failure)
        # A message crosses the link on its way to the syncer, an event on its way back.
        seconds = report.durations["tape_seconds"] + report.durations.get("link_seconds", 0.0) / 2
        asked = options.step_seconds, options.steps, report.sizing
        report.outlook = outlook_of(outline, line, seconds, *asked) if line else None
    return report


def _estimate_any_outline(run: RunConfig, dtype: Dtype) -> RunOutline:
    """A machine that cannot read the model's config can still measure its bandwidth."""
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
    line: MeasuredBandwidth | None = None,
) -> None:
    """Compares the needs with this machine; what an open run has taken counts as free."""
    run = outline.run
    here = config.here
    disks = disk_folder(config)
    budget = StoreBudget.of(run, outline.layout, options.learners or outline.learners)
    folder = folder_of(here.store)
    if not outline.is_open:
        room = budget.room_bytes(here.store, disks)
        run = run.model_copy(update={"retention": budget.fitted(run.retention, room)})
    step = outline.step_seconds or options.step_seconds or run.window.step_seconds
    cores = options.cores or usable_cores()
    hosts = Hosts(
        budget.learners, options.ranks, encoding_threads(cores, options.ranks), cores, step
    )
    costs = measure_costs(outline, budget.learners)
    write_rate = line.up if line and folder else math.inf  # other stores see another line here
    found = report.sizing = sizing_of(replace(outline, run=run), hosts, costs, write_rate)
    available = found["available"] = {
        "memory_bytes": psutil.virtual_memory().total,
        "disk_bytes": free_bytes(disks) + sum(map(bytes_in, disks.glob(f"{run.name}-*"))),
        "store_bytes": folder and free_bytes(folder) + bytes_in(folder / run.name),
    }
    needs = found | {"store_bytes": budget.peak_bytes(run.retention, run.end.steps or math.inf)}
    found["warnings"] = [
        f"{key[:-6]}: the run needs {format_size(needs[key])}; {format_size(free)} are available"
        for key, free in available.items()
        if isinstance(free, int) and free < needs[key] < math.inf
    ]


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
        lines += [*sizing_lines(report.sizing), *(mark + x for x in report.sizing["warnings"])]
    if report.sizing and report.outlook:
        lines.append(_describe_merge_uploads(report.outlook.speeds.up, report.sizing))
    lines += [f"WARNING: {warning}" for warning in report.warnings]
    for line in lines:
        print(" " * 8 * bool(report.checks) + line)
    return report.exit_code


def _describe_merge_uploads(up_bytes_per_second: float, sizing: dict[str, Any]) -> str:
    """No warning, since most machines that ask will only train."""
    up_mbit = 8e-6 * up_bytes_per_second
    needed_mbit = sizing["store_write_mbit"]
    verdict = "enough" if up_mbit >= needed_mbit else "too slow; add mergers or raise inner_steps"
    return (
        f"a syncer here would have to upload {needed_mbit:,.1f} Mbit/s, and {STREAMS} connections "
        f"carried {up_mbit:,.1f}: {verdict}"
    )


def _run_check(report: DoctorReport, name: str, check: Callable[[], CheckOutcome]) -> None:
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
        "warnings": report.warnings,
        **report.durations,
        **(report.outlook.as_json() if report.outlook else {}),
        **({"sizing": report.sizing} if report.sizing else {}),
    }
