"""Writes a trace file while the tape is read."""

from __future__ import annotations

import gzip
import re
from itertools import islice
from pathlib import Path

from replay.errors import NotReached
from replay.output_file import output_file
from replay.tape.single_pass import SinglePass
from replay.trace.timeline import trace_entries
from streams.json_text import to_json

ENTRIES_PER_LINE = 256
# Some viewers paste the file into a <script> element, which no text may end. Nothing else is
# escaped without need, since Perfetto shows some escapes literally.
SCRIPT_END = re.compile(r"<(?=/script|!--)", re.IGNORECASE)


def write_trace(tape: SinglePass, path: Path, first: int, last: int | None) -> int:
    """Returns the number of entries. Raises NotReached if the tape ends before `first`."""
    entries, count = trace_entries(islice(tape, last), first), 0
    with (
        output_file(path, "trace") as temporary,
        gzip.open(temporary, "wb", 3) if path.suffix == ".gz" else temporary.open("wb") as file,
    ):
        file.write(b'{"traceEvents":[\n')
        while line := list(islice(entries, ENTRIES_PER_LINE)):
            text = to_json(line, separators=(",", ":"), ensure_ascii=False)[1:-1]
            file.write((b",\n" if count else b"") + SCRIPT_END.sub(r"\\u003c", text).encode())
            count += len(line)
        file.write(b"\n]}\n")
        if first > max(1, tape.position):
            raise NotReached(
                f"--from {first}: the tape of run {tape.source.run} ends at {tape.position}"
            )
    return count
