"""Streams the documents in text, JSON, CSV and Parquet files, compressed or not.

Memory does not grow with the size of a file. Nothing here knows about tokens or validation.

`table_rows` and `parquet_rows` parse CSV, TSV and Parquet tables into records, and open no file.
"""

from __future__ import annotations

import bz2
import codecs
import csv
import gzip
import importlib
import io
import json
import lzma
import re
import zlib
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import chain, islice
from typing import IO, Any

from decodiloco.training.text.files import RemoteFile, TextFile
from decodiloco.training.text.forms import UNREAD, RecordFormat
from decodiloco.training.text.records import (
    ANY_FIELD,
    RECORD_CHARACTERS_MAX,
    TURN_KEYS,
    NotText,
    Record,
    array_items,
    decoded,
)
from streams.errors import Failure, TransientError, UsageError
from streams.sanitize import sanitize

PIECE_CHARACTERS = 2**20
HEAD_BYTES = 512
WORD_BYTES_MAX = 4096
BYTE_ORDER_MARKS = {  # UTF-32 first: its mark begins with that of UTF-16
    "utf-32": (codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE),
    "utf-16": (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE),
}
OTHER_FORMATS = {
    rb"PK\x03\x04": "a zip archive or an office document; extract its text",
    rb"(?s).{257}ustar( {2})?\x00": "a tar archive; unpack it",
    rb"%PDF-": "a PDF; extract its text",
    rb"PAR1\x15": "a compressed Parquet file; decompress it",
    rb"\xff{4}|ARROW1\x00": "an Arrow file, as of `save_to_disk`; write it with `to_parquet`",
    rb"version https://git-lfs": "a Git LFS pointer; fetch the file with `git lfs pull`",
}
COMPRESSED = r"(\.(gz|bz2|xz|zstd?))?"
TABLE_NAME = re.compile(rf"\.[ct]sv{COMPRESSED}$", re.IGNORECASE)
_JSON_NAME = re.compile(rf"\.(jsonl?|ndjson){COMPRESSED}$", re.IGNORECASE)
_PACKED_NAME = re.compile(r"\.(gz|bz2|xz|zstd?|parquet)$", re.IGNORECASE)
PLAIN_TEXT = RecordFormat()
_CONTROL_BYTES = bytes([*range(1, 7), *range(14, 27), *range(28, 32)])  # not those of terminals

TITLE_LINES_MAX = 20
PARQUET_BATCH_ROWS = 256


@dataclass(frozen=True, slots=True)
class Document:
    """A record or a plain file. `record` is the line or row from 1, else None.

    A long plain file comes in pieces of one to two `PIECE_CHARACTERS`, which end with a line if
    they can. All pieces but the first have `is_continuation`. The text of a chat is the JSON of
    `chat_of`. `source` is a record's fields, for `FieldAudit`; only with it may the text be empty.
    """

    file: str
    text: str
    record: int | None = None
    is_continuation: bool = False
    is_chat: bool = False
    source: Record | None = None


@dataclass(slots=True)
class Reading:
    """Part `part` of `parts` of a Parquet file's row groups, or all of another file.

    The reader keeps `stored_bytes` at about how much of the file its documents have taken.
    """

    part: int = 0
    parts: int = 1
    stored_bytes: float = 0.0


def read_documents(
    files: Iterable[TextFile], form: RecordFormat = PLAIN_TEXT, reading: Reading | None = None
) -> Iterator[Document]:
    """Yields the documents of the files in order.

    Compression, Parquet and encoding are recognized by content, JSON by name. Raises
    UsageError for a file that is damaged or not text, and TransientError for one that cannot be
    read.
    """
    for file in files:
        with _opened(file) as stream:
            yield from _documents(stream, file, form, reading or Reading())


def row_groups(file: TextFile) -> int:
    """How many a Parquet file has."""
    with _opened(file) as stream:
        if stream.read(5) != b"PAR1\x15":
            return 1  # reading it tells what it is
        return int(_import_extra("pyarrow.parquet", "Parquet").read_metadata(stream).num_row_groups)


def can_seek(file: TextFile) -> bool:
    """Whether a file is uncompressed UTF-8, so that `read_span` can begin anywhere in it."""
    if file.is_table or _PACKED_NAME.search(file.name):
        return False
    with _opened(file, block_size=WORD_BYTES_MAX) as stream:
        head = stream.read(WORD_BYTES_MAX)
        if head.startswith(b"PAR1\x15") or _is_array(file.name, head, "utf-8-sig"):
            return False
        _check_format(head)
        try:
            codecs.getincrementaldecoder("utf-8")().decode(head)
        except UnicodeDecodeError:
            return False
        return b"\0" not in head and (b"\n" in head or b"\r" not in head)


def read_span(file: TextFile, start: int, stop: int, form: RecordFormat) -> Iterator[Document]:
    """The documents between two byte offsets, each moved forward to the start of a line.

    Adjacent spans give all text once. Lines and records are counted from the span's start.
    """
    is_json = bool(_JSON_NAME.search(file.name))
    with _opened(file, block_size=stop - start + 2 * WORD_BYTES_MAX) as raw:
        first = _boundary(raw, start, is_json, stop - start + 1) if start else 0
        if is_json and first >= stop:
            return
        last = _boundary(raw, stop, is_json, 4 * RECORD_CHARACTERS_MAX + 1)
        raw.seek(first)
        span = io.BytesIO(raw.read(max(0, last - first)))
        encoding = "utf-8" if start else "utf-8-sig"
        text = io.TextIOWrapper(span, encoding, "surrogateescape", newline="")
        try:
            yield from _json_lines(text, file.name, form) if is_json else _pieces(text, file.name)
        except NotText as error:
            raise NotText(f"counting from byte {first}, {error}" if first else error) from None


def _boundary(stream: IO[bytes], offset: int, is_json: bool, bytes_max: int) -> int:
    """The first start of a line from `offset` on; in a long plain line, of a word or character."""
    position = offset - 1
    stream.seek(position)
    while position < offset + bytes_max and (ahead := stream.read(WORD_BYTES_MAX)):
        if b"\n" in ahead:
            return position + ahead.index(b"\n") + 1
        if not is_json:
            found = re.search(rb" ", ahead[1:]) or re.search(rb"[^\x80-\xbf]|\Z", ahead[1:])
            assert found is not None
            return offset + found.start()
        position += len(ahead)
    return position


@contextmanager
def _opened(file: TextFile, **options: int) -> Iterator[IO[bytes]]:
    """Opens a file, and names it in the errors of reading and decoding."""
    where = f"training text {sanitize(file.path)}"
    try:
        stream: Any = (
            RemoteFile(file, **options)
            if file.version
            else file.filesystem.open(file.path, "rb", **options)
        )
        with stream:
            yield stream
    except NotText as error:
        raise UsageError(f"{where}: {error}, or leave it out of training.data") from None
    except Failure:
        raise
    except Exception as error:  # each fsspec backend and each codec has its own error classes
        reason = sanitize(str(error))
        if _is_damage(error):
            raise UsageError(
                f"{where}: damaged or cut short ({reason}); get the file again"
            ) from None
        raise TransientError(f"{where}: {type(error).__name__}: {reason}") from None


def _is_damage(error: Exception) -> bool:
    """bz2 and pyarrow report bad data as a plain OSError without a number."""
    kinds = (EOFError, ValueError, NotImplementedError, zlib.error, lzma.LZMAError)
    is_codec = type(error) in (OSError, gzip.BadGzipFile) and len(error.args) == 1
    return is_codec or isinstance(error, kinds)


def _documents(
    stored: IO[bytes], file: TextFile, form: RecordFormat, reading: Reading
) -> Iterator[Document]:
    head, stream = _peek(stored)
    if head.startswith(b"PAR1\x15"):
        yield from _parquet_rows(stored, file, form, reading)
        return
    for document in _text_documents(_decompress(stream, head), file, form):
        reading.stored_bytes = stored.tell()
        yield document


def _text_documents(stream: IO[bytes], file: TextFile, form: RecordFormat) -> Iterator[Document]:
    name, (head, stream) = file.name, _peek(stream)
    _check_format(head)
    if name.lower().endswith(".parquet"):
        raise NotText("not a Parquet file despite its name; get the file again")
    marked = (encoding for encoding, marks in BYTE_ORDER_MARKS.items() if head.startswith(marks))
    encoding = next(marked, "utf-8-sig")
    text = io.TextIOWrapper(stream, encoding, "surrogateescape", newline="")
    if file.is_table:
        rows = table_rows(_lines(text), form)
        return (each for line, row in rows for each in _record(name, line, form, row, "line"))
    if _is_array(name, head, encoding):
        return _json_array(text, name, form)
    return _json_lines(text, name, form) if _JSON_NAME.search(name) else _pieces(text, name)


def _is_array(name: str, head: bytes, encoding: str) -> bool:
    return bool(_JSON_NAME.search(name)) and head.decode(encoding, "ignore").lstrip()[:1] == "["


def _check_format(head: bytes) -> None:
    for signature, reason in OTHER_FORMATS.items():
        if re.match(signature, head):
            raise NotText(reason)


def _decompress(stream: IO[bytes], head: bytes) -> Any:
    if head.startswith(b"\x1f\x8b"):
        return gzip.open(stream)
    if re.match(rb"BZh[1-9](1AY&SY|\x17rE8P)", head):
        return bz2.open(stream)
    if head.startswith(b"\xfd7zXZ\x00"):
        return lzma.open(stream)
    if re.match(rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18", head):  # or a skippable frame
        return _import_extra("pyarrow", "Zstandard").CompressedInputStream(stream, "zstd")
    return stream


def _pieces(text: IO[str], name: str) -> Iterator[Document]:
    line, is_continuation = 1, False
    while piece := text.read(PIECE_CHARACTERS) + text.readline(PIECE_CHARACTERS):
        _check_text(piece, line)
        yield Document(name, piece, None, is_continuation)
        line, is_continuation = line + piece.count("\n"), True


def _check_text(text: str, first_line: int) -> None:
    binary = "binary data, or UTF-16 without a byte order mark; convert it to UTF-8"
    if "\0" in text:
        line = first_line + text.count("\n", 0, text.index("\0"))
        raise NotText(f"line {line} has a NUL byte: {binary}")
    try:
        encoded = text.encode()
    except UnicodeEncodeError as error:  # a byte that the decoder has escaped
        line = first_line + text.count("\n", 0, error.start)
        raise NotText(
            f"line {line} is not UTF-8; convert it (such as `iconv -f cp1252 -t utf-8`)"
        ) from None
    if len(encoded.translate(None, _CONTROL_BYTES)) < 0.9 * len(encoded):
        raise NotText(f"over a tenth of it is control characters: {binary}")


def _lines(text: IO[str]) -> Iterator[str]:
    for number, line in enumerate(iter(lambda: text.readline(RECORD_CHARACTERS_MAX + 1), ""), 1):
        if len(line) > RECORD_CHARACTERS_MAX:
            raise NotText(f"line {number} has over {RECORD_CHARACTERS_MAX:,} characters; split it")
        if not line.isspace():
            _check_text(line, number)
        yield line


def _json_lines(text: IO[str], name: str, form: RecordFormat) -> Iterator[Document]:
    for number, line in enumerate(_lines(text), 1):
        if line.isspace():
            continue
        try:
            record = json.loads(line.removeprefix("\ufeff"), strict=False)
        except ValueError, RecursionError:
            record = None
        if not isinstance(record, dict):
            raise NotText(f"line {number} is not a JSON object; write one a line, or one array")
        yield from _record(name, number, form, record, "line")


def _json_array(text: IO[str], name: str, form: RecordFormat) -> Iterator[Document]:
    for number, (record, source) in enumerate(array_items(text), 1):
        if not isinstance(record, dict):
            raise NotText(f'record {number} is not a JSON object; write it as {{"text": ...}}')
        try:
            _check_text(source, 1)
        except NotText as error:
            raise NotText(f"in record {number}, {error}") from None
        yield from _record(name, number, form, record, "record")


def _parquet_rows(
    stream: IO[bytes], file: TextFile, form: RecordFormat, reading: Reading
) -> Iterator[Document]:
    parquet = _import_extra("pyarrow.parquet", "Parquet")
    table = parquet.ParquetFile(stream, buffer_size=PIECE_CHARACTERS, pre_buffer=False)
    first, stop = (-(-table.num_row_groups * (reading.part + n) // reading.parts) for n in (0, 1))
    before = sum(table.metadata.row_group(group).num_rows for group in range(first))
    row_bytes = file.stored_bytes / max(1, table.metadata.num_rows)
    for number, row in enumerate(parquet_rows(table, form, range(first, stop)), before + 1):
        reading.stored_bytes += row_bytes
        yield from _record(file.name, number, form, row, "row")


def _record(
    name: str, number: int, form: RecordFormat, record: Record, unit: str
) -> Iterator[Document]:
    """The record's document. One without text counts only for its other fields."""
    record = form.read_part(record)
    text, is_chat = form.text_of(record, f"{unit} {number}")
    if text or form.columns:
        yield Document(name, text, number, is_chat=is_chat, source=record if form.columns else None)


def _import_extra(module: str, kind: str) -> Any:
    try:
        return importlib.import_module(module)
    except ImportError:
        raise NotText(f'{kind} needs pyarrow; pip install "decodiloco[data]"') from None


def _peek(stream: IO[bytes]) -> tuple[bytes, IO[bytes]]:
    """The first bytes of a stream that may not be able to seek, and a stream of all its bytes."""
    buffered = io.BufferedReader(_RawStream(stream), 2**16)
    return buffered.peek(HEAD_BYTES)[:HEAD_BYTES], buffered


class _RawStream(io.RawIOBase):
    """Adapts anything with `read` to `BufferedReader`, and leaves it open."""

    def __init__(self, stream: IO[bytes]) -> None:
        self._stream = stream

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        chunk = self._stream.read(len(buffer))
        buffer[: len(chunk)] = chunk
        return len(chunk)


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
