"""The archive of a tape: segments, verification, and an archiver that resumes after a crash."""

import asyncio
import socket

import pytest
from blake3 import blake3
from hypothesis import given
from hypothesis import strategies as st

from decodiloco.connect import archiver
from decodiloco.connect.archive import (
    encode_archive_segment,
    find_archive_end,
    list_segments,
    read_archive,
    read_segment,
)
from decodiloco.connect.archiver import archive
from decodiloco.errors import StoreUnreachable
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.backends.open_store import open_store
from replay.errors import PlaceSilent, PlaceUnknown
from replay.tape.source import find_source, open_tape
from streams.chain import Chain
from streams.codec import encode_envelope
from streams.errors import ChainBroken, SegmentCorrupt
from streams.events import RunClosed
from streams.memory import MemoryTape
from streams.segment import RECORDS_MAX, decode_segment, encode_segment
from tests.support.builders import RUN, closed, opened, round_opened, tape_of
from tests.support.process_cluster import until

TAPE = tape_of([opened(), *(round_opened(round=number) for number in range(29))])
OTHER = tape_of([opened(), *(round_opened(round=number + 1) for number in range(29))])


@pytest.fixture
def store(monkeypatch):
    """An empty store; also shortens the archiver's waits."""
    monkeypatch.setattr(archiver, "ARCHIVE_POLL_SECONDS", 0.01)
    monkeypatch.setattr(archiver, "ARCHIVE_COMPLETE_SECONDS", 0.05)
    return MemoryStore("archive")


@pytest.fixture
def offline_store(tmp_path):
    """The store of a run folder in `tmp_path` whose NATS port refuses connections."""
    store = open_store((tmp_path / "store").as_uri())
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        here = f'nats = "nats://127.0.0.1:{reserved.getsockname()[1]}"\nstore = "{store.url}"\n'
        (tmp_path / "run.toml").write_text(f'[run]\nname = "{RUN}"\n[here]\n{here}')
        yield store


def end(tape, position):
    """The chain of a tape as far as a position."""
    return Chain(RUN, position, tape[position - 1].digest) if position else Chain(RUN)


def put(store, tape, first, last):
    """Archive a range of positions and return the segment's key."""
    key, payload = encode_archive_segment(end(tape, first - 1), list(tape[first - 1 : last]))
    store.put(key, [payload])
    return key


async def tape_with(tape):
    memory_tape = MemoryTape(RUN)
    for start in range(0, len(tape), 200):
        await memory_tape.append(tape[start : start + 200])
    return memory_tape


def archive_once(records, store):
    async def run():
        return await archive(await tape_with(records), store, asyncio.Event(), 0.0, once=True)

    return asyncio.run(run())


def digests(records):
    return [record.digest for record in records]


def test_a_segment_round_trips_with_the_bytes_of_the_tape():
    payload = encode_segment(end(TAPE, 4), TAPE[4:9])
    segment = decode_segment(payload, "x")

    assert all(encode_envelope(record) in payload for record in TAPE[4:9])
    assert (segment.before, segment.first, segment.last) == (end(TAPE, 4), 5, 9)
    assert digests(segment.records) == digests(TAPE[4:9])


def test_records_that_break_the_chain_are_refused():
    with pytest.raises(ChainBroken, match="position 5"):
        encode_segment(end(OTHER, 4), TAPE[4:9])
    with pytest.raises(ChainBroken, match="position 6"):
        encode_segment(end(TAPE, 4), [TAPE[4], TAPE[6]])


@given(st.data())
def test_any_byte_of_a_segment_that_is_changed_cut_or_added_is_noticed(data):
    whole = encode_segment(end(TAPE, 4), TAPE[4:7])
    offset = data.draw(st.integers(0, len(whole) - 1))
    how = data.draw(st.sampled_from(["flip", "cut", "add"]))
    if how == "flip":
        bad = bytearray(whole)
        bad[offset] ^= 1 << data.draw(st.integers(0, 7))
        changed = bytes(bad)
    else:
        changed = whole[:offset] if how == "cut" else whole[:offset] + b"\0" + whole[offset:]

    with pytest.raises(SegmentCorrupt, match="segment x"):
        decode_segment(changed, "x")


@given(st.binary(max_size=400))
def test_any_bytes_at_all_are_a_segment_or_a_typed_error(payload):
    whole = encode_segment(end(TAPE, 0), TAPE[:1])
    for bad in (payload, whole[:60] + payload):
        with pytest.raises(SegmentCorrupt):
            decode_segment(bad, "x")


@pytest.mark.parametrize(
    "ranges", [((1, 7), (8, 8), (9, 30)), ((1, 10), (1, 12), (5, 20), (13, 15), (21, 30))]
)
def test_adjacent_or_overlapping_segments_read_back_as_the_tape(store, ranges):
    for first, last in ranges:
        put(store, TAPE, first, last)

    assert digests(list(read_archive(store, RUN))) == digests(TAPE)
    assert find_archive_end(store, RUN) == end(TAPE, 30)


def test_an_empty_archive_holds_nothing(store):
    assert (list(read_archive(store, RUN)), find_archive_end(store, RUN)) == ([], Chain(RUN))


def test_a_gap_is_named(store):
    put(store, TAPE, 1, 10)
    key = put(store, TAPE, 14, 30)

    with pytest.raises(SegmentCorrupt, match=rf"a gap: positions 11 to 13 .* {key}"):
        list(read_archive(store, RUN))


@pytest.mark.parametrize(("first", "position"), [(11, 10), (9, 8), (2, 2)])
def test_a_fork_is_named(store, first, position):
    put(store, TAPE, 1, 10)
    key = put(store, OTHER, first, 12)

    with pytest.raises(SegmentCorrupt, match=rf"forks: segment {key} .* position {position} "):
        list(read_archive(store, RUN))


def test_an_altered_segment_is_detected_even_with_a_valid_seal(store):
    key = put(store, TAPE, 1, 10)
    other = encode_segment(end(OTHER, 0), OTHER[:10])
    blobs = MemoryStore("altered-too")
    blobs.put(key, [other])

    with pytest.raises(SegmentCorrupt, match=rf"segment {key} was altered"):
        list(read_archive(blobs, RUN))


def test_a_segment_under_another_position_or_run_is_refused(store):
    payload = encode_segment(end(TAPE, 10), TAPE[10:20])
    mark = blake3(payload).hexdigest()[:16]
    store.put(f"{RUN}/archive/1-{mark}", [payload])

    with pytest.raises(SegmentCorrupt, match="holds run trial from position 11"):
        read_segment(store, RUN, list_segments(store, RUN)[0])


@pytest.mark.parametrize("name", ["x", "01-0123456789abcdef", "5-0123", "notes/5-0123456789abcdef"])
def test_an_invalid_key_in_the_archive_is_reported(store, name):
    store.put(f"{RUN}/archive/{name}", [b"?"])

    with pytest.raises(SegmentCorrupt, match=name):
        list_segments(store, RUN)


def test_an_archiver_resumes_at_the_end_of_the_archive(store):
    results = [archive_once(TAPE[:last], store) for last in (12, 12, 30)]

    assert [result.position for result in results] == [12, 12, 30]
    assert [result.event_count for result in results] == [12, 0, 18]
    assert [name.first_position for name in list_segments(store, RUN)] == [1, 13]
    assert digests(read_archive(store, RUN)) == digests(TAPE)


def test_a_long_tape_is_split_into_segments(store):
    tape = tape_of([opened(), *(round_opened(round=number) for number in range(RECORDS_MAX + 4))])

    result = archive_once(tape, store)

    assert (result.event_count, result.segment_count) == (len(tape), 2)
    assert [name.first_position for name in list_segments(store, RUN)] == [1, RECORDS_MAX + 1]


class LostReplyStore(MemoryStore):
    """A store whose first put succeeds but reports a timeout."""

    lost = False

    def put(self, key, parts):
        super().put(key, parts)
        if not self.lost:
            self.lost = True
            raise StoreUnreachable("no answer in time")


def test_a_put_whose_answer_is_lost_leaves_no_second_segment(monkeypatch):
    monkeypatch.setattr(archiver, "ARCHIVE_POLL_SECONDS", 0.01)

    async def scenario():
        store, tape, stop = LostReplyStore("losing"), await tape_with(TAPE[:12]), asyncio.Event()
        archiving = asyncio.create_task(archive(tape, store, stop, 0.0))
        async with asyncio.timeout(20):
            await until(lambda: store.lost, "the first answer is lost")
            await tape.append(list(TAPE[12:]))
            stop.set()
            result = await archiving

        assert result.position == 30
        assert [name.first_position for name in list_segments(store, RUN)] == [1, 13]

    asyncio.run(scenario())


def test_the_archiver_flushes_by_age_and_exits_when_the_run_closes(store):
    async def scenario():
        whole = tape_of([opened(), round_opened(), closed()])
        tape = await tape_with(whole[:1])
        archiving = asyncio.create_task(archive(tape, store, asyncio.Event(), 0.02))
        async with asyncio.timeout(20):
            await until(lambda: find_archive_end(store, RUN).position > 0, "an event is archived")
            await tape.append(whole[1:])
            result = await archiving

        assert isinstance(whole[-1].event, RunClosed)
        assert result.position == 3

    asyncio.run(scenario())


def test_the_archive_of_another_tape_is_not_continued(store):
    put(store, OTHER, 1, 10)
    for tape, message in ((TAPE, "recreated or altered"), (OTHER[:9], "lost acknowledged")):
        with pytest.raises(ChainBroken, match=f"position 10.*{message}"):
            archive_once(tape, store)
    assert len(list_segments(store, RUN)) == 1


@pytest.mark.long
def test_replay_falls_back_to_the_archive(offline_store, tmp_path):
    put(offline_store, TAPE, 1, 12), put(offline_store, TAPE, 13, 30)

    for source in (f"{offline_store.url}/{RUN}", tmp_path, tmp_path / "run.toml"):
        assert digests(open_tape(source)) == digests(TAPE)
    note = find_source(tmp_path).note
    assert "no server answers" in note
    assert note.endswith(f"reading its archive in {offline_store.url}")
    with pytest.raises(PlaceUnknown, match="no archive of a run other"):
        find_source(f"{offline_store.url}/other")


@pytest.mark.long
def test_a_missing_run_lists_every_source_tried(offline_store, tmp_path):
    with pytest.raises(PlaceSilent, match=r"no server answers .* no .*run.tape either, and no arc"):
        find_source(tmp_path)
