"""Parses CSV, TSV and Parquet tables into records. Nothing here opens a file."""

from __future__ import annotations

import csv
import json
import re
from collections.abc import Iterator
from itertools import chain, islice
from typing import Any

from decodiloco.training.text.forms import UNREAD, RecordFormat
from decodiloco.training.text.records import (
    ANY_FIELD,
    RECORD_CHARACTERS_MAX,
    TURN_KEYS,
    NotText,
    Record,
    decoded,
)
from streams.sanitize import sanitize

TITLE_LINES_MAX = 20
PARQUET_BATCH_ROWS = 256


def table_rows(lines: Iterator[str], form: RecordFormat) -> Iterator[tuple[int, Record]]:
    """The rows of a CSV or TSV file below its header, each with the number of its first line."""
    csv.field_size_limit(max(csv.field_size_limit(), RECORD_CHARACTERS_MAX))
    head = list(islice(lines, TITLE_LINES_MAX))
    if not "".join(head).strip():
        return
    above, delimiter, names = _find_header(head, form)
    if twice := [name for name in sorted(form.keys) if names.count(name) > 1]:
        raise NotText(f"two columns are named {twice[0]!r}; rename one")
    # Completions may begin with a space on purpose; a space in the header or before a quote is not.
    header, *typed = csv.reader(head[above - 1 :], delimiter=delimiter)
    quoted = re.compile(rf' "([^"]|"")*"({re.escape(delimiter)}|$)')
    is_spaced = form.columns is not None and (
        any(cell[:1] == " " for cell in header[1:])
        or any(
            quoted.match(delimiter.join(row[at:])) for row in typed for at in range(1, len(names))
        )
    )
    rest = chain(head[above:], lines)
    rows = csv.reader(rest, delimiter=delimiter, strict=True, skipinitialspace=is_spaced)
    line, advice = above + 1, 'put cells in "quotes", and double the quotes within them'
    try:
        for cells in rows:
            if "".join(cells).strip():
                if len(cells) < len(names) or "".join(cells[len(names) :]).strip():
                    raise NotText(
                        f"line {line} has {len(cells)} cells, the header {len(names)}; {advice}"
                    )
                row = dict(zip(names, cells, strict=False))
                yield line, row | {key: decoded(row[key]) for key in TURN_KEYS if key in row}
            line = above + rows.line_num + 1
    except csv.Error as error:
        raise NotText(f"line {line} is not valid CSV ({sanitize(str(error))}); {advice}") from None


def _find_header(head: list[str], form: RecordFormat) -> tuple[int, str, list[str]]:
    """The first line that names the wanted columns: its number, delimiter and names."""
    field = form.field
    unused = form.columns.unused if form.columns else ()
    spelled = {key.lower(): key for key in (*sorted(form.keys, reverse=True), *unused, field)}
    for number, line in enumerate(head, 1):
        for delimiter in ",;\t|":
            cells = next(csv.reader([line], delimiter=delimiter, skipinitialspace=True), [])
            names = [spelled.get(name := cell.strip().lower(), name) for cell in cells]
            while names and not names[-1]:
                names.pop()
            if (field or "text") in names or (
                field in (ANY_FIELD, "text") and form.has_chat(names)
            ):
                return number, delimiter if len(cells) > 1 else "\0", names  # one column: no cuts
    first = next(line for line in head if line.strip())
    raise form.no_field("its header has no column", [first.strip()])


def parquet_rows(table: Any, form: RecordFormat, groups: range) -> Iterator[Record]:
    """The rows in some row groups of a `ParquetFile`. Columns that nothing reads are skipped."""
    schema, field = table.schema_arrow, form.field
    if (field or "text") not in schema.names and not form.has_chat(schema.names):
        raise form.no_field("it has no column", schema.names)
    is_text = field in schema.names and not schema.field(field).type.num_fields
    has_more = form.has_chat(schema.names) or (
        form.columns and {field, "parent_id"} & {*schema.names}
    )
    wanted = form.keys if has_more and not is_text else {field or "text"}
    kinds = {each.name: each.type for each in schema if each.name in wanted}
    unread = dict.fromkeys(schema.names, UNREAD)
    for batch in table.iter_batches(PARQUET_BATCH_ROWS, [*groups], [*kinds], use_threads=False):
        for row in batch.to_pylist():
            if form.columns is None:
                yield row
            else:
                yield unread | {name: _as_written(row[name], kinds[name]) for name in row}


def _as_written(value: Any, kind: Any) -> Any:
    """Arrow gives a struct the keys of all rows, as nulls. A null within JSON text is meant."""
    if isinstance(value, str) and getattr(kind, "extension_name", None) == "arrow.json":
        return json.loads(value, strict=False)
    kind = getattr(kind, "storage_type", kind)
    if isinstance(value, dict):
        items = ((key, each) for key, each in value.items() if each is not None)
        return {key: _as_written(each, kind.field(key).type) for key, each in items}
    if isinstance(value, list) and hasattr(kind, "item_type"):  # a map
        return {str(key): _as_written(each, kind.item_type) for key, each in value}
    if isinstance(value, list):
        return [_as_written(each, kind.value_type) for each in value]
    return value
