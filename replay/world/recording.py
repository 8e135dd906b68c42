"""Tears a real tape file within a record, and lets the shipped writer continue it."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from replay.tape.file import TapeFileHeader, read_tape_file
from replay.tape.file_writer import open_writer
from streams.envelope import Envelope
from streams.errors import Failure

RECORDS_MAX = 200  # from the start of the tape
TORN_BYTES_MAX = 150  # less than any record has


def check_torn_recording(run: str, records: Sequence[Envelope], random: Random) -> str:
    """Returns what is wrong with the continued file, or "" if it has exactly these records."""
    records = records[:RECORDS_MAX]
    header = TapeFileHeader(run, "memory://world")
    with TemporaryDirectory(prefix="world-") as folder:
        path = Path(folder) / "run.tape"
        half = random.randrange(1, len(records) + 1)
        writer = open_writer(path, header)
        writer.append(records[:half])
        writer.close()
        whole = path.read_bytes()
        path.write_bytes(whole[: -random.randrange(1, TORN_BYTES_MAX)])
        try:
            writer = open_writer(path, header)
            writer.append(records[writer.chain.position :])
            writer.seal()
            again = [envelope.digest for envelope in read_tape_file(path)]
        except Failure as failure:
            return f"a torn recording cannot be continued: {failure}"
    same = again == [envelope.digest for envelope in records]
    return "" if same else f"{len(again)} records are read back; {len(records)} were written"
