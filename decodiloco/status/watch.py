"""`decodiloco status`: show the report once, or every second."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext

from decodiloco.commands.run_connection import RunAddress
from decodiloco.config.times import STATUS_REFRESH_SECONDS
from decodiloco.status.reader import open_reader
from decodiloco.status.report import StatusReport
from decodiloco.status.text import format_report, problem_lines
from streams.json_text import to_json


async def read_status(address: RunAddress) -> StatusReport:
    """The status of a run now."""
    async with open_reader(address) as reader:
        return await reader.read()


async def print_status(address: RunAddress, as_json: bool, wait_seconds: float) -> None:
    """Print the status, then raise the failure that left it incomplete, if any."""
    shown: list[str] = []

    def print_problems(report: StatusReport) -> None:
        for line in problem_lines([p for p in report["problems"] if p["kind"] not in shown]):
            print(line, flush=True)
        shown.extend(problem["kind"] for problem in report["problems"])

    async with open_reader(address, wait_seconds) as reader:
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
