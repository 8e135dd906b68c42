"""Reading a tape by position, and folding from the nearest snapshot instead of the start."""

from __future__ import annotations

import shutil
from contextlib import closing
from dataclasses import replace
from functools import reduce
from pathlib import Path

import pytest
from blake3 import blake3

from decodiloco.connect.archive import encode_archive_segment
from decodiloco.errors import RulesUnknown
from decodiloco.process.progress import ignore_progress
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.snapshot import encode_state
from decodiloco.protocol.state import RunState
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.blobs import put_small
from decodiloco.store.keys import snapshot_key
from replay.errors import Differs, NotReached, TapeCorrupt
from replay.state.moment import Moment
from replay.state.rebuild import rebuild_state
from replay.state.rebuilt_state import FoldStart, StateAt
from replay.tape.file import TapeFileHeader, encode_header, read_tape_file
from replay.tape.file_reader import TapeFileReader
from replay.tape.file_writer import open_writer
from replay.tape.source import find_source
from streams.chain import Chain
from streams.codec import encode_envelope
from streams.errors import ChainBroken, Corrupt, SegmentCorrupt
from streams.events import FragmentMerged, SnapshotStored
from streams.framing import SEAL_BYTES, encode_record, encode_seal
from tests.support.builders import RUN, opened, round_opened, tape_of
from tests.support.forged_tapes import flip_byte, records_of, rewritten, store_path, write_tape
from tests.support.sample_run import SampleRun


def rebuilt(tape: Path, moment: Moment, from_start: bool = False) -> tuple[StateAt, list[str]]:
    notes: list[str] = []
    state = rebuild_state(find_source(tape), moment, ignore_progress, notes.append, from_start)
    state.close()
    return state, notes


def positions(run: SampleRun, kind: type) -> list[int]:
    return [each.position for each in run.tape if isinstance(each.event, kind)]


def state_before(run: SampleRun, position: int) -> RunState:
    return reduce(fold, run.tape[: position - 1], initial_state(run.opening))


def with_forged_snapshot(run, path, change, number=-1) -> tuple[Path, SnapshotStored]:
    """A tape that names, with a valid digest, a snapshot of a changed state."""
    stored = records_of(run, SnapshotStored)[number].event
    store = open_store((path / "store").as_uri())
    payload = encode_state(change(state_before(run, stored.position + 1)))
    manifest = put_small(
        store, lambda named: snapshot_key(run.name, stored.position, named), payload
    )
    forged = SnapshotStored(position=stored.position, manifest=manifest)
    tape = rewritten(
        run, path / "run.tape", lambda each: forged if each.event == stored else each.event
    )
    return tape, forged


@pytest.fixture
def copy(run: SampleRun, tmp_path: Path) -> Path:
    """A folder with the run's blobs, and no tape."""
    shutil.copytree(store_path(run), tmp_path / "copy" / "store")
    return tmp_path / "copy"


def test_every_position_has_the_same_state_from_a_snapshot_and_from_the_first_event(run, tape):
    named = positions(run, SnapshotStored)
    for position in range(1, len(run.tape) + 1):
        state, notes = rebuilt(tape, Moment(position))
        whole, _ = rebuilt(tape, Moment(position), from_start=True)

        assert (state._state, notes) == (whole._state, [])
        assert whole.begun == FoldStart()
        assert state.begun.named_at == max((each for each in named if each <= position), default=0)
        later = [each for each in positions(run, FragmentMerged) if each > position]
        if state.begun.snapshot and later:
            assert state.begun.agreed_at == later[0]


def test_steps_and_versions_are_found_without_a_fold(run, tape):
    with closing(TapeFileReader(tape)) as reader:
        for position in positions(run, FragmentMerged):
            merge = run.tape[position - 1].event
            version = Moment(fragment=merge.fragment, version=merge.version)
            assert Moment(step=merge.step).find_in(reader, 3) == position
            assert version.find_in(reader, 3) == position
        assert Moment(step=0).find_in(reader, 3) == 1
        assert Moment(fragment=1, version=0).find_in(reader, 3) == 1
        absent = (Moment(step=99), Moment(9999), Moment(fragment=9, version=1), Moment())
        assert {each.find_in(reader, 3) for each in absent} == {len(run.tape)}


def test_a_file_is_read_forwards_and_backwards_from_any_position(run, tape, monkeypatch):
    monkeypatch.setattr("replay.tape.file_reader.BLOCK_RECORDS", 4)
    monkeypatch.setattr("replay.tape.file_index.PIECE_BYTES", 1000)
    merges = positions(run, FragmentMerged)
    with closing(TapeFileReader(tape)) as reader:
        assert reader.last == len(run.tape)
        for after in (0, 3, 4, reader.last - 1, reader.last):
            assert list(reader.read(after)) == run.tape[after:]
        for upto in (0, merges[0], merges[-1] - 1, reader.last, reader.last + 9):
            found = [each.position for each in reader.read_backwards("fragment_merged", upto)]
            assert found == [each for each in reversed(merges) if each <= upto]


def archive_of(folder, tape, *segments):
    """A source that reads an archive of these (first, last) segments."""
    name = tape[0].event.run
    for first, last in segments:
        chain = Chain(name, first - 1, tape[first - 2].digest if first > 1 else b"")
        key, payload = encode_archive_segment(chain, tape[first - 1 : last])
        open_store(folder.as_uri()).put(key, [payload])
    return find_source(f"{folder.as_uri()}/{name}")


def test_an_archive_of_overlapping_segments_is_read_from_any_position(run, tmp_path):
    last = len(run.tape)
    segments = (1, 9), (5, 20), (10, 14), (15, 30), (31, last)
    reader = archive_of(tmp_path, run.tape, *segments).open_reader()

    assert reader.last == last
    assert [list(reader.read(after)) for after in (0, 11, last)] == [run.tape, run.tape[11:], []]
    merges = list(reader.read_backwards("fragment_merged", last))
    assert merges == records_of(run, FragmentMerged)[::-1]


def test_a_gap_in_an_archive_is_reported(run, tmp_path):
    reader = archive_of(tmp_path, run.tape, (1, 30), (40, 50)).open_reader()

    with pytest.raises(SegmentCorrupt, match="position 31 is in none of its segments"):
        list(reader.read(0))


def test_an_archive_ends_with_the_segment_that_reaches_farthest(tmp_path):
    """Of two archivers one may be behind, and begin its last segment after the other's."""
    tape = list(tape_of([opened(), *(round_opened(round=1 + n) for n in range(19))]))
    source = archive_of(tmp_path, tape, (1, 4), (5, 20), (8, 10), (11, 13))

    reader = source.open_reader()

    assert reader.last == 20
    assert list(reader.read(0)) == list(source.envelopes()) == tape


def test_reading_by_position_reports_any_damage_like_a_full_read(tmp_path):
    path = tmp_path / "run.tape"
    write_small_tape(path)
    whole = path.read_bytes()
    changes = [whole[:at] + bytes([whole[at] ^ 64]) + whole[at + 1 :] for at in range(len(whole))]
    cuts = [whole[:at] for at in range(0, len(whole), 5)]
    body, last = whole[:-SEAL_BYTES], whole[-SEAL_BYTES + 12 :][:32]
    resealed = [
        body + encode_seal(3, bytes(32), blake3(body)),
        body + encode_seal(2, last, blake3(body)),
        body[:-3] + encode_seal(3, last, blake3(body[:-3])),
        body + bytes(4) + encode_seal(4, last, blake3(body + bytes(4))),
    ]
    for changed in (*changes, *cuts, *resealed, whole + b"\0"):
        path.write_bytes(changed)
        with pytest.raises(Corrupt) as strict:
            list(read_tape_file(path))
        with pytest.raises(Corrupt) as by_position, closing(TapeFileReader(path)) as reader:
            next(reader.read(0))
        assert str(by_position.value) == str(strict.value)


@pytest.mark.parametrize("from_start", [False, True])
def test_a_sealed_tape_without_a_record_is_empty_and_not_broken(tmp_path, from_start):
    path = tmp_path / "run.tape"
    open_writer(path, TapeFileHeader(RUN, "memory://trial")).seal()

    with pytest.raises(NotReached, match="is empty"):
        rebuilt(path, Moment(), from_start)


def write_small_tape(path: Path) -> None:
    write_tape(path, tape_of([opened(), round_opened(), round_opened(round=1)]))


def test_forged_merges_in_a_sealed_file_never_give_a_wrong_state(copy, run):
    """The search for a step does not check the chain, so the fold must not trust its result."""
    merges = positions(run, FragmentMerged)
    snapshot = positions(run, SnapshotStored)[-1]  # later records stay intact
    for number in range(len(merges)):
        before = [each for each in merges[number:] if each < snapshot]
        tape = unchained(run, copy / f"{number}.tape", before)
        for step, position in enumerate(merges, 1):
            try:
                state, _ = rebuilt(tape, Moment(step=step))
            except Corrupt:
                continue
            assert (state.position, state.step) == (position, step)


@pytest.mark.parametrize("from_start", [False, True])
@pytest.mark.parametrize(
    ("change", "error"),
    [({"previous": bytes(32)}, ChainBroken), ({"fence": 1}, ChainBroken), ({}, RulesUnknown)],
)
def test_an_invalid_first_event_is_refused_wherever_the_fold_starts(
    copy, run, change, error, from_start
):
    path, first = copy / "run.tape", run.tape[0]
    event = first.event if change else first.event.model_copy(update={"rules": 8})
    body = encode_header(TapeFileHeader(run.name, run.store.url))
    body += encode_record(encode_envelope(replace(first, event=event, **change)))
    body += b"".join(encode_record(encode_envelope(each)) for each in run.tape[1:])
    path.write_bytes(body + encode_seal(len(run.tape), run.tape[-1].digest, blake3(body)))

    with pytest.raises(error):
        rebuilt(path, Moment(), from_start)


def unchained(run: SampleRun, path: Path, positions: list[int]) -> Path:
    """A sealed file in which these merges claim step 1, which breaks the chain."""
    payloads = [encode_envelope(each) for each in run.tape]
    for position in positions:
        record = run.tape[position - 1]
        event = record.event.model_copy(update={"step": 1})
        payloads[position - 1] = encode_envelope(replace(record, event=event))
    body = encode_header(TapeFileHeader(run.name, run.store.url))
    body += b"".join(map(encode_record, payloads))
    path.write_bytes(body + encode_seal(len(payloads), run.tape[-1].digest, blake3(body)))
    return path


def test_a_forged_snapshot_is_detected_by_the_next_merge(copy, run):
    def farther(state: RunState) -> RunState:
        return replace(state, inboxes={"home": (state.inboxes["home"][0], 99)})

    tape, stored = with_forged_snapshot(run, copy, farther, number=0)
    moment = Moment(positions(run, SnapshotStored)[0])

    with pytest.raises(Differs, match="replayed from the snapshot of position") as caught:
        rebuilt(tape, moment)
    assert str(stored.position) in str(caught.value)
    assert caught.value.key == snapshot_key(run.name, stored.position, stored.manifest)
    whole, _ = rebuilt(tape, moment, from_start=True)
    assert whole._state.learners == state_before(run, moment.position + 1).learners


def test_a_snapshot_of_another_chain_is_detected_by_the_next_event(copy, run):
    tape, stored = with_forged_snapshot(run, copy, lambda state: replace(state, digest=bytes(32)))

    with pytest.raises(Differs, match="digest of the record before") as caught:
        rebuilt(tape, Moment())
    assert caught.value.position == stored.position + 1


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda state: replace(state, run="other"), "it is of run other"),
        (lambda state: replace(state, position=7), "it is of position 7"),
    ],
)
def test_a_snapshot_of_another_run_or_position_is_skipped_with_a_note(copy, run, change, message):
    tape, stored = with_forged_snapshot(run, copy, change)

    state, notes = rebuilt(tape, Moment())

    assert state._state == rebuilt(tape, Moment(), from_start=True)[0]._state
    assert 0 < state.begun.snapshot < stored.position
    (note,) = notes
    assert message in note


def test_a_snapshot_by_other_rules_is_refused(copy, run):
    tape, _ = with_forged_snapshot(run, copy, lambda state: replace(state, rules=8))

    with pytest.raises(RulesUnknown, match="whose rules are 8"):
        rebuilt(tape, Moment())


def test_snapshots_that_are_gone_or_altered_are_noted_and_all_is_folded(copy, run):
    tape = run.save_tape(copy / "run.tape")
    stored = sorted((copy / "store").rglob("snapshot/*"))
    stored[0].unlink()
    for path in stored[1:]:
        flip_byte(path)

    state, notes = rebuilt(tape, Moment())

    assert state.begun == FoldStart()
    assert state._state == state_before(run, len(run.tape) + 1)
    assert len(notes) == len(stored)
    assert sum("is not in" in note for note in notes) == 1
    assert sum("does not match its digest" in note for note in notes) == len(stored) - 1


def test_a_file_truncated_while_it_is_read_is_reported(tmp_path):
    path = tmp_path / "run.tape"
    write_small_tape(path)
    reader = TapeFileReader(path)
    assert reader.last == 3
    path.write_bytes(path.read_bytes()[:100])

    with pytest.raises(TapeCorrupt, match="truncated while it was read"):
        list(reader.read(0))
    reader.close()


def test_the_command_prints_where_the_fold_started(replay, run, tape):
    snapshot = replay("state", tape, "--json").json()
    position = records_of(run, SnapshotStored)[-1].event.position

    assert snapshot.pop("snapshot") == position
    assert snapshot == replay("state", tape, "--from-start", "--json").json()
    assert f"replayed from the snapshot of position {position}" in replay("state", tape).stdout
    assert "replayed from the first event" in replay("state", tape, "--from-start").stdout


def test_a_moment_is_described():
    moment = (Moment(7), Moment(step=2), Moment(fragment=1, version=3), Moment())
    assert [each.description for each in moment] == [
        "position 7", "merge 2", "version 3 of fragment 1", "the end"
    ]  # fmt: skip
    assert [each.is_end for each in moment] == [False, False, False, True]


def test_the_start_of_a_fold_is_described():
    assert FoldStart().description == "replayed from the first event; the whole chain is checked"
    assert FoldStart().told == FoldStart().description, "a public alias"
    assert FoldStart(20, 24).description == (
        "replayed from the snapshot of position 20, named at position 24; no later merge confirms "
        "it"
    )
    assert FoldStart(20, 24, 31).description.endswith(
        "named at position 24; the merge at position 31 agrees"
    )
