"""`decodiloco status`: show the report once, or every second."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext

from decodiloco.commands.run_connection import RunAddress
from decodiloco.config.times import (
    STATUS_REFRESH_SECONDS,
    STATUS_SLOW_STORE_SECONDS,
    STATUS_STORE_SECONDS,
)
from decodiloco.errors import StoreUnreachable
from decodiloco.status.reader import open_reader
from decodiloco.status.report import StatusReport
from decodiloco.status.text import format_report, problem_lines
from streams.errors import Failure
from streams.json_text import to_json


async def read_status(address: RunAddress) -> StatusReport:
    """The status of a run now."""
    async with open_reader(address, STATUS_SLOW_STORE_SECONDS) as reader:
        return await reader.read()


async def print_status(address: RunAddress, as_json: bool, wait_seconds: float | None) -> None:
    """Print the status, then raise the failure that left it incomplete, if any.

    Without `wait_seconds`, a store that no process of the run waits for gets a second, longer try.
    """
    report, failure = await _read_and_print(address, as_json, wait_seconds or STATUS_STORE_SECONDS)
    if wait_seconds is None and _may_be_slow(report, failure):
        async with open_reader(address, STATUS_SLOW_STORE_SECONDS) as reader:
            report, failure = await reader.read(), reader.failure
        if failure is None and not as_json:
            lines = *problem_lines(report["problems"]), *format_report(report)
            print("\nThe store is only slow. The complete status:", *lines, sep="\n", flush=True)
    if as_json:
        print(to_json(report), flush=True)
    if failure is not None:
        raise failure


def _may_be_slow(report: StatusReport, failure: Failure | None) -> bool:
    waits = report["leader_waits"], *(learner["waiting"] or "" for learner in report["learners"])
    return isinstance(failure, StoreUnreachable) and not any("store" in wait for wait in waits)


async def _read_and_print(
    address: RunAddress, as_json: bool, wait_seconds: float
) -> tuple[StatusReport, Failure | None]:
    """Unless `as_json`, prints each part as soon as it is known."""
    shown: list[str] = []

    def print_problems(report: StatusReport) -> None:
        for line in problem_lines([p for p in report["problems"] if p["kind"] not in shown]):
            print(line, flush=True)
        shown.extend(problem["kind"] for problem in report["problems"])

    async with open_reader(address, wait_seconds) as reader:
        report = await reader.read(None if as_json else print_problems)
        if not as_json:
            print_problems(report)
            print("\n".join(format_report(report)), flush=True)
        return report, reader.failure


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
