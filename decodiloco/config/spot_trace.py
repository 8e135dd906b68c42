"""Reads a spot trace, the number of extra learners over time, for `up` and `replay goodput`.

Two forms: JSON as in skypilot's spot-traces, `{"metadata": {"gap_seconds": 300}, "data": [0, 16]}`;
or CSV of `seconds,learners` lines, each holding until the next one. A trace repeats.
"""

from __future__ import annotations

import codecs
import csv
import json
import math
import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

from decodiloco.config.availability import Availability
from decodiloco.errors import ConfigInvalid
from streams.errors import os_errors_as

POINTS_MAX = 10_000_000
TRACE_BYTES_MAX = 256 * 2**20
TITLE_LINES_MAX = 20
UNIX_TIME_MIN = 10**9  # September 2001
SEPARATORS = ";\t|, "
COLUMNS = ("seconds", "learners")
# What a spreadsheet writes into a cell that has no value: #N/A, #REF!, #NAME?, #NV, #####.
_ERROR_CELL = re.compile(r"#(N/[A-Z]|NV|[¡¿]?[A-Z/0]+[!?])\s|#(#+|[¡¿]?[A-Z/0_]+[!?]?) *[,;\t|]")
_NUMBER = re.compile(r"[-+]?[.,]?\d[\d.,]*")
_GROUPED = re.compile(r"[1-9]\d{0,2}[.,]\d{3}")

Spans = list[tuple[float, float]]
Lines = list[tuple[int, str]]


def read_trace(path: Path) -> Availability:
    """Read a trace file. Raises ConfigInvalid with the line or entry that is invalid."""
    text = _read_text(path)
    is_json = text.lstrip().startswith(("{", "["))
    spans = _parse_json(path, text) if is_json else _parse_csv(path, text)
    if not spans or len(spans) > POINTS_MAX:
        raise ConfigInvalid(f"trace {path}: {len(spans)} points; expected 1 to {POINTS_MAX:,}")
    return Availability(tuple(spans))


def _read_text(path: Path) -> str:
    with os_errors_as(ConfigInvalid, f"trace {path}"), path.open("rb") as file:
        payload = bytearray()
        while len(payload) <= TRACE_BYTES_MAX and (chunk := file.read(2**20)):
            payload += chunk
    if len(payload) > TRACE_BYTES_MAX:
        raise ConfigInvalid(f"trace {path}: larger than {TRACE_BYTES_MAX:,} bytes")
    if payload.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        with suppress(UnicodeDecodeError):
            return payload.decode("utf-16")
    elif b"\0" not in payload:
        return payload.decode("utf-8-sig", "replace")  # only comments need more than ASCII
    raise ConfigInvalid(f"trace {path}: not text in UTF-8; save it as CSV or JSON")


def _parse_json(path: Path, text: str) -> Spans:
    try:
        raw = json.loads(text)
        gap_seconds, counts = raw["metadata"]["gap_seconds"], raw["data"]
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise ConfigInvalid(
            f'trace {path}: want {{"metadata": {{"gap_seconds": 300}}, "data": [...]}} ({error!r})'
        ) from None
    if not isinstance(counts, list):
        raise ConfigInvalid(f"trace {path}: data is not a list")
    gap = _parse_count(path, "gap_seconds", gap_seconds)
    if gap == 0.0:
        raise ConfigInvalid(f"trace {path}: gap_seconds is 0")
    return [(gap, _parse_count(path, f"data[{n}]", count)) for n, count in enumerate(counts)]


def _parse_csv(path: Path, text: str) -> Spans:
    """There is no learner before the first line. The last span is as long as the one before it."""
    points: list[tuple[float, float]] = []
    for number, seconds, count in _points(path, _content_lines(text)):
        if points and seconds <= points[-1][0]:
            raise ConfigInvalid(f"trace {path}, line {number}: seconds must grow")
        points.append((seconds, count))
    if len(points) < 2:
        raise ConfigInvalid(f"trace {path}: fewer than two points")
    if points[0][0] >= UNIX_TIME_MIN:  # dates: the first one is the start
        points = [(seconds - points[0][0], count) for seconds, count in points]
    elif points[0][0] > 0:
        points.insert(0, (0.0, 0.0))
    lengths = [after[0] - before[0] for before, after in pairwise(points)]
    counts = [count for _, count in points]
    return list(zip([*lengths, lengths[-1]], counts, strict=True))


def _content_lines(text: str) -> Lines:
    """Numbered lines without empty rows, comments and Excel's `sep=` line."""
    return [
        (number, line)
        for number, line in enumerate(text.splitlines(), 1)
        if line.strip(SEPARATORS + '"\x1a\xa0')
        and not line.startswith("sep=")
        and (
            not line.lstrip(' "').startswith("#")
            or _ERROR_CELL.match(line.replace('"', "").lstrip())
        )
    ]


def _points(path: Path, lines: Lines) -> Iterator[tuple[int, float, float]]:
    """Line number, seconds and learners of each row."""
    if not lines:
        return
    first, separator, header = _find_header(lines)
    columns = [header.index(name) for name in COLUMNS] if COLUMNS[1] in header else [0, 1]
    for number, line in lines[first:]:
        cells = _cells(line, separator)
        if _names(cells) == header:
            continue
        if not max(columns) < len(cells) <= len(header):
            raise ConfigInvalid(
                f"trace {path}, line {number}: want seconds,learners, got {line[:60]!r}"
            )
        seconds, count = (_parse_cell(path, number, cells[at], separator) for at in columns)
        yield number, seconds, count


def _find_header(lines: Lines) -> tuple[int, str, list[str]]:
    """The index of the table's first line after any title, its separator and its columns."""
    for index, (_, line) in enumerate(lines[:TITLE_LINES_MAX]):
        separator = _separator(line)
        names = _names(_cells(line, separator))
        if separator == " " and len(names) > 2:
            continue  # a sentence
        if set(COLUMNS) <= set(names) or (len(names) == 2 and names[0] == COLUMNS[0]):
            return index, separator, names
        if names and _NUMBER.fullmatch(names[0]):
            break
    return 0, _separator(lines[0][1]), list(COLUMNS)


def _separator(line: str) -> str:
    """The first of `SEPARATORS` in a line. Blanks beside another one are padding."""
    bare = re.sub(r",\s+", ",", line.strip())
    return next((each for each in SEPARATORS if each in bare), ",")


def _cells(line: str, separator: str) -> list[str]:
    """The cells of a line, without empty ones at its end."""
    try:
        cells = next(csv.reader([line], delimiter=separator, skipinitialspace=True))
    except csv.Error:
        return [line]
    while cells and not cells[-1].strip():
        cells.pop()
    return [cell.strip() for cell in cells]


def _names(cells: list[str]) -> list[str]:
    return [cell.lower().lstrip("\ufeff") for cell in cells]


def _parse_cell(path: Path, number: int, cell: str, separator: str) -> float:
    """A number with a decimal point or comma. Semicolons suggest that a point groups digits."""
    if _GROUPED.fullmatch(cell) and ("," in cell or separator == ";"):
        raise ConfigInvalid(
            f"trace {path}: line {number} is {cell!r}, which may be thousands or a fraction; "
            "write it without grouping, or with another number of decimals"
        )
    is_decimal_comma = re.fullmatch(r"\d+,\d+", cell)
    return _parse_count(
        path, f"line {number}", cell.replace(",", ".") if is_decimal_comma else cell
    )


def _parse_count(path: Path, where: str, raw: object) -> float:
    """A finite number that is not negative."""
    value = math.nan
    if isinstance(raw, (str, int, float)) and not isinstance(raw, bool):
        with suppress(ValueError, OverflowError):  # reported below
            value = float(raw)
    if not (math.isfinite(value) and value >= 0):
        raise ConfigInvalid(
            f"trace {path}: {where} is {repr(raw)[:60]}, not a number of 0 or more; "
            "a trace has seconds and learners"
        )
    return value
