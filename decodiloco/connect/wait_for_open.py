"""Lets a command start before its run is created, since schedulers start processes in any order."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

from decodiloco.config import Config
from decodiloco.config.times import OPEN_POLL_SECONDS
from decodiloco.connect.backends import Backends, connect_role, opened_store
from decodiloco.connect.retries import retry_denied, retry_unreachable
from decodiloco.connect.run_connection import RunAddress
from decodiloco.connect.tape_check import check_tape, last_position
from decodiloco.errors import StoreDenied, StoreUnreachable
from decodiloco.process.logs import get_logger
from decodiloco.process.signals import run_until_stopped
from decodiloco.store.keys import prefixes_of
from streams.errors import ServerUnreachable, StreamMissing, UsageError
from streams.nats.connection import Connection
from streams.nats.link import NoResponders
from streams.tape import read_existing

OPEN_LOG_SECONDS = 30.0  # for the run to be created; then: a line in the log, a look at the store
CHECKED_ROLES = ("evaluator", "archive")
"""These refuse an old tape here. Syncer and learner check it themselves; the exporter shows it."""


def wait_for_open(run: Config | RunAddress, role: str, seconds_max: float) -> None:
    """Returns when the run is open. A stop signal ends the process with exit code 0.

    Raises StreamMissing after `seconds_max`. A tape that is lost (TapeLost) or damaged (Corrupt) is
    not waited for, nor is an address at which nothing listens, or a server without JetStream.
    """
    if isinstance(run, Config):
        here = run.here
        run = RunAddress(here.nats_endpoint, run.run.name, here.store, here.store_endpoint)
    if not run_until_stopped(wait_until_open(run, role, seconds_max)):
        raise SystemExit(0)


async def wait_until_open(address: RunAddress, role: str, seconds_max: float) -> None:
    """Polls until the run is open, and logs why it waits. Raises as `wait_for_open` does."""
    if math.isnan(seconds_max):
        raise UsageError("--wait-for-open must be a number of seconds, got nan")
    log = get_logger(role)
    clock = asyncio.get_running_loop().time
    began = clock()
    logged_at = -math.inf
    async with await connect_role(address.nats, role, seconds_max) as connection:
        while True:
            is_log_due = clock() - logged_at >= OPEN_LOG_SECONDS
            waited = clock() - began
            try:
                asks_store = is_log_due or waited >= seconds_max
                reason = await _why_not_open(connection, address, asks_store)
            except (ServerUnreachable, StoreUnreachable, StoreDenied) as error:
                is_first_attempt = logged_at < began
                if isinstance(error, NoResponders) and is_first_attempt:
                    raise  # the server has no JetStream
                reason = str(error)  # keep waiting: the servers may be starting too
            if not reason:
                break
            if waited >= seconds_max:
                raise StreamMissing(f"{reason} (waited {waited:.0f} s; see --wait-for-open)")
            if is_log_due:
                logged_at = clock()
                left = round(seconds_max - waited, 0)
                log.info("waiting for the run to be created", seconds_left=left, reason=reason)
            await asyncio.sleep(OPEN_POLL_SECONDS)
        # These roles do not check by themselves that the tape is not an old copy.
        if role in CHECKED_ROLES and address.store is not None:
            async with _backends_of(connection, address) as backends:
                check = partial(retry_denied, partial(check_tape, backends), log)
                await retry_unreachable(check, log, seconds_max)
    has_waited = logged_at >= began
    if has_waited:
        log.info("the run was created", waited_seconds=round(waited, 1))


async def _why_not_open(connection: Connection, address: RunAddress, asks_store: bool) -> str:
    """Why the run does not exist yet, or "" if it does.

    With `asks_store`, an empty tape is compared with the store, which raises TapeLost if the run
    did exist. A merger may not read the tape, so it looks for the run's settings in the store.
    """
    run = address.run
    identity = connection.identity
    tape = connection.tape(run)
    may_read_tape = identity is None or identity.role != "merger"
    if may_read_tape and await last_position(tape):
        try:
            await read_existing(tape, 0, 1)
        except StreamMissing as error:  # a learner's consumers are created after the run
            return str(error)
        return ""
    if address.store is not None and (asks_store or not may_read_tape):
        async with _backends_of(connection, address) as backends:
            openings = prefixes_of(run)["opening"]
            if may_read_tape:
                await check_tape(backends)
            elif await asyncio.to_thread(backends.store.keys_after, openings, "", 1):
                return ""
    if invitation := connection.link.endpoint.invitation:
        return invitation.describe_unopened()
    reason = (
        f"run {run} does not exist at {connection.address}: create it with `decodiloco open`, or "
        "correct the run's name"
    )
    return reason if address.store else f"{reason}; if it existed, see `decodiloco restore`"


@asynccontextmanager
async def _backends_of(connection: Connection, address: RunAddress) -> AsyncIterator[Backends]:
    assert address.store is not None
    async with opened_store(address.store, address.store_endpoint) as store:
        tape = connection.tape(address.run)
        heartbeats = connection.heartbeats(address.run)
        yield Backends(tape, {}, heartbeats, store, connections=(connection,))
