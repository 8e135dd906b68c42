"""Fills the table of docs/explanation/performance.md: `python -m benchmarks.page bench.json`.

The commit that records these figures becomes the baseline of `make bench`.
"""

from __future__ import annotations

import argparse
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.figures import Figure, format_number
from benchmarks.machine import describe_machine
from benchmarks.markdown import row, table, write_page
from benchmarks.turns import ROOT

PAGE = ROOT / "docs" / "explanation" / "performance.md"
RESULTS = PAGE.with_suffix("") / "bench.json"


def cells_of(turns: Sequence[Figure]) -> tuple[str, str, str, str, str]:
    """A figure's name, its medians (ours, the control's, the ratio), and the ratio's range."""
    first = turns[0]
    ours = format_number(median(turn.ours for turn in turns))
    control = format_number(median(turn.control for turn in turns))
    ratios = [turn.ratio for turn in turns]
    return (
        first.name,
        f"{ours} {first.unit}".strip(),
        f"{first.control_name}: {control} {first.unit}".strip(),
        format_number(median(ratios)),
        f"{format_number(min(ratios))} to {format_number(max(ratios))}",
    )


def tables_of(results: Mapping[str, Any]) -> dict[str, str]:
    lines = [*table("cost", "decodiloco", "beside", "ratio", "its range")]
    for turns in results["figures"]:
        lines.append(row(*cells_of([Figure(**turn) for turn in turns])))
    return {"figures": "\n".join([*lines, "", describe_machine(results["machine"])])}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.page", description=__doc__)
    parser.add_argument("results", type=Path, nargs="?", help="of a whole `make bench`")
    results = parser.parse_args().results
    if results:
        shutil.copy(results, RESULTS)
    write_page(PAGE, RESULTS, tables_of)


if __name__ == "__main__":
    main()
