"""Reading a range of a tape in batches."""

import asyncio

import pytest

from decodiloco.connect.run_connection import read_events
from streams.errors import ChainBroken
from streams.memory import MemoryTape
from streams.tape import BATCH_MAX
from tests.support.builders import RUN, opened, round_opened, tape_of

COUNT = BATCH_MAX + 5


async def positions_read(last, after=0):
    tape = MemoryTape(RUN)
    events = [opened(), *(round_opened(round=number) for number in range(COUNT - 1))]
    whole = tape_of(events)
    for start in range(0, COUNT, BATCH_MAX):
        await tape.append(whole[start : start + BATCH_MAX])
    async with asyncio.timeout(20):
        return [record.position async for record in read_events(tape, last, after)]


def test_a_range_is_read_across_batches():
    for after, last in ((0, COUNT), (3, COUNT), (0, 2), (COUNT, COUNT)):
        assert asyncio.run(positions_read(last, after)) == list(range(after + 1, last + 1))


def test_a_missing_record_raises_instead_of_blocking():
    with pytest.raises(ChainBroken, match=f"position {COUNT + 1}: the tape of run {RUN}"):
        asyncio.run(positions_read(COUNT + 1))
