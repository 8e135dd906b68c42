"""Reads a tape, and for norms its store, and writes CSV, Parquet or a trace while it reads."""

from __future__ import annotations

import csv
import gzip
import math
import re
from collections.abc import Callable, Iterator
from contextlib import closing
from importlib.util import find_spec
from itertools import islice
from pathlib import Path
from typing import get_args, get_type_hints

from decodiloco.errors import BlobMissing
from replay.errors import NotReached
from replay.tables import rows
from replay.tables.norms import ContributionNorm, read_norms
from replay.tables.trace import trace_entries
from replay.tape.output_file import output_file
from replay.tape.source import SinglePass
from streams.errors import UsageError
from streams.events import FragmentMerged, RunOpened
from streams.json_text import to_json
from streams.sanitize import sanitize

Rows = Iterator[tuple[object, ...]]
ROWS_PER_GROUP = 16_384
# Where the list separator is a semicolon, a spreadsheet starts a cell after it, also within quotes.
FORMULA_START = re.compile(r'(^|;)(?=[ "]*[-=+@－＝＋＠])')

ENTRIES_PER_LINE = 256
# Some viewers paste the file into a <script> element, which no text may end. Nothing else is
# escaped without need, since Perfetto shows some escapes literally.
SCRIPT_END = re.compile(r"<(?=/script|!--)", re.IGNORECASE)


def write_table(tape: SinglePass, what: str, path: Path, with_norms: bool) -> int:
    """Writes the table `what` as CSV or Parquet, by the path's suffix. Returns its row count."""
    write = writer_for(path)
    offers = _offers_with_norms(tape) if with_norms else rows.offer_rows(tape, None)
    tables: dict[str, tuple[type, Rows]] = {  # generators: only the chosen one reads the tape
        "merges": (rows.MergeRow, rows.merge_rows(tape)),
        "offers": (rows.OfferRow, offers),
        "learners": (rows.IncarnationRow, rows.incarnation_rows(tape)),
        "evaluations": (rows.EvaluationRow, rows.evaluation_rows(tape)),
    }
    row_class, table_rows = tables[what]
    with output_file(path, "table") as temporary:
        return write(temporary, row_class, table_rows)


def _offers_with_norms(tape: SinglePass) -> Iterator[rows.OfferRow]:
    """The offer rows with norms from the store. A note names the merges whose report is gone."""
    envelopes = iter(tape)
    first = next(envelopes, None)
    if first is None:
        return
    assert isinstance(first.event, RunOpened)
    missing: list[int] = []
    with closing(tape.source.open_store(first.event)) as store:

        def norms_of(merge: FragmentMerged) -> dict[int, ContributionNorm]:
            try:
                return read_norms(store, tape.source.run, merge)
            except BlobMissing:
                missing.append(merge.step)
                return {}

        yield from rows.offer_rows(envelopes, norms_of)
    if missing:
        tape.notify(
            f"merges without norms: {len(missing)}, from {missing[0]} to {missing[-1]}. Their "
            f"reports are not in {store.url}; retention deletes old ones"
        )


def writer_for(path: Path) -> Callable[[Path, type, Rows], int]:
    """The table writer for a path's suffix. Raises UsageError for another, or without pyarrow."""
    suffix = path.suffix.lower()
    if suffix == ".csv":
        return write_csv
    if suffix != ".parquet":
        raise UsageError(f"-o {path}: the name of a table must end in .csv or .parquet")
    if find_spec("pyarrow") is None:
        raise UsageError('Parquet needs pyarrow; pip install "decodiloco[data]", or write a .csv')
    return write_parquet


def write_csv(path: Path, row_class: type, rows: Rows) -> int:
    """Writes RFC 4180 CSV in UTF-8, and returns the number of rows.

    The fields of `row_class` are the heading. Text is escaped so that no spreadsheet takes it for a
    formula.
    """
    count = 0
    with path.open("w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file, quoting=csv.QUOTE_NONNUMERIC)
        writer.writerow(get_type_hints(row_class))
        for row in rows:
            writer.writerow(map(_csv_cell, row))
            count += 1
    return count


def _csv_cell(value: object) -> object:
    if isinstance(value, str):
        return FORMULA_START.sub(r"\1'", sanitize(value))
    if isinstance(value, float) and not math.isfinite(value):
        return None  # "-inf" would be a formula
    return value


def write_parquet(path: Path, row_class: type, rows: Rows) -> int:
    """Writes typed columns with unchanged values. Returns the number of rows."""
    import pyarrow as pa
    from pyarrow.parquet import ParquetWriter

    types = {int: pa.int64(), float: pa.float64(), str: pa.string(), bool: pa.bool_()}
    columns = []
    for name, hint in get_type_hints(row_class).items():
        value_type, *_ = get_args(hint) or (hint,)  # `int | None` is a column of int
        columns.append((name, types[value_type]))
    schema = pa.schema(columns)
    count = 0
    with path.open("wb") as file, ParquetWriter(file, schema, compression="zstd") as writer:
        while group := list(islice(rows, ROWS_PER_GROUP)):
            writer.write_batch(pa.record_batch(list(zip(*group, strict=True)), schema=schema))
            count += len(group)
    return count


def write_trace(tape: SinglePass, path: Path, first: int, last: int | None) -> int:
    """Writes the positions `first` to `last` as a trace, and returns the number of entries.

    Raises NotReached if the tape ends before `first`.
    """
    entries = trace_entries(islice(tape, last), first)
    count = 0
    with (
        output_file(path, "trace") as temporary,
        gzip.open(temporary, "wb", compresslevel=3)
        if path.suffix == ".gz"
        else temporary.open("wb") as file,
    ):
        file.write(b'{"traceEvents":[\n')
        while line := list(islice(entries, ENTRIES_PER_LINE)):
            text = to_json(line, separators=(",", ":"), ensure_ascii=False)[1:-1]  # no brackets
            # A viewer may paste this into a script element, so a `<` that could end it is escaped.
            file.write((b",\n" if count else b"") + SCRIPT_END.sub(r"\\u003c", text).encode())
            count += len(line)
        file.write(b"\n]}\n")
        if first > max(1, tape.position):
            raise NotReached(
                f"--from {first}: the tape of run {tape.source.run} ends at {tape.position}"
            )
    return count
