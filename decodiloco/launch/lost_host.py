"""Continues a run of which only the store is left: `up` offers that, and `up --restore` does it.

It takes an option, because two hosts that both run it would destroy each other's work.
"""

from __future__ import annotations

import asyncio
import shlex
import sys
import time
from collections.abc import Callable
from contextlib import closing
from itertools import count, takewhile
from pathlib import Path

from decodiloco.config import Config
from decodiloco.config.times import ARCHIVE_AGE_SECONDS
from decodiloco.connect.archive import has_archive, newest_segment
from decodiloco.connect.backends import Backends, opened_store
from decodiloco.connect.tape_check import check_tape, last_position
from decodiloco.errors import TapeLost
from decodiloco.gateway.access import AccessFolder
from decodiloco.launch.logs import LogReader
from decodiloco.launch.plan import role_process
from decodiloco.launch.relayed_progress import RELAY_SECONDS, ProgressRelay
from decodiloco.launch.supervisor import Supervisor
from decodiloco.process.units import format_age
from decodiloco.store.blobs import BlobStore
from streams.envelope import Envelope
from streams.errors import TransientError
from streams.nats.restore import is_restoring

OLD_HOST_SECONDS = 25.0  # for a host that may still run to archive more; then: it counts as lost
SURELY_IDLE_SECONDS = 600.0  # for a newer event in the archive; then: no host is waited for
assert OLD_HOST_SECONDS > 2 * ARCHIVE_AGE_SECONDS


async def refuse_lost_tape(backends: Backends, can_restore: bool) -> None:
    """Raises if the NATS server has lost all (TapeLost) or part (TapeBehind) of the run's tape.

    With `can_restore`, and an archive of the tape in the store, the error suggests `up --restore`.
    """
    try:
        await check_tape(backends, may_read_archive=True)
    except TapeLost:
        store = backends.store
        run = backends.tape.run
        last = await asyncio.to_thread(_last_archived, store, run)
        if last is None or not can_restore:
            raise
        raise TapeLost(await asyncio.to_thread(_offer, store, run, last)) from None


async def restore_lost_tape(
    backends: Backends, folder: Path, supervisor: Supervisor, note: Callable[[str], None]
) -> None:
    """Restores the tape from the store's archive, once the old host is known to be gone.

    It does nothing if the tape is there, so that the same command also continues the run later.
    """
    run = backends.tape.run
    if not await is_restoring(backends.connections[0], run):
        if await last_position(backends.tape):
            await check_tape(backends, may_read_archive=True)
            return
        await _check_old_host_is_gone(backends.store, run, note)
    note(f"restoring run {run} from {backends.store.url}")
    for line in await _run_restore(folder, supervisor):
        if "`decodiloco up`" not in line:  # drop the advice to run `up`, which is running
            note(line)
    access = AccessFolder(folder)
    if access.exists() and not access.guests():
        note(
            "WARNING: the old host's invitations are not valid here, and the run does not wait for "
            "their machines; on each, stop `join` and start it with a new invitation"
        )


async def _run_restore(folder: Path, supervisor: Supervisor) -> list[str]:
    """Shows the progress of `decodiloco restore`, and returns the other lines that it printed."""
    restore = role_process(str(folder), "restore", "--print-progress")
    log = LogReader(supervisor.log_path(restore))
    report = list[str]()
    running = asyncio.create_task(supervisor.run_once(restore))
    try:
        with closing(ProgressRelay()) as relay:
            while not running.done():
                await asyncio.wait([running], timeout=RELAY_SECONDS)
                lines = (line.decode(errors="replace") for line in log.new_lines())
                report += [line for line in lines if not relay.take(line)]
        running.result()
    finally:
        running.cancel()
        await asyncio.shield(supervisor.stop([restore.name]))
    return report


async def check_no_other_host(config: Config, note: Callable[[str], None]) -> None:
    """Raises TransientError if another host writes the run.

    It is for a folder that seems moved, but may be a copy of one that runs on another machine.
    """
    async with opened_store(config.here.store, config.here.store_endpoint) as store:
        await _check_old_host_is_gone(store, config.run.name, note)


async def _check_old_host_is_gone(store: BlobStore, run: str, note: Callable[[str], None]) -> None:
    """Watches an archive with recent events for a while. Raises TransientError if it grows."""
    last = await asyncio.to_thread(_last_archived, store, run)
    if last is None or time.time() - last.time_seconds > SURELY_IDLE_SECONDS:
        return
    note(f"watching the store for {OLD_HOST_SECONDS:.0f} s, in case the old host still runs")
    await asyncio.sleep(OLD_HOST_SECONDS)
    if await asyncio.to_thread(_last_archived, store, run) != last:
        raise TransientError(
            f"another host still writes run {run} to {store.url}, so nothing was started; stop "
            "that host, or join it with an invitation"
        )


def _last_archived(store: BlobStore, run: str) -> Envelope | None:
    segment = newest_segment(store, run)
    return segment.records[-1] if segment else None


def _offer(store: BlobStore, run: str, last: Envelope) -> str:
    """The error message that offers `up --restore`. `last` is the archive's newest record."""
    age = format_age(max(0.0, time.time() - last.time_seconds))
    arguments = shlex.join(sys.argv[sys.argv.index("up") + 1 :] if "up" in sys.argv else ())
    # The lost host numbered a script's runs by its folders, which this one does not have.
    numbered = (f"{run}-{number}" for number in count(2))
    later = ", ".join(takewhile(lambda name: has_archive(store, name), numbered))
    return (
        f"run {run} has no tape, but has an archive in {store.url}, last written {age} ago. If "
        f"its host is gone for good, continue it here:\n  decodiloco up --restore {arguments}\n"
        "If `up` ran it in another folder, name that with --dir. For another run, add "
        "--set name=NAME" + (f"; the store also has {later}" if later else "")
    )
