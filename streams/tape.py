"""Port for the tape: an append-only event log in one total order, with one writer and a hash chain.

Every implementation (memory, JetStream) passes the same contract tests.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from typing import Protocol

from streams.chain import truncated_error
from streams.envelope import Envelope
from streams.errors import ServerUnreachable, TransientError
from streams.times import APPEND_CONFIRM_SECONDS, END_CHECK_PAUSE_SECONDS, doubling_pauses
from streams.value import Value

BATCH_MAX = 200
END_CHECKS_MAX = 5
UNSTORED_APPENDS_MIN = 3  # in a row, each followed by a successful read, that suggest a full disk

# Error codes of JetStream.
ACCOUNT_LIMIT = 10002
INSUFFICIENT_RESOURCES = 10023
INSUFFICIENT_STORAGE = 10047
STREAM_NOT_CREATED = 10049
STORE_FAILED = 10077

# Freeing space is not enough: a stream stays frozen after a failed write, and the default of
# `max_file_store` is computed from the free space when the server starts.
_REMEDY = "free space or raise max_file_store, then restart nats-server"
HOST_FULL = "The host answers but stores nothing. Likeliest cause: its disk is full"
ONLY_READS = f"NATS answers reads but stores nothing. Likeliest cause: disk full; {_REMEDY}"
"""A server whose disk fills while it runs sends no error."""


class Appended(Value):
    """The whole batch is on the tape."""

    last: int


class AppendRefused(Value):
    """Nothing of the batch is on the tape: another writer used its first position."""

    why: str


class AppendUnknown(Value):
    """No reply came, or the server has no space: the batch may be on the tape or not."""

    why: str


AppendOutcome = Appended | AppendRefused | AppendUnknown


class Tape(Protocol):
    """The append-only, hash-chained event log of one run."""

    run: str

    async def append(self, batch: Sequence[Envelope]) -> AppendOutcome:
        """Stores all of `batch` at the positions it carries, or nothing.

        Returns AppendRefused unless the tape ends just before `batch[0].position`.
        """
        ...

    async def read(self, after: int, limit: int = BATCH_MAX) -> list[Envelope]:
        """At most `limit` records after a position, as the writer's server has them."""
        ...

    def follow(self, after: int, learner: str | None = None) -> AsyncGenerator[Envelope]:
        """Yields records after a position as they arrive, without end, in order and without a gap.

        With `learner`, yields only what the run and that learner need. Survives lost connections.
        """
        ...

    async def last(self) -> int:
        """The position of the newest record; 0 for an empty tape."""
        ...


async def append_confirmed(
    tape: Tape,
    batch: Sequence[Envelope],
    patience_seconds: float = APPEND_CONFIRM_SECONDS,
    on_retry: Callable[[str], None] = lambda why: None,
) -> Appended | AppendRefused:
    """Appends a batch and determines the outcome even if the reply is lost.

    AppendUnknown is resolved by reading the batch's first position: our digest means it was
    appended, another digest that it was refused, and no record that the same bytes are sent again.
    `on_retry` is called with the reason first. Raises ServerUnreachable if nothing is stored for
    `patience_seconds`, and ChainBroken if the tape has lost the record that the batch follows.
    """
    assert 1 <= len(batch) <= BATCH_MAX
    loop = asyncio.get_running_loop()
    deadline = loop.time() + patience_seconds
    pauses = doubling_pauses(0.05, 2.0)
    checks = 0  # of refusals without a record at the position, which suggest lost records
    unstored = 0  # appends in a row that got no reply, although the server answers reads
    while True:
        outcome = await tape.append(batch)
        if isinstance(outcome, Appended):
            return outcome
        try:
            found = await tape.read(batch[0].position - 1, 1)
            if isinstance(outcome, AppendRefused) and not found:
                checks += 1
                await _check_not_shorter(tape, batch[0].position - 1, checks)
            unstored = unstored + 1 if isinstance(outcome, AppendUnknown) else 0
        except TransientError as error:
            found = []
            unstored = 0
            outcome = AppendUnknown(str(error))
        if found:
            if found[0].digest == batch[0].digest:
                return Appended(batch[-1].position)
            return AppendRefused(f"position {found[0].position} has another writer's record")
        why = outcome.why
        # A server that reads but does not store likely has a full disk; say so unless `why` does.
        if unstored >= UNSTORED_APPENDS_MIN and " full" not in why:
            why = f"{why}. {ONLY_READS}"
        if loop.time() > deadline:
            raise ServerUnreachable(
                f"run {tape.run}: an append at position {batch[0].position} is still unconfirmed "
                f"after {patience_seconds:.0f} s ({why}); check the NATS server"
            )
        on_retry(why)
        await asyncio.sleep(next(pauses))


async def read_existing(tape: Tape, after: int, limit: int = BATCH_MAX) -> list[Envelope]:
    """Reads at least one record after a position at which one must exist; at most `limit`.

    Retries a few times, as a deposed leader may still answer for a moment with old data. Raises
    ChainBroken if the tape has lost the record.
    """
    for attempt in range(END_CHECKS_MAX):
        if attempt:
            await asyncio.sleep(END_CHECK_PAUSE_SECONDS)
        records = await tape.read(after, limit)
        if records:
            return records
    raise truncated_error(f"the tape of run {tape.run}", after + 1, await tape.last())


async def _check_not_shorter(tape: Tape, position: int, checks: int) -> None:
    """Raises ChainBroken if, after several checks, the tape still ends before a position.

    Called when a batch was refused although no record is at its position. A deposed leader may
    still answer for a moment.
    """
    last = await tape.last()
    if last < position and checks >= END_CHECKS_MAX:
        raise truncated_error(f"the tape of run {tape.run}", position, last)


def explain_full(code: int, description: str) -> str:
    """Cause and remedy of a JetStream error that means a lack of space; empty for any other."""
    if code in (INSUFFICIENT_RESOURCES, INSUFFICIENT_STORAGE) or "no space left" in description:
        return f"disk full: {_REMEDY}"
    if code == ACCOUNT_LIMIT:
        return "the account's storage is full: raise its max_file, then reload nats-server"
    if code == STORE_FAILED and "maximum" in description:
        return "the stream is full: raise its size limit (`nats stream edit`)"
    if code == STREAM_NOT_CREATED and "creating store" in description:
        return f"likeliest cause: disk full; {_REMEDY}"
    return ""
