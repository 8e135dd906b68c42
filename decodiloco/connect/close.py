"""`decodiloco close`: requests a graceful end of a run and waits until the request is recorded."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable
from contextlib import aclosing, suppress

from decodiloco.config import HereConfig
from decodiloco.config.times import close_seconds
from decodiloco.connect.run_connection import RunAddress, RunConnection, connect_run, read_events
from streams.errors import TransientError
from streams.events import LearnerMessage, RunClosed, RunClosing
from streams.nats.endpoint import Endpoint

SENDER = "operator"


async def close_run(address: RunAddress) -> str:
    """Send RunClosing and wait until it is on the tape. Returns a status line.

    A run that is closing or closed already is left as it is. Raises TransientError when no syncer
    records the message in time.
    """
    async with connect_run(address, SENDER) as connection:
        last = await connection.tape.last()
        status = None
        async for envelope in read_events(connection.tape, last):
            status = _closing_status(envelope.event, envelope.position) or status
        if status is not None:
            return f"run {address.run}: {status} already"
        # Sender, incarnation and sequence number: the first message of a new process.
        message = RunClosing(speaker=SENDER, life=random_incarnation(), said=1, reason="asked")
        status = await send_and_wait(connection, message, _closing_status, last)
        return f"run {address.run}: {status}"


def may_steer(here: HereConfig) -> bool:
    """Whether this machine's key, if it has one, may change or close the run."""
    key = Endpoint.from_url(here.nats_endpoint).key
    return key is None or key.identity.role == "operator"


def random_incarnation() -> int:
    """An incarnation for a one-off sender; random, so that its message is not deduplicated."""
    return 1 + secrets.randbelow(2**53 - 1)


async def send_and_wait[Found](
    connection: RunConnection,
    message: LearnerMessage,
    describe: Callable[[object, int], Found | None],
    after: int,
) -> Found:
    """Send a message; return the first value that `describe` gives for an event after `after`.

    Raises TransientError when no syncer records the message in time.
    """
    await connection.inbox.send(message)
    seconds = close_seconds(connection.opening.run.times)
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds), aclosing(connection.tape.follow(after)) as envelopes:
            async for envelope in envelopes:
                found = describe(envelope.event, envelope.position)
                if found is not None:
                    return found
    raise TransientError(
        f"run {connection.tape.run}: no syncer recorded the request within {seconds:.0f} s; "
        "it stays in the inbox and takes effect when you start a syncer"
    )


def _closing_status(event: object, position: int) -> str | None:
    """The status line for an event that closes the run; None for any other."""
    match event:
        case RunClosing(reason=reason):
            return f"closing ({reason}) since position {position}"
        case RunClosed(step=step):
            return f"closed at position {position}, after {step} merges"
        case _:
            return None
