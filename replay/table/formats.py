"""Writes rows as CSV or Parquet while they are produced. Both writers return the row count."""

from __future__ import annotations

import csv
import math
import re
from collections.abc import Callable, Iterator
from importlib.util import find_spec
from itertools import islice
from pathlib import Path
from typing import get_args, get_type_hints

from streams.errors import AskedWrongly
from streams.sanitize import sanitize

Rows = Iterator[tuple[object, ...]]
ROWS_PER_GROUP = 16_384
# Where the list separator is a semicolon, a spreadsheet starts a cell after it, also within quotes.
FORMULA_START = re.compile(r'(^|;)(?=[ "]*[-=+@－＝＋＠])')


def writer_for(path: Path) -> Callable[[Path, type, Rows], int]:
    """Chooses by suffix. Raises AskedWrongly for another suffix, or if pyarrow is missing."""
    suffix = path.suffix.lower()
    if suffix == ".csv":
        return write_csv
    if suffix != ".parquet":
        raise AskedWrongly(f"-o {path}: the name of a table must end in .csv or .parquet")
    if find_spec("pyarrow") is None:
        raise AskedWrongly('Parquet needs pyarrow; pip install "decodiloco[data]", or write a .csv')
    return write_parquet


def write_csv(path: Path, row_class: type, rows: Rows) -> int:
    """RFC 4180 in UTF-8, one line per row. No cell is a formula."""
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
    """Typed columns with unchanged values."""
    import pyarrow as pa
    from pyarrow.parquet import ParquetWriter

    types = {int: pa.int64(), float: pa.float64(), str: pa.string(), bool: pa.bool_()}
    schema = pa.schema(
        (name, types[next(iter(get_args(hint)), hint)])  # `int | None` is a column of int
        for name, hint in get_type_hints(row_class).items()
    )
    count = 0
    with path.open("wb") as file, ParquetWriter(file, schema, compression="zstd") as writer:
        while group := list(islice(rows, ROWS_PER_GROUP)):
            writer.write_batch(pa.record_batch(list(zip(*group, strict=True)), schema=schema))
            count += len(group)
    return count
