"""Fills the table of docs/explanation/performance.md from one run of all benchmarks.

python -m tests.bench.page [bench.json]
"""

from __future__ import annotations

import argparse
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from tests.bench.figures import format_number
from tests.bench.growth_page import describe_machine, row, table
from tests.bench.limits import LIMITS, limit_of
from tests.study.page import fill_tables
from tests.tidy.repository import ROOT

PAGE = ROOT / "docs" / "explanation" / "performance.md"
RESULTS = PAGE.with_suffix("") / "bench.json"

MAIN_FIGURES = re.compile(
    r"stream: 4 deltas of 128|memory:|bytes: deltas in bf16|burden: 1 rank: (median|longest)"
    r"|pauses:|load: (512|1024) learners.*admitted|replay: state|watch: step rate, 50 readers fol"
    r"|record: decode and fold a tape of 8|torchft:|hivemind:|goodput: 2.4|isotropic: .*4096"
    r"|core: (decode|a round)|large learner: .*(up|down), CPU|large merge: .*(CPU$|memory|S3 w)"
    r"|host memory: DDP|launcher: (last|exit|CPU of (other|the)|whole|run folder)"
    r"|start: (decodiloco --help|learner)"
)
RELEASES = {
    "19f52c6": "release 0.2",
    "6a5e653": "release 0.3",
    "a7ac471": "release 0.4",
    "350e636": "release 0.5",
}
SHOWN_IN = {"memory": "stream"}  # measured by another suite

Json = Mapping[str, Any]


def main() -> None:
    """Stores the bench.json of `make bench` beside the page, and fills the page from it."""
    parser = argparse.ArgumentParser(prog="python -m tests.bench.page")
    parser.add_argument(
        "results",
        type=Path,
        nargs="*",
        help="a bench.json of all benchmarks, and others that replace the benchmarks they contain",
    )
    runs = [json.loads(path.read_text(encoding="utf-8")) for path in parser.parse_args().results]
    if runs:
        RESULTS.parent.mkdir(exist_ok=True)
        RESULTS.write_text(json.dumps(combine(runs), indent=1) + "\n", encoding="utf-8")
    write_page(PAGE, RESULTS, tables_of)


def write_page(page: Path, source: Path, tables: Callable) -> None:
    """Fills a page's tables from the measurements in `source`."""
    results = json.loads(source.read_text("utf-8"))
    page.write_text(fill_tables(page.read_text("utf-8"), tables(results), source.stem), "utf-8")
    print(f"{page.relative_to(ROOT)} is filled from {source.relative_to(ROOT)}")


def combine(runs: Sequence[Json]) -> Json:
    """The first run, with the suites that later runs repeated replaced."""
    whole, *others = runs
    again = {suite_of(figure): run for run in others for figure in run["figures"]}
    figures = [figure for figure in whole["figures"] if suite_of(figure) not in again]
    for run in others:
        figures += [figure for figure in run["figures"] if again[suite_of(figure)] is run]
    return {**whole, "figures": figures, "again": sorted({*again, *whole.get("again", ())})}


def suite_of(figure: Json) -> str:
    suite = str(figure["name"]).partition(":")[0]
    return SHOWN_IN.get(suite, suite)


def tables_of(results: Json) -> dict[str, str]:
    """The main figures and all that miss their targets, with the machine."""
    figures = results["figures"]
    lines = [*table("figure", "value", "target", "details"), *_merge_ranges(figures)]
    for figure in figures:
        is_shown = figure["met"] is False or MAIN_FIGURES.match(figure["name"])
        if is_shown and suite_of(figure) != "merge":
            value = f"{format_number(figure['value'])} {figure['unit']}"
            lines.append(row(figure["name"], value, _target(figure), figure["detail"]))
    again = ", ".join(results.get("again", ()))
    missed = sum(figure["met"] is False for figure in figures)
    machine = (
        f"{describe_machine(results['machine'])} {len(figures)} figures in "
        f"{results['seconds'] / 60:.0f} minutes; {missed} miss their targets."
        + (f" Measured separately: {again}." if again else "")
    )
    rows = re.sub("|".join(RELEASES), lambda commit: RELEASES[commit[0]], "\n".join(lines))
    reasons = (f"{number}. {reason}" for number, reason in enumerate(LIMITS, start=1))
    return {"figures": f"{rows}\n\n{machine}", "limits": "\n".join(reasons)}


def _merge_ranges(figures: Sequence[Json]) -> Iterator[str]:
    """A row for each unit, for deltas that fit into the cache and for larger ones."""
    groups: dict[tuple[str, str], list[Json]] = {}
    for figure in figures:
        if suite_of(figure) == "merge":
            size = "1 M elements" if " x 1 M," in figure["name"] else "8 M elements and more"
            groups.setdefault((size, figure["unit"]), []).append(figure)
    for (size, unit), group in groups.items():
        values = [figure["value"] for figure in group]
        missed = [figure for figure in group if not figure["met"]]
        yield row(
            f"merge: {size}",
            f"{format_number(min(values))} to {format_number(max(values))} {unit}",
            _target((missed or group)[0]),
            f"met in {len(group) - len(missed)} of {len(group)} cases",
        )


def _target(figure: Json) -> str:
    if figure["target"] is None:
        return ""
    wanted = f"{figure['target']['side']} {format_number(figure['target']['value'])}"
    if figure["met"]:
        return f"{wanted}: met"
    limit, reason = limit_of(figure)
    instead = f"; limit {format_number(limit.value)} (reason {reason})" if limit else ""
    return f"{wanted}: **missed**{instead}"


if __name__ == "__main__":
    main()
