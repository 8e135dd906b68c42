"""Archiving, checking and restoring take as many requests for a long run as for a short one."""

import asyncio
import threading
from collections import Counter
from contextlib import closing
from itertools import pairwise

import pytest

from decodiloco.connect.archive import FETCH_THREADS, ArchiveReader, list_segments, read_segment
from decodiloco.connect.archiver import ArchiveGuard, Archiver
from decodiloco.connect.tape_check import ComparisonSchedule
from decodiloco.connect.tape_evidence import TapeEnd, find_evidence
from decodiloco.launch.relayed_progress import ProgressRelay, printed_progress
from decodiloco.operate.fetched_archive import FetchedArchive
from decodiloco.store.backends.memory import MemoryStore
from streams.errors import ChainBroken
from tests.support.builders import RUN, closed, opened, round_opened, tape_of
from tests.support.scripted_run import async_test
from tests.unit.commands.test_archive import OTHER, TAPE, put, tape_with


class CountingStore(MemoryStore):
    def __init__(self):
        super().__init__("counting")
        self.counts, self.reads = Counter(), []

    def keys_after(self, prefix, after, limit):
        keys = super().keys_after(prefix, after, limit)
        self.counts.update(listings=1, keys=len(keys))
        return keys

    def read(self, key, start, stop, bypass_cache=False):
        self.reads.append(key)
        return super().read(key, start, stop)


def ranges_in(store):
    segments = (read_segment(store, RUN, name) for name in list_segments(store, RUN))
    return [(each.first, each.last) for each in segments]


async def archive_pending(archiver):
    await archiver.archive_pending(await archiver.count_pending())


def test_a_comparison_lists_as_many_keys_after_20000_merges_as_after_2000():
    counts = []
    for merges in (2000, 20_000):
        store = CountingStore()
        for number in range(1, merges + 1):
            store.put(f"{RUN}/report/{number}-{'0' * 16}", [b""])
        end = TapeEnd(6 * merges, merges)
        assert not find_evidence(store, RUN, end, True, searches=False).is_beyond(end)
        counts.append(store.counts)

    assert counts == [{"listings": 7, "keys": 240}] * 2


def comparisons(looks):
    """The times of those among the looks, each a time and a position, that ask the store."""
    schedule, due = ComparisonSchedule(10.0), []
    for seconds, last in looks:
        due += [seconds] if schedule.is_due(last, seconds) else []
        schedule.note_look(last, seconds)
    return due


def test_a_growing_tape_is_compared_at_the_start_after_a_gap_and_when_it_has_shrunk():
    looks = [(seconds, 1 + seconds) for seconds in (*range(0, 600, 10), 620, 630)]

    assert comparisons([*looks, (640, 630)]) == [0, 620, 640]


def test_a_tape_that_stands_still_is_compared_ever_less_often():
    looks = [(seconds, 1 + min(seconds, 100)) for seconds in range(0, 3600, 10)]

    assert comparisons(looks) == [0, 160, 220, 340, 580, 1060, 2020]


@async_test
async def test_an_idle_archiver_that_polls_slowly_asks_the_store_nothing(monkeypatch):
    monkeypatch.setattr("decodiloco.connect.archiver.ARCHIVE_POLL_SECONDS", 0.0)
    store = CountingStore()
    archiver = await Archiver.open(await tape_with(TAPE), store, poll_seconds=10.0)
    await archive_pending(archiver)
    store.counts.clear()

    await archive_pending(archiver)

    assert not store.counts and not store.reads


@async_test
async def test_leader_and_archiver_store_each_event_once():
    whole = tape_of([opened(), *(round_opened(round=number) for number in range(27)), closed()])
    tape, store = await tape_with(whole[:1]), MemoryStore("once")
    archiver, guard = await Archiver.open(tape, store), ArchiveGuard(tape, store)

    for last, writer in enumerate("alalllaaalllal", 1):
        await tape.append(whole[2 * last - 1 : 2 * last + 1])
        last = await tape.last()
        await (guard.cover(last, last) if writer == "l" else archive_pending(archiver))
    await archive_pending(archiver)

    assert all(before[1] + 1 == after[0] for before, after in pairwise(ranges_in(store)))
    assert archiver.chain.position == ranges_in(store)[-1][1] == len(whole)
    assert archiver.is_run_closed


@pytest.mark.parametrize(("other", "error"), [(OTHER, "altered"), (TAPE, "lost acknowledged")])
def test_an_archiver_stops_at_the_segments_of_another_host(other, error):
    async def scenario():
        tape, store = await tape_with(TAPE[:5]), MemoryStore("two-hosts")
        archiver = await Archiver.open(tape, store)
        await archive_pending(archiver)
        await tape.append(TAPE[5:9])
        put(store, other, 6, 8 if other is OTHER else 12)

        with pytest.raises(ChainBroken, match=error):
            await archive_pending(archiver)
        assert len(ranges_in(store)) == 2

    asyncio.run(scenario())


def test_a_watched_archive_is_read_again_only_when_it_has_grown():
    store = CountingStore()
    put(store, TAPE, 1, 10)
    reader = ArchiveReader(store, RUN)
    put(store, TAPE, 11, 20)
    assert reader.last == 20
    store.reads.clear()

    reader.refresh()
    assert (reader.last, store.reads) == (20, [])

    put(store, TAPE, 21, 30)
    reader.refresh()
    assert reader.last == 30


def test_a_restore_fetches_each_segment_once_and_many_at_a_time():
    tape = tape_of([opened(), *(round_opened(round=number) for number in range(449))])
    together = threading.Barrier(FETCH_THREADS, timeout=20)

    class SlowStore(CountingStore):
        def size(self, key):
            if key in keys[100 : 100 + FETCH_THREADS]:
                together.wait()
            return super().size(key)

    store, reports = SlowStore(), []
    keys = [put(store, tape, first, first + 2) for first in range(1, len(tape), 3)]

    with closing(FetchedArchive(store, RUN)) as archive:
        assert tuple(archive.fetch(lambda *done: reports.append(done))) == tape
        for after in (0, 199, 200, 449, 450):
            assert tuple(archive.records(after)) == tape[after:]

    assert sorted(store.reads) == sorted(keys)
    assert reports == [(done, 150) for done in range(1, 151)]


def test_the_launcher_shows_the_progress_that_a_restore_prints(capsys, monkeypatch):
    monkeypatch.setattr("decodiloco.process.progress.PROGRESS_LINE_SECONDS", 0.0)
    with printed_progress("fetching the archive") as report_progress:
        report_progress(7, 2000)
    lines = [*capsys.readouterr().err.splitlines(), "run trial is restored"]

    with closing(ProgressRelay()) as relay:
        assert [relay.take(line) for line in lines] == [True, False]

    assert capsys.readouterr().err.startswith("fetching the archive: 7 of 2,000")
