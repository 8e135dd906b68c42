"""Opens a run's tape, inbox, heartbeats and calls, in memory or on NATS, and fills them."""

from __future__ import annotations

import asyncio
import inspect
import itertools
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass

from streams.calls import Calls
from streams.envelope import Envelope
from streams.heartbeats import Heartbeats
from streams.inbox import Inbox
from streams.memory import MemoryHeartbeats, MemoryInbox, MemoryTape
from streams.nats.connection import Connection, connect
from streams.nats.link import Link
from streams.nats.provision import provision
from streams.tape import BATCH_MAX, Tape
from tests.support.builders import opened, round_opened, tape_of
from tests.support.memory_calls import MemoryCalls

_numbers = itertools.count(1)


@dataclass(frozen=True)
class RunPorts:
    run: str
    tape: Tape
    inbox: Inbox
    heartbeats: Heartbeats
    calls: Calls


def memory_ports(run: str) -> RunPorts:
    return RunPorts(run, MemoryTape(run), MemoryInbox(run), MemoryHeartbeats(run), MemoryCalls(run))


@asynccontextmanager
async def nats_ports(url: str, run: str, replicas: int = 1) -> AsyncIterator[RunPorts]:
    async with opened_run(url, run, replicas) as connection:
        tape, inbox = connection.tape(run), connection.inbox(run, "home")
        yield RunPorts(run, tape, inbox, connection.heartbeats(run), connection.calls(run))


@asynccontextmanager
async def connected(url: str, name: str = "test") -> AsyncIterator[Connection]:
    connection = await connect(url, name)
    try:
        yield connection
    finally:
        await connection.close()


@asynccontextmanager
async def opened_run(url: str, run: str, replicas: int = 1) -> AsyncIterator[Connection]:
    """Connects and creates the run's streams."""
    async with connected(url) as connection:
        await provision(connection, run, ["home"], replicas)
        yield connection


async def flush(link: Link) -> None:
    """Waits until the server has all that was sent. The first ping may overtake buffered data."""
    await link.client.flush()
    await link.client.flush()


def new_run() -> str:
    """A run name that no other test uses."""
    return f"run-{os.getpid()}-{next(_numbers)}"


def rounds(run: str, count: int, first: int = 0) -> tuple[Envelope, ...]:
    """A tape of `count` records: the opening, then rounds numbered from `first`."""
    return tape_of([opened(run), *(round_opened(round=first + n) for n in range(count - 1))], run)


def write_tape(url: str, run: str, records: Sequence[Envelope]) -> None:
    """Appends records to a run's tape on a server, and creates the run if needed."""

    async def write() -> None:
        async with opened_run(url, run) as connection:
            for start in range(0, len(records), BATCH_MAX):
                await connection.tape(run).append(records[start : start + BATCH_MAX])

    asyncio.run(write())


async def take(follower: AsyncIterator, count: int) -> list:
    return [await anext(follower) for _ in range(count)]


async def until(condition: Callable[[], bool | Awaitable[bool]], limit_seconds: float = 20) -> None:
    """Polls a condition, which may be async, until it is true."""
    async with asyncio.timeout(limit_seconds):
        while True:
            result = condition()
            if await result if inspect.isawaitable(result) else result:
                return
            await asyncio.sleep(0.01)
