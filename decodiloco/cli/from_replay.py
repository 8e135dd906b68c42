"""The one place where `decodiloco` reaches the package `replay`, which builds on it.

The command line offers some of replay's commands, and only replay reads and writes tape files.
Code below the command line gets what it needs as an argument. `.importlinter` exempts this module
alone, and each function imports what it uses, so that `--help` stays fast.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from decodiloco.launch.faults.recorded import RecordedFaults
    from decodiloco.monitor.status.report import StatusReport
    from decodiloco.operate.retain import StoredRun
    from decodiloco.process.progress import Notify
    from streams.tape import Tape


def run_command(arguments: Sequence[str]) -> None:
    """Runs a command of `replay` as one of `decodiloco`, and exits with its code."""
    from replay.cli import app

    app([*arguments], prog_name="decodiloco")


def finished_status(run: str, store_endpoint: str | None) -> StatusReport | None:
    """Returns the status of a run from its tape file, or None if the run is not closed."""
    from replay.page import finished_status

    return finished_status.finished_status(run, store_endpoint)


def read_stopped_run(run: str, store_endpoint: str | None, notify: Notify) -> StoredRun | None:
    """Reads a run from its tape file; None if it has none, or if its server has the run."""
    from replay.state import stopped_run

    return stopped_run.read_stopped_run(run, store_endpoint, notify)


def faults_of(tape: str, notify: Notify) -> RecordedFaults:
    """Returns the failures that a recorded tape shows."""
    from replay.state import faults

    return faults.faults_of(tape, notify)


class Replay:
    """The `ReplayTools` of a launcher, which describes these methods."""

    dashboard_module = "replay.cli"

    async def record(self, tape: Tape, path: Path, note: Callable[[str], None]) -> None:
        from replay.tape.recording import RecordOutput, record_tape

        await record_tape(tape, path, RecordOutput(note))

    async def follow(
        self, tape: Tape, path: Path, stop: asyncio.Event, note: Callable[[str], None]
    ) -> int:
        from replay.tape.recording import RecordOutput, record_until_closed

        output = RecordOutput(note)
        recording = await record_until_closed(tape, path, stop, output, quiet_seconds=math.inf)
        return recording.events
