"""A tape that is behind its store is refused, and no other."""

import asyncio
from dataclasses import replace

import pytest

from decodiloco.connect import archiver
from decodiloco.connect.archive import find_archive_end, read_archive
from decodiloco.connect.archiver import Archiver, archive
from decodiloco.connect.tape_check import check_tape
from decodiloco.connect.tape_evidence import TapeEnd, find_evidence
from decodiloco.errors import BlobMissing, TapeBehind, TapeLost
from decodiloco.operate.give_up import give_up_lost_events
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.syncer.service import run_syncer
from streams.codec import make_envelope
from streams.errors import ChainBroken, UsageError
from streams.events import EventsGivenUp, RoundOpened
from streams.memory import MemoryTape
from streams.tape import BATCH_MAX
from tests.contract.ports import new_run
from tests.support.builders import round_opened
from tests.support.sample_run import SampleRun
from tests.support.scripted_run import config_of, memory_backends


class WatchedRun(SampleRun):
    """Looks for evidence before each event, when the event's blobs are already stored."""

    def _put(self, draft):
        end = TapeEnd(self.state.position, self.state.next_round - 1)
        assert not find_evidence(self.store, self.name, end, True).is_beyond(end)
        super()._put(draft)


@pytest.fixture
def run(monkeypatch):
    monkeypatch.setattr("decodiloco.connect.tape_check.TAPE_RECHECK_SECONDS", 0.0)
    monkeypatch.setattr(archiver, "ARCHIVE_POLL_SECONDS", 0.01)
    name = new_run()
    return WatchedRun(memory_backends(name).store, name=name).play()


async def copy_of(run, length):
    backends = replace(memory_backends(run.name), store=run.store)
    for record in run.tape[:length]:
        await backends.tape.append([record])
    return backends


async def archive_all(backends):
    await archive(backends.tape, backends.store, asyncio.Event(), 0.0, once=True)


async def copy_archive(run, length):
    """Archives the first events, as an archiver did when they were the whole tape."""
    end = find_archive_end(run.store, run.name)
    running = Archiver((await copy_of(run, length)).tape, run.store, end)
    await running.archive_pending(length - end.position)


def config_for(run):
    return config_of(run.name).model_copy(update={"run": run.opening.run})


def round_positions(run):
    return [record.position for record in run.tape if isinstance(record.event, RoundOpened)]


async def test_without_an_archive_every_copy_that_lacks_a_merged_round_is_refused(run):
    positions = round_positions(run)
    for position in positions:
        with pytest.raises(
            TapeBehind, match=rf"position {position - 1} .*round {len(positions)}\."
        ):
            await check_tape(await copy_of(run, position - 1))
    await check_tape(await copy_of(run, len(run.tape)))


async def test_with_an_archive_a_syncer_notices_one_lost_event_and_writes_nothing(run):
    last = len(run.tape)
    await archive_all(await copy_of(run, last))
    old = await copy_of(run, last - 1)

    with pytest.raises(TapeBehind, match=rf"position {last - 1} .*position {last}\..*--replace"):
        await run_syncer(config_for(run), "s", old)
    assert await old.tape.last() == last - 1


@pytest.mark.parametrize("length", [0, 10])
async def test_a_tape_that_grows_during_the_check_passes(run, length):
    class GrowingTape(MemoryTape):
        async def last(self):
            last = await super().last()
            for record in run.tape[last : last + len(run.tape) // 3]:
                await self.append([record])
            return last

    tape = GrowingTape(run.name)
    for record in run.tape[:length]:
        await tape.append([record])
    await check_tape(replace(await copy_of(run, 0), tape=tape))


async def test_an_empty_tape_is_refused_and_cannot_be_continued(run):
    with pytest.raises(TapeLost, match="holds a run of that name"):
        await give_up_lost_events(config_for(run), await copy_of(run, 0))


async def test_giving_up_is_recorded_once_and_a_second_loss_is_noticed(run):
    positions, last = round_positions(run), len(run.tape)
    for length in (5, positions[3], last):
        await copy_archive(run, length)
    old = await copy_of(run, positions[1])

    for _ in range(2):
        await give_up_lost_events(config_for(run), old)

    records = await old.tape.read(0)
    assert [record.event for record in records[positions[1] + 1 :]] == [
        EventsGivenUp(position=positions[1], lost_position=last, lost_round=len(positions))
    ]
    assert len(run.store.keys(f"{run.name}/given-up/")) == 2
    for may_read in (False, True):
        await check_tape(old, may_read)
    with pytest.raises(TapeBehind):
        await check_tape(await copy_of(run, positions[1]))
    await archive_all(old)
    assert list(read_archive(run.store, run.name)) == records
    run.store.put(f"{run.name}/report/3-{'0' * 16}", [b"round 3, merged again"])
    with pytest.raises(TapeBehind, match=r"reached round 3\."):
        await check_tape(old, may_read_archive=True)


async def test_nothing_is_given_up_for_a_whole_tape_or_a_copy_below_the_horizon(run):
    with pytest.raises(UsageError, match="nothing to give up"):
        await give_up_lost_events(config_for(run), await copy_of(run, len(run.tape)))
    for key in run.store.keys(f"{run.name}/"):
        if key.rpartition("/")[2].startswith(("1-", "2-", "3-", "4-")):
            run.store.delete(key)
    old = await copy_of(run, round_positions(run)[1])

    with pytest.raises(BlobMissing, match="deleted by retention"):
        await give_up_lost_events(config_for(run), old)
    assert await old.tape.last() == round_positions(run)[1]


class SwappedTape:
    """A server whose data can be replaced under a reader. It first answers from `stale` copies."""

    def __init__(self, tape):
        self.run, self.tape, self.stale = tape.run, tape, []

    async def last(self):
        return await (self.stale.pop() if self.stale else self.tape).last()

    async def read(self, after, limit=BATCH_MAX):
        return await self.tape.read(after, limit)


async def archiver_at(run, archived, seen):
    """An archiver that has stored and seen so many events, its tape, and a store of no evidence."""
    tape, store = SwappedTape((await copy_of(run, archived)).tape), MemoryStore(new_run())
    running = await Archiver.open(tape, store)
    await running.archive_pending(await running.count_pending())
    tape.tape = (await copy_of(run, seen)).tape
    assert await running.count_pending() == seen - archived
    return running, tape, store


@pytest.mark.parametrize("archived", [0, 5])
async def test_an_archiver_refuses_to_start_on_an_old_copy_that_reaches_the_archive(run, archived):
    await copy_archive(run, archived)
    before = run.store.keys(f"{run.name}/archive/")

    with pytest.raises(TapeBehind, match="the tape is an old copy"):
        await archive_all(await copy_of(run, round_positions(run)[1]))

    assert run.store.keys(f"{run.name}/archive/") == before


@pytest.mark.parametrize("archived", [0, 5])
async def test_a_running_archiver_notices_the_loss_of_an_event_that_it_only_saw(run, archived):
    running, tape, _ = await archiver_at(run, archived, seen=9)

    tape.tape = (await copy_of(run, 8)).tape

    with pytest.raises(ChainBroken, match=r"position 9.*lost acknowledged"):
        await running.count_pending()


async def test_a_running_archiver_notices_an_old_copy_that_has_grown_again(run):
    running, tape, _ = await archiver_at(run, archived=5, seen=9)

    tape.tape, previous = (await copy_of(run, 7)).tape, run.tape[6]
    for position in range(8, 12):
        previous = make_envelope(position, previous.digest, 1, "s", None, 0.0, round_opened())
        await tape.tape.append([previous])

    with pytest.raises(ChainBroken, match=r"position 9.*recreated or altered"):
        await running.count_pending()


async def test_an_archiver_that_was_cut_off_asks_the_store_what_it_missed(run, monkeypatch):
    monkeypatch.setattr("decodiloco.connect.tape_check.GAP_LOOKS", 0)
    running, tape, store = await archiver_at(run, archived=5, seen=9)
    store.put(f"{run.name}/report/3-{'0' * 16}", [b"merged while the archiver was away"])

    with pytest.raises(TapeBehind, match=r"position 9 .*reached round 3"):
        await running.count_pending()
    tape.tape = (await copy_of(run, len(run.tape))).tape
    assert await running.count_pending() == len(run.tape) - 5


async def test_an_archiver_bears_stale_answers(run):
    running, tape, _ = await archiver_at(run, archived=5, seen=9)

    tape.stale = [(await copy_of(run, 6)).tape] * (archiver.END_READS_MAX - 1)

    assert await running.count_pending() == 4


async def test_an_archiver_bears_a_mirror_that_lags(run):
    mirror = await copy_of(run, 5)

    result = await archive(mirror.tape, run.store, asyncio.Event(), 0.0, once=True, is_mirror=True)

    assert result.position == 5


async def test_an_archiver_bears_a_mirror_that_falls_back_and_catches_up(run):
    running, tape, _ = await archiver_at(run, archived=5, seen=9)
    running._is_mirror = True

    tape.stale = [(await copy_of(run, 6)).tape] * 2 * archiver.END_READS_MAX

    assert await running.count_pending() == 1
