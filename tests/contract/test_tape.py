"""The contract of the tape, for every implementation."""

from __future__ import annotations

import asyncio
import threading
from contextlib import aclosing

import pytest

from streams.chain import Chain
from streams.codec import make_envelope
from streams.envelope import Envelope
from streams.tape import BATCH_MAX, Appended, AppendRefused, append_confirmed
from tests.contract.ports import memory_ports, rounds, take
from tests.support.builders import (
    joined,
    offered,
    one_of_each,
    opened,
    round_opened,
    tape_of,
    took_over,
)


async def test_an_empty_tape_ends_at_position_0(ports):
    assert await ports.tape.last() == 0
    assert await ports.tape.read(0) == []


async def test_every_kind_of_event_round_trips(ports):
    written = tape_of(one_of_each(), ports.run)
    assert await ports.tape.append(written) == Appended(len(written))
    read = await ports.tape.read(0)
    assert read == list(written)
    assert [record.digest for record in read] == [record.digest for record in written]


async def test_the_records_form_a_chain(ports):
    await ports.tape.append(tape_of(one_of_each(), ports.run))
    chain = Chain(ports.run)
    for envelope in await ports.tape.read(0):
        chain = chain.extend(envelope)
    assert chain.position == await ports.tape.last()


async def test_single_records_and_full_batches_can_alternate(ports):
    written = rounds(ports.run, 1 + BATCH_MAX + 2)
    assert await ports.tape.append(written[:1]) == Appended(1)
    assert await ports.tape.append(written[1 : 1 + BATCH_MAX]) == Appended(1 + BATCH_MAX)
    assert await ports.tape.append(written[1 + BATCH_MAX :]) == Appended(len(written))
    assert await ports.tape.last() == len(written)


@pytest.mark.parametrize("size", [1, 3])
async def test_a_batch_at_a_taken_position_is_refused_whole(ports, size):
    written = rounds(ports.run, 6)
    await ports.tape.append(written[:3])
    late = tape_of([opened(ports.run), joined(), joined("b"), joined("c")], ports.run)
    outcome = await ports.tape.append(late[1 : 1 + size])
    assert isinstance(outcome, AppendRefused)
    assert await ports.tape.read(0) == list(written[:3])


@pytest.mark.parametrize("size", [1, 3])
async def test_a_batch_that_leaves_a_gap_is_refused(ports, size):
    written = rounds(ports.run, 6)
    await ports.tape.append(written[:1])
    assert isinstance(await ports.tape.append(written[2 : 2 + size]), AppendRefused)
    assert await ports.tape.last() == 1


@pytest.mark.parametrize("size", [1, 4])
async def test_a_repeated_batch_is_confirmed_and_stored_once(ports, size):
    written = rounds(ports.run, size)
    assert await append_confirmed(ports.tape, written) == Appended(size)
    assert await append_confirmed(ports.tape, written) == Appended(size)
    assert await ports.tape.last() == size


async def test_one_of_two_concurrent_takeovers_wins(ports):
    first = tape_of([opened(ports.run)], ports.run)
    await ports.tape.append(first)
    claims = [
        make_envelope(2, first[0].digest, 1, name, None, 2.0, took_over(name))
        for name in ("x", "y")
    ]
    outcomes = await asyncio.gather(*(append_confirmed(ports.tape, [record]) for record in claims))
    assert sorted(type(outcome).__name__ for outcome in outcomes) == ["AppendRefused", "Appended"]
    assert (await ports.tape.read(1))[0] in claims
    assert await ports.tape.last() == 2


async def test_reading_begins_after_a_position_and_stops_at_a_limit(ports):
    written = rounds(ports.run, 120)
    await ports.tape.append(written)
    assert await ports.tape.read(10, 3) == list(written[10:13])
    assert await ports.tape.read(118) == list(written[118:])
    assert await ports.tape.read(0, 1) == [written[0]]
    assert await ports.tape.read(120) == []
    assert await ports.tape.read(500, 1) == []


async def test_a_follower_gets_old_and_new_records(ports):
    written = rounds(ports.run, 30)
    await ports.tape.append(written[:10])
    async with aclosing(ports.tape.follow(4)) as follower:
        assert await take(follower, 6) == list(written[4:10])
        pending = asyncio.create_task(take(follower, 20))
        await ports.tape.append(written[10:11])
        await ports.tape.append(written[11:])
        assert await pending == list(written[10:])


async def test_a_follower_may_start_on_an_empty_tape(ports):
    async with aclosing(ports.tape.follow(0)) as follower:
        pending = asyncio.create_task(take(follower, 2))
        written = rounds(ports.run, 2)
        await ports.tape.append(written)
        assert await pending == list(written)


async def test_a_long_tape_is_followed_without_a_gap(ports):
    written = rounds(ports.run, 3000)
    for first in range(0, len(written), BATCH_MAX):
        await ports.tape.append(written[first : first + BATCH_MAX])
    async with aclosing(ports.tape.follow(0)) as follower:
        assert await take(follower, len(written)) == list(written)


async def test_a_learner_gets_only_run_events_and_its_own(ports):
    written = tape_of(
        (
            *(opened(ports.run), joined("a"), joined("b"), round_opened()),
            *(offered("b"), offered("a"), offered("b"), round_opened(round=1)),
        ),
        ports.run,
    )
    await ports.tape.append(written)
    async with aclosing(ports.tape.follow(0, learner="a")) as follower:
        seen = await take(follower, 5)
    assert [record.position for record in seen] == [1, 2, 4, 6, 8]
    async with aclosing(ports.tape.follow(2, learner="b")) as follower:
        seen = await take(follower, 5)
    assert [record.position for record in seen] == [3, 4, 5, 7, 8]


async def test_several_followers_read_the_same(ports):
    written = rounds(ports.run, 50)

    async def reader() -> list[Envelope]:
        async with aclosing(ports.tape.follow(0)) as follower:
            return await take(follower, 50)

    readers = [asyncio.create_task(reader()) for _ in range(4)]
    for envelope in written:
        await ports.tape.append([envelope])
    assert await asyncio.gather(*readers) == [list(written)] * 4


async def test_a_follower_can_be_cancelled(ports):
    follower = ports.tape.follow(0)
    waiting = asyncio.create_task(take(follower, 1))
    await ports.tape.append(rounds(ports.run, 1))
    assert len(await waiting) == 1
    waiting = asyncio.create_task(take(follower, 1))
    await asyncio.sleep(0)
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting
    await follower.aclose()


async def test_the_memory_tape_works_across_threads(run):
    """Tests share the in-memory tape between threads, in place of a server."""
    ports, seen = memory_ports(run), {}

    written = rounds(ports.run, 200)

    async def follow(number: int) -> None:
        async with aclosing(ports.tape.follow(0)) as follower:
            seen[number] = await take(follower, len(written))

    threads = [
        threading.Thread(target=lambda number=n: asyncio.run(follow(number))) for n in range(3)
    ]
    for thread in threads:
        thread.start()
    for envelope in written:
        await ports.tape.append([envelope])
    for thread in threads:
        await asyncio.to_thread(thread.join)
    assert seen == {number: list(written) for number in range(3)}
