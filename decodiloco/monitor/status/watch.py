"""`decodiloco status`: the report as plain text or JSON, once or every second."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from math import isfinite

from decodiloco.config.times import STATUS_STORE_SECONDS
from decodiloco.connect.run_connection import RunAddress
from decodiloco.health.merged_share import share_lines
from decodiloco.health.problems import explained
from decodiloco.monitor.status.describe import change_text, format_bytes
from decodiloco.monitor.status.learner_usage import KINDS
from decodiloco.monitor.status.reader import open_reader
from decodiloco.monitor.status.report import StatusReport, shown_step
from decodiloco.process.units import format_size, format_time_left
from streams.json_text import to_json

STATUS_REFRESH_SECONDS = 1.0  # for the next update of `status --watch`; then: a new screen
VERSIONS_SHOWN_MAX = 32
SLOW_PACE_RATIO = 1.25  # rounds this much slower than their pace are reported


async def print_status(address: RunAddress, as_json: bool, wait_seconds: float | None) -> None:
    """Print the status, then raise the failure that left it incomplete, if any.

    Unless `as_json`, prints each part as soon as it is known.
    """
    shown: list[str] = []

    def print_problems(report: StatusReport) -> None:
        for line in problem_lines([p for p in report["problems"] if p["kind"] not in shown]):
            print(line, flush=True)
        shown.extend(problem["kind"] for problem in report["problems"])

    async with open_reader(address, wait_seconds or STATUS_STORE_SECONDS) as reader:
        report = await reader.read(None if as_json else print_problems)
        if as_json:
            print(to_json(report), flush=True)
        else:
            print_problems(report)
            print("\n".join(format_report(report)), flush=True)
    if reader.failure is not None:
        raise reader.failure


async def watch_status(address: RunAddress, as_json: bool, wait_seconds: float) -> None:
    """Show the status every second until the run is closed and its learners have left.

    `as_json` prints one object a line.
    """
    from rich.console import Console  # only needed here
    from rich.live import Live
    from rich.text import Text

    console = Console()
    is_screen = console.is_terminal and not console.is_dumb_terminal and not as_json
    async with open_reader(address, wait_seconds) as reader:
        with Live(console=console, auto_refresh=False) if is_screen else nullcontext() as live:
            while True:
                report = await reader.read()
                lines = [*problem_lines(report["problems"]), *format_report(report)]
                text = to_json(report) if as_json else "\n".join(lines)
                if live is None:
                    print(text, flush=True)
                else:
                    live.update(Text(text), refresh=True)
                states = {learner["state"] for learner in report["learners"]}
                if report["phase"] == "closed" and states <= {"left", "lost", "quarantined"}:
                    return
                await asyncio.sleep(STATUS_REFRESH_SECONDS)


def problem_lines(problems: list[StatusReport]) -> list[str]:
    """Two lines for each problem: what is wrong, and what to do."""
    return [
        line
        for each in problems
        for line in (
            f"{each['severity'].upper():<11}{each['text']}",
            f"  to do    {each['advice']}",
        )
    ]


def format_report(report: StatusReport) -> list[str]:
    """The lines that follow the problems."""
    if not report["complete"]:
        return _partial_lines(report)
    is_open = report["phase"] == "open"
    of = f" of {report['end_steps']}" if report["end_steps"] and is_open else ""
    step = f"step {report['global_step']}, " if report["global_step"] else ""
    return [
        f"run        {report['run']}: {report['phase']} at {step}merge {report['step']}{of}, "
        f"position {report['position']}{format_time_left(report['seconds_left'])}",
        f"syncer     {_syncer_text(report)}",
        *_merger_lines(report),
        f"{report['unit']:<11}{report['tokens']:,}, {report['tokens_per_second']:,.0f} a second; "
        f"merged {_format_percent(report['share_merged'])}; "
        f"goodput {_format_percent(report['goodput'])}",
        f"{'score' if report['evaluates_reward'] else 'loss':<11}{_loss_text(report)}",
        *([f"lr         {report['lr']:.3g}"] if report["lr"] else []),
        *_recovered_spike_lines(report["incidents"]),
        f"versions   {_versions_text(report['versions'])}",
        *_settings_lines(report["settings"]),
        *_steering_lines(report),
        *_retention_lines(report),
        *_disk_lines(report["disk"]),
        *(_slow_pace_lines(report) if is_open else []),
        "",
        *_learner_lines(report),
        *_work_lines(report["learners"]),
        *([""] if report["rounds"] else []),
        *(_round_line(round_) for round_ in report["rounds"]),
        *_traffic_lines(report["learners"]),
    ]


def _partial_lines(report: StatusReport) -> list[str]:
    if report["position"] is None:
        return [f"run        {report['run']}: its state is unknown until its log is restored"]
    step = "" if report["step"] is None else f"merge {report['step']}, "
    return [
        f"run        {report['run']}: {report['phase']} at {step}position {report['position']} "
        "(from NATS alone)",
        f"syncer     {_syncer_text(report)}",
        *_merger_lines(report),
        f"throughput {report['tokens_per_second']:,.0f} a second",
        *_disk_lines(report["disk"]),
        "",
        *_learner_lines(report),
    ]


def _disk_lines(disk: StatusReport) -> list[str]:
    lines = []
    for name in ("store", "log"):
        size, per_day = disk[f"{name}_bytes"], disk[f"{name}_bytes_per_day"]
        free = [each["free_bytes"] for each in disk["disks"] if each["holds"] == name]
        parts = [
            *([] if size is None else [format_size(size)]),
            *([] if per_day is None else [f"grows by {format_size(per_day)} a day"]),
            *([f"{format_size(min(free))} free"] if free else []),
        ]
        if parts:
            lines.append(f"{name:<11}{'; '.join(parts)}")
    return lines


def _syncer_text(report: StatusReport) -> str:
    leader, heard = report["leader"], report["syncers_heard"]
    token = f"fencing token {report['fence']}"
    if report["phase"] == "closed":
        return f"run closed by {leader} ({token})"
    others = ", ".join(syncer for syncer in heard if syncer != leader)
    if leader in heard:
        waits = f", waits for the {report['leader_waits']}" if report["leader_waits"] else ""
        return f"{leader} leads ({token}){waits}; standby: {others or 'none'}"
    lost = f"leader {leader} ({token}) is SILENT" if leader else "no leader"
    return f"{lost}; {others} will take over" if others else lost


def _merger_lines(report: StatusReport) -> list[str]:
    lines = [
        f"{item['merger']}: {item['merges']:,} merges done, {item['working']} in progress"
        for item in report["mergers"]
    ]
    return _labelled("mergers", lines)


def _labelled(label: str, lines: list[str]) -> list[str]:
    return [f"{'' if number else label:<11}{line}" for number, line in enumerate(lines)]


def _settings_lines(settings: StatusReport) -> list[str]:
    lines = ["inner_steps = {inner_steps}; uploads in {delta_codec}, downloads in {fragment_codec}"]
    if settings["changed_round"] is not None:
        lines.append("from round {changed_round} on: {changed_for}")
    return _labelled("settings", [explained(line.format(**settings)) for line in lines])


def _recovered_spike_lines(incidents: list[StatusReport]) -> list[str]:
    lines = [
        line
        for each in incidents
        if not each["problem"]
        for line in (each["text"], f"undo: {each['command']}")
    ]
    return _labelled("spike", lines)


def _steering_lines(report: StatusReport) -> list[str]:
    changes = [
        f"from round {each['round']} on, {change_text(each['values'], each['by'], each['why'])}"
        for each in report["changes"]
    ]
    parent = ["{run} at merge {step}".format(**report["parent"])] if report["parent"] else []
    return [*_labelled("changed", changes), *_labelled("fork of", parent)]


def _work_lines(learners: list[StatusReport]) -> list[str]:
    """Each learner's merged share, and the transfers that are slow."""
    by_id = {each["learner"]: each for each in learners}
    slow = [f"{id_}: {text}" for id_, each in by_id.items() if (text := each["slow_transfer"])]
    lines = [*_labelled("merged", share_lines(by_id)), *_labelled("slow", slow)]
    return lines and ["", *lines]


def _versions_text(versions: list[int]) -> str:
    if len(versions) > VERSIONS_SHOWN_MAX:
        return f"{min(versions)} to {max(versions)} in {len(versions)} fragments"
    return " ".join(str(version) for version in versions)


def _retention_lines(report: StatusReport) -> list[str]:
    if not (report["horizon"] or report["keep_merges"]):
        return []
    horizon = report["horizon"]
    exact = f"kept from position {horizon} on" if horizon else "kept from the start"
    keeps = f"at least {report['keep_merges']} merges" if report["keep_merges"] else "everything"
    if report["keep_merges"] and report["history_bytes_max"]:
        keeps = f"all merges that fit into {format_bytes(report['history_bytes_max'])}"
    return [f"blobs      {exact}; retention keeps {keeps}"]


def _slow_pace_lines(report: StatusReport) -> list[str]:
    """Shown when rounds open more slowly than their pace because older ones are still open."""
    pace, each = report["pace_seconds"], report["round_seconds"]
    if pace is None or each is None or each <= SLOW_PACE_RATIO * pace:
        return []
    return [
        f"pace       a round every {each:.2f} s instead of {pace:.2f} s: see below who is missing;",
        "           `decodiloco doctor` measures the network",
    ]


def _learner_lines(report: StatusReport) -> list[str]:
    learners = report["learners"]
    if not learners:
        return []
    width = max(8, *(len(learner["learner"]) for learner in learners))
    rate = f"{report['unit'] or 'work'}/s"
    return [
        f"{'learner':<{width}}  {'state':<13}{'step':>8}{rate:>10}{'lag':>5}{'loss':>8}  "
        "last delta",
        *(_learner_line(learner, width) for learner in learners),
    ]


def _learner_line(learner: StatusReport, width: int) -> str:
    state = f"waits: {learner['waiting']}" if learner["waiting"] else learner["state"]
    if learner["evaluating"] and learner["state"] in ("training", "waiting"):
        state = "evaluating"
    if learner["replaced"] and state in ("training", "silent"):
        state = "duplicate id"
    has_loss = learner["loss"] is not None and isfinite(learner["loss"])
    loss = f"{learner['loss']:.3f}" if has_loss else "-"
    counts = shown_step(learner), learner["lag_versions"]
    step, lag = ("-" if count is None else count for count in counts)
    answer = "-" if lag == "-" else "none"
    if learner["last_round"] is not None:
        answer = f"round {learner['last_round']}, fragment {learner['last_fragment']}"
    return (
        f"{learner['learner']:<{width}}  {state:<13}{step:>8}"
        f"{learner['tokens_per_second']:>10,.0f}{lag:>5}{loss:>8}  {answer}"
    )


def _traffic_lines(learners: list[StatusReport]) -> list[str]:
    """A row for each learner that has reported its traffic. Those of older runs never do."""
    reports = {each["learner"]: each["traffic"] for each in learners if each["traffic"]}
    if not reports:
        return []
    width = max(7, *map(len, reports))
    columns, totals = [[f"{name:<{width}}" for name in ("learner", *reports)]], []
    for way, kinds in KINDS.items():
        rates = [_format_mbits(each[f"{way}_bytes_per_second"]) for each in reports.values()]
        columns.append([f" {way} Mbit/s", *rates])
        counts = {kind: [each[f"{kind}_{way}"] for each in reports.values()] for kind in kinds}
        columns += [[kind, *map(format_bytes, counts[kind])] for kind in kinds]
        totals.append(f"{format_bytes(sum(map(sum, counts.values())))} {way}")
    padded = [[cell.rjust(max(7, *map(len, each))) for cell in each] for each in columns]
    return [
        "",
        f"traffic    {', '.join(totals)} (bytes of blobs, without protocol headers)",
        *(" ".join(row) for row in zip(*padded, strict=True)),
    ]


def _format_mbits(bytes_per_second: float | None) -> str:
    """Three significant digits, in the unit in which lines are sold."""
    return "-" if bytes_per_second is None else f"{float(f'{8e-6 * bytes_per_second:.3g}'):g}"


def _round_line(round_: StatusReport) -> str:
    missing = ", ".join(round_["missed"])
    age = f" for {round_['seconds']:.0f} s" if round_["seconds"] >= 1 else ""
    answers = f"missing{age}: {missing}" if missing else "all submitted"
    return (
        f"round {round_['round']}: fragment {round_['fragment']}, version {round_['version']}, "
        f"{round_['phase']}; {answers}"
    )


def _format_percent(share: float | None) -> str:
    return "-" if share is None else f"{100 * share:.0f} %"


def _loss_text(report: StatusReport) -> str:
    if report["loss_last"] is None:
        return "not evaluated yet"
    sign = -1 if report["evaluates_reward"] else 1
    first, last = sign * report["loss_first"], sign * report["loss_last"]
    before = "" if first == last else f"{first:.3f} -> "
    step = f"step {report['loss_global_step']}, " if report["loss_global_step"] else ""
    return f"{before}{last:.3f} at {step}merge {report['loss_step']} (validation)"
