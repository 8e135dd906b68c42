"""Writes tables of measurements into the manual, between `<!-- SOURCE:NAME -->` markers."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from streams.errors import UsageError

Tables = Mapping[str, str]


def table(*heads: str) -> Iterator[str]:
    yield row(*heads)
    yield "|" + "---|" * len(heads)


def row(*cells: object) -> str:
    return "| " + " | ".join(str(cell) for cell in cells) + " |"


def write_page(page: Path, source: Path, tables_of: Callable[[Any], Tables]) -> None:
    """Fills a page's tables from the measurements in the JSON file `source`."""
    tables = tables_of(json.loads(source.read_text("utf-8")))
    page.write_text(fill_tables(page.read_text("utf-8"), tables, source.stem), "utf-8")
    print(f"{page.name} is filled from {source.name}")


def fill_tables(text: str, tables: Mapping[str, str], marker: str = "study") -> str:
    """Replaces the text between markers. Raises UsageError for an unknown table."""
    marked = re.compile(rf"<!-- {marker}:([a-z]+) -->\n.*?<!-- /{marker}:\1 -->", re.DOTALL)

    def substitute(match: re.Match[str]) -> str:
        name = match[1]
        if name not in tables:
            raise UsageError(f"the page has a marker for an unknown table {name!r}")
        return f"<!-- {marker}:{name} -->\n{tables[name]}\n<!-- /{marker}:{name} -->"

    return marked.sub(substitute, text)
