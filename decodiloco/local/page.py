"""Runs `replay watch` beside a local cluster. Nothing that happens to it affects the run."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from decodiloco.config.times import PAGE_EXIT_SECONDS, SUPERVISOR_POLL_SECONDS
from decodiloco.local.display import Display
from decodiloco.local.plan import ProcessSpec
from decodiloco.local.supervisor import Supervisor
from streams.errors import Trouble

_ADDRESS = re.compile(rb'^\{"url": "([!#-~]+)"', re.MULTILINE)


@asynccontextmanager
async def running_page(
    spec: ProcessSpec, supervisor: Supervisor, display: Display
) -> AsyncIterator[None]:
    """Keeps the page running, and shows its address."""
    log = supervisor.log_path(spec)
    showing = asyncio.create_task(_show_addresses(log, _size_of(log), display))

    async def keep_running() -> None:
        try:
            await supervisor.keep_running(spec)
        except (Trouble, OSError) as error:
            display.note(f"{error}; the run continues without its page")
        display.page_url = ""

    running = asyncio.create_task(keep_running())
    try:
        yield
    finally:
        showing.cancel()
        running.cancel()
        await asyncio.shield(supervisor.stop([spec.name], PAGE_EXIT_SECONDS))


async def _show_addresses(log: Path, offset: int, display: Display) -> None:
    """The process chooses its port, perhaps another after a restart, and prints it into its log."""
    while True:
        await asyncio.sleep(SUPERVISOR_POLL_SECONDS)
        with suppress(OSError), log.open("rb") as file:
            file.seek(min(offset, _size_of(log)))  # a rotation empties the log
            addresses, offset = _ADDRESS.findall(file.read()), file.tell()
            for address in addresses:
                display.page_url = address.decode()
                display.note(f"watch the run at {display.page_url}")


def _size_of(log: Path) -> int:
    try:
        return log.stat().st_size
    except OSError:
        return 0
