"""Tape files: any damage is detected, and a writer continues after a crash."""

from __future__ import annotations

import itertools
import os
import resource
from pathlib import Path

import pytest

from replay.errors import PlaceUnknown, TapeCorrupt, TapeFileBusy, Unwritable
from replay.tape.file import (
    MAGIC,
    UNHASHED_PIECES_MAX,
    TapeFileHeader,
    encode_header,
    read_header,
    read_tape_file,
)
from replay.tape.file_writer import open_writer
from streams.codec import decode_envelope, encode_envelope
from streams.envelope import Envelope
from streams.errors import ChainBroken, Corrupt
from streams.framing import LENGTH, SEAL_BYTES, encode_record
from tests.support.builders import RUN, joined, offered, one_of_each, opened, tape_of

HEADER = TapeFileHeader(RUN, "file:///somewhere/store")
SMALL = tape_of((opened(), joined(), offered()))


def written(path: Path, tape: tuple[Envelope, ...] = SMALL) -> Path:
    writer = open_writer(path, HEADER)
    writer.append(tape)
    writer.seal()
    return path


@pytest.fixture
def path(tmp_path):
    """A sealed file of SMALL."""
    return written(tmp_path / "run.tape")


def parts_of(tape: tuple[Envelope, ...], whole: bytes) -> tuple[bytes, list[bytes], bytes]:
    """Header, records and seal of a file."""
    records = [encode_record(encode_envelope(envelope)) for envelope in tape]
    return encode_header(HEADER), records, whole[-SEAL_BYTES:]


def test_a_written_tape_is_read_back(tmp_path):
    tape = tape_of(one_of_each())

    path = written(tmp_path / "run.tape", tape)

    assert tuple(read_tape_file(path)) == tape
    assert [each.digest for each in read_tape_file(path)] == [each.digest for each in tape]
    assert read_header(path) == HEADER


def test_the_same_tape_gives_the_same_bytes_however_it_was_written(tmp_path):
    tape = tape_of(one_of_each())
    at_once = written(tmp_path / "at_once.tape", tape)

    for number in range(len(tape)):
        written(tmp_path / "piecewise.tape", tape[number : number + 1])

    assert (tmp_path / "piecewise.tape").read_bytes() == at_once.read_bytes()


def test_a_tape_longer_than_one_hash_batch_is_continued_and_read_back(tmp_path):
    at_once = UNHASHED_PIECES_MAX // 2  # a record is two pieces, the first of them its length
    offers = (offered(said=number) for number in range(1, 2 * at_once + 7))
    tape = tape_of([opened(), joined(), *offers])
    path = written(tmp_path / "run.tape", tape[: at_once + 3])

    written(path, tape[at_once + 3 :])

    assert tuple(read_tape_file(path)) == tape


def test_any_changed_byte_is_corrupt(path):
    whole = path.read_bytes()

    for at in range(len(whole)):
        path.write_bytes(whole[:at] + bytes([whole[at] ^ 0x01]) + whole[at + 1 :])
        with pytest.raises(Corrupt):
            tuple(read_tape_file(path))


def test_a_changed_byte_names_its_record_or_the_next(path):
    whole = path.read_bytes()
    header, records, _ = parts_of(SMALL, whole)
    start = len(header) + len(records[0])

    for at in range(start, start + len(records[1])):
        path.write_bytes(whole[:at] + bytes([whole[at] ^ 0x10]) + whole[at + 1 :])
        with pytest.raises(Corrupt, match=r"position [23]\b"):
            tuple(read_tape_file(path))


def test_a_file_cut_anywhere_is_corrupt(path):
    whole = path.read_bytes()

    for length in range(len(whole)):
        path.write_bytes(whole[:length])
        with pytest.raises(TapeCorrupt):
            tuple(read_tape_file(path))


@pytest.mark.parametrize("removed", range(len(SMALL)))
def test_a_removed_record_is_named(path, removed):
    header, records, seal = parts_of(SMALL, path.read_bytes())

    path.write_bytes(header + b"".join(records[:removed] + records[removed + 1 :]) + seal)

    with pytest.raises(Corrupt, match=f"position {removed + 1}"):
        tuple(read_tape_file(path))


@pytest.mark.parametrize(("one", "other"), [(0, 1), (0, 2), (1, 2)])
def test_swapped_records_are_named(path, one, other):
    header, records, seal = parts_of(SMALL, path.read_bytes())

    records[one], records[other] = records[other], records[one]
    path.write_bytes(header + b"".join(records) + seal)

    with pytest.raises(ChainBroken, match=f"position {one + 1}"):
        tuple(read_tape_file(path))


def test_the_error_for_an_unsealed_file_explains_how_to_continue(tmp_path):
    writer = open_writer(tmp_path / "run.tape", HEADER)
    writer.append(SMALL)
    writer.close()

    with pytest.raises(TapeCorrupt, match=r"position 4: .*without a seal.*replay record"):
        tuple(read_tape_file(tmp_path / "run.tape"))


def test_bytes_after_the_seal_are_corrupt(path):
    path.write_bytes(path.read_bytes() + b"\0")

    with pytest.raises(TapeCorrupt, match="after the seal"):
        tuple(read_tape_file(path))


def test_another_runs_header_does_not_fit_the_chain(path):
    _, records, seal = parts_of(SMALL, path.read_bytes())
    path.write_bytes(
        encode_header(TapeFileHeader("other", HEADER.store)) + b"".join(records) + seal
    )

    with pytest.raises(ChainBroken, match="position 1"):
        tuple(read_tape_file(path))


def test_another_store_in_the_header_does_not_fit_the_seal(path):
    _, records, seal = parts_of(SMALL, path.read_bytes())
    path.write_bytes(
        encode_header(TapeFileHeader(RUN, "file:///elsewhere")) + b"".join(records) + seal
    )

    with pytest.raises(TapeCorrupt, match="seal"):
        tuple(read_tape_file(path))


def test_a_later_version_is_refused_by_its_number(tmp_path):
    path = tmp_path / "run.tape"
    path.write_bytes(MAGIC + b"\x00\x02" + bytes(4))

    with pytest.raises(TapeCorrupt, match="version 2; this build reads 1"):
        read_header(path)


def test_a_missing_file_is_reported(tmp_path):
    with pytest.raises(PlaceUnknown, match="No such file"):
        tuple(read_tape_file(tmp_path / "none.tape"))


def test_a_torn_tail_is_cut_back_to_the_last_whole_record(tmp_path):
    path = tmp_path / "run.tape"
    sealed = written(path).read_bytes()
    header, records, _ = parts_of(SMALL, sealed)
    bounds = [len(header), *itertools.accumulate(map(len, records), initial=len(header))][1:]

    for length in range(len(header), len(sealed), 3):
        path.write_bytes(sealed[:length])
        writer = open_writer(path, HEADER)
        there = writer.chain.position
        assert there == sum(bound <= length for bound in bounds[1:])
        assert writer.torn_bytes == length - bounds[there]
        writer.append(SMALL[there:])
        writer.seal()
        assert path.read_bytes() == sealed


def test_zeros_left_by_a_power_loss_are_a_torn_tail(tmp_path):
    path = tmp_path / "run.tape"
    sealed = written(path).read_bytes()
    path.write_bytes(sealed[:-SEAL_BYTES] + bytes(5000))

    writer = open_writer(path, HEADER)

    assert (writer.chain.position, writer.torn_bytes) == (3, 5000)
    writer.seal()
    assert path.read_bytes() == sealed


def test_a_file_that_is_only_opened_stays_as_it_is(path):
    whole = path.read_bytes()

    open_writer(path, HEADER).close()
    assert path.read_bytes() == whole
    open_writer(path, HEADER).seal()
    assert path.read_bytes() == whole


def test_a_record_that_does_not_follow_is_never_written(tmp_path):
    path = written(tmp_path / "run.tape", SMALL[:1])
    whole = path.read_bytes()
    writer = open_writer(path, HEADER)

    with pytest.raises(ChainBroken, match="position 2"):
        writer.append(SMALL[2:])

    writer.close()
    assert path.read_bytes() == whole


def test_a_corrupt_file_is_not_continued(path):
    whole = bytearray(path.read_bytes())
    whole[len(encode_header(HEADER)) + 60] ^= 1
    path.write_bytes(whole)

    with pytest.raises(Corrupt):
        open_writer(path, HEADER)
    assert path.read_bytes() == bytes(whole)


@pytest.mark.parametrize("cut_bytes", [0, SEAL_BYTES])
def test_no_changed_byte_of_a_confirmed_record_is_continued(path, cut_bytes):
    whole = path.read_bytes()
    header, records, _ = parts_of(SMALL, whole)
    whole = whole[: len(whole) - cut_bytes]

    for at in range(len(header) + LENGTH.size, len(header) + len(records[0])):
        path.write_bytes(whole[:at] + bytes([whole[at] ^ 0x01]) + whole[at + 1 :])
        with pytest.raises(Corrupt):
            open_writer(path, HEADER)


@pytest.mark.parametrize(("cut_bytes", "decoded_count"), [(0, 0), (SEAL_BYTES, 1)])
def test_a_file_is_continued_without_decoding_its_history(
    tmp_path, monkeypatch, cut_bytes, decoded_count
):
    tape = tape_of(one_of_each())
    path = written(tmp_path / "run.tape", tape[:-1])
    os.truncate(path, path.stat().st_size - cut_bytes)
    decoded = []
    monkeypatch.setattr(
        "replay.tape.file.decode_envelope",
        lambda data: decoded.append(data) or decode_envelope(data),
    )

    written(path, tape[-1:])

    assert len(decoded) == decoded_count
    assert tuple(read_tape_file(path)) == tape


def test_one_process_at_a_time_records_into_a_file(tmp_path):
    writer = open_writer(tmp_path / "run.tape", HEADER)

    with pytest.raises(TapeFileBusy, match="another process"):
        open_writer(tmp_path / "run.tape", HEADER)

    writer.close()
    open_writer(tmp_path / "run.tape", HEADER).close()


def test_a_missing_folder_is_reported_at_once(tmp_path):
    with pytest.raises(Unwritable, match="No such file or directory"):
        open_writer(tmp_path / "none" / "run.tape", HEADER)


def test_closing_on_a_full_disk_names_the_file_and_releases_it(tmp_path):
    path = tmp_path / "run.tape"
    writer = open_writer(path, HEADER)
    writer.append(SMALL)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)

    resource.setrlimit(resource.RLIMIT_FSIZE, (path.stat().st_size, limits[1]))
    try:
        with pytest.raises(Unwritable, match=r"run\.tape: File too large"):
            writer.close()
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)

    assert written(path).read_bytes() == written(tmp_path / "other.tape").read_bytes()
