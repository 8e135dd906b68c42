"""A status report as the built-in trainer's screen, or as one progress line. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from rich.console import Group
from rich.table import Table
from rich.text import Text

from decodiloco.monitor.status.report import StatusReport
from decodiloco.process.units import format_time_left

LEARNER_COLOURS = ("cyan", "magenta", "yellow", "green", "blue", "red")
STATE_STYLES = {"training": "green", "finished": "green", "waiting": "yellow", "silent": "red"}
STATE_STYLES |= {"starting": "yellow", "stopped": "yellow"}
STEP_BAR_CELLS = 14
PROGRESS_BAR_CELLS = 24
LEARNER_COLUMNS = (  # headings and minimum widths, so that the columns do not move
    ("learner", 8),
    ("", STEP_BAR_CELLS),
    ("state", 13),
    ("step", 6),
    ("tokens", 10),
    ("tokens/s", 8),
    ("loss", 6),
    ("silent", 7),
)
FIXED_ROWS = 13  # rows of the screen that are neither learners nor events


def progress_line(report: StatusReport) -> str:
    """Step, tokens, rate and loss of the run, then the step of each learner."""
    learners = ", ".join(_learner_text(learner) for learner in report["learners"])
    step = _step_text(report) + format_time_left(report["seconds_left"])
    parts = [step, _tokens_text(report), learners or "no learner yet"]
    if report["loss_last"] is not None:
        parts.insert(2, f"loss {_loss_text(report)}")
    if not report["leader"]:
        parts.append(_leader_text(report))
    if awaited := _awaited_text(report):
        parts.append(awaited)
    return " | ".join(parts)


def versions_text(report: StatusReport) -> str:
    """The version of each fragment; + marks an open round, * one that is being merged."""
    symbols = {
        round_["fragment"]: "+" if round_["phase"] == "open" else "*" for round_ in report["rounds"]
    }
    return " ".join(
        f"{version}{symbols.get(fragment, '')}"
        for fragment, version in enumerate(report["versions"])
    )


def render_screen(report: StatusReport, events: Sequence[str], page_url: str = "") -> Group:
    """The screen of a run: its progress, learners, fragments and rounds, and the newest events."""
    heading = f"{_step_text(report)}{_progress_bar(report)}{_tokens_text(report)}"
    rows: list[Text | Table] = [Text(heading, style="bold")]
    if time_left := format_time_left(report["seconds_left"]):
        rows.append(Text(f"time      {time_left.removeprefix(', ')}"))
    rows.append(Text(f"loss      {_loss_text(report)}"))
    has_lost_leader = not report["leader"] and _has_led(report) and report["phase"] != "closed"
    leader_style = "bold red" if has_lost_leader else ""
    rows.append(Text(f"syncer    {_leader_text(report)}", style=leader_style))
    if page_url:
        rows.append(Text(f"dashboard {page_url}"))
    rounds = "; ".join(map(_round_text, report["rounds"]))
    return Group(
        *rows,
        Text(_problem_text(report), style="bold red", no_wrap=True, overflow="ellipsis"),
        _learner_table(report) if report["learners"] else Text("no learner has joined yet"),
        Text(""),
        Text(f"versions  {versions_text(report)}"),
        Text(f"submitted {rounds or 'no open round'}"),
        Text(""),
        *(Text(event, style="dim", no_wrap=True, overflow="ellipsis") for event in events),
    )


def _round_text(round_: StatusReport) -> str:
    answered = ", ".join(round_["answered"]) or "none"
    return f"{round_['round']} (fragment {round_['fragment']}): {answered}"


def _problem_text(report: StatusReport) -> str:
    """The first problem that the rest of the display does not show, or an empty string."""
    problems = (problem["text"] for problem in unshown_problems(report))
    return _awaited_text(report) or next(problems, "")


def _awaited_text(report: StatusReport) -> str:
    is_held = any(learner["waiting"] == "other learners" for learner in report["learners"])
    awaited = report.get("awaited")
    return f"waiting for {', '.join(awaited)} to join" if is_held and awaited else ""


def unshown_problems(report: StatusReport) -> list[StatusReport]:
    """The problems that the screen and the progress lines do not show in their own way."""
    shown = ("no_leader", "too_few_joined")
    return [problem for problem in report["problems"] if problem["kind"] not in shown]


def _learner_table(report: StatusReport) -> Table:
    """A row for each learner, with a bar for its step relative to the furthest one."""
    table = Table(box=None, pad_edge=False, padding=(0, 1, 0, 0), header_style="bold")
    for heading, width in LEARNER_COLUMNS:
        is_text = heading in ("learner", "", "state")
        table.add_column(heading, justify="left" if is_text else "right", min_width=width)
    steps_max = max(learner["step"] for learner in report["learners"]) or 1
    for number, learner in enumerate(report["learners"]):
        colour = LEARNER_COLOURS[number % len(LEARNER_COLOURS)]
        loss = learner["loss"]
        silent_seconds = learner["silent_seconds"]
        table.add_row(
            Text(learner["learner"], style=colour),
            Text("━" * round(STEP_BAR_CELLS * learner["step"] / steps_max), style=colour),
            Text(_state_text(learner), style=STATE_STYLES.get(learner["state"], "bold red")),
            f"{learner['step']}",
            f"{learner['tokens']:,}",
            f"{learner['tokens_per_second']:,.0f}",
            "-" if loss is None else f"{loss:.3f}",
            "-" if silent_seconds is None else f"{silent_seconds:.1f} s",
        )
    return table


def _step_text(report: StatusReport) -> str:
    if report["phase"] != "open":
        return f"merge {report['step']} ({report['phase']})"
    return f"merge {report['step']}" + (f" of {report['end_steps']}" if report["end_steps"] else "")


def _progress_bar(report: StatusReport) -> str:
    if not report["end_steps"]:
        return "  "
    filled = round(PROGRESS_BAR_CELLS * min(1.0, report["step"] / report["end_steps"]))
    return f"  {'█' * filled}{'░' * (PROGRESS_BAR_CELLS - filled)}  "


def _tokens_text(report: StatusReport) -> str:
    return f"{report['tokens']:,} tokens, {report['tokens_per_second']:,.0f} per second"


def _loss_text(report: StatusReport) -> str:
    if report["loss_last"] is None:
        return "not evaluated yet"
    if report["loss_first"] == report["loss_last"]:
        return f"{report['loss_last']:.3f}"
    return f"{report['loss_first']:.3f} -> {report['loss_last']:.3f}"


def _leader_text(report: StatusReport) -> str:
    if report["leader"]:
        return f"{report['leader']} leads"
    return "no leader; learners keep training" if _has_led(report) else "no leader yet"


def _has_led(report: StatusReport) -> bool:
    """Whether a syncer has led since this start."""
    return bool(report["fence"]) and not report.get("is_starting")


def _learner_text(learner: StatusReport) -> str:
    state = "" if learner["state"] == "training" else f" ({_state_text(learner)})"
    return f"{learner['learner']} {learner['step']}{state}"


def _state_text(learner: StatusReport) -> str:
    is_waiting = learner["state"] == "waiting"
    return f"waits: {learner['waiting']}" if is_waiting else str(learner["state"])
