"""Fills the tables of docs/explanation/performance.md from one run of all benchmarks.

python -m tests.bench.page [bench.json]
"""

from __future__ import annotations

import argparse
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from tests.bench.bench_merge import MergeCase
from tests.bench.figures import format_number
from tests.bench.growth_page import describe_machine, row, table
from tests.study.chart import Chart, Point, Series, even_ticks, svg_of
from tests.study.page import fill_tables
from tests.tidy.repository import ROOT

PAGE = ROOT / "docs" / "explanation" / "performance.md"
RESULTS = PAGE.with_suffix("") / "bench.json"

ASPECTS = {"of torch": "torch", "of reading": "reading"}
SHOWN_IN = {"memory": "stream"}  # shown in the table of another suite
COLUMNS = tuple((codec, threads) for codec in ("bf16", "fp32") for threads in (1, 2))
DRAWN_MILLIONS = 8
_CASE = re.compile(r"merge: (\w+) (\w+) (\d+) x (\d+) M, (\d) threads?")
_LOAD = re.compile(r"load: (\d+) learners, 1 offer/s each: capacity of a core")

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
    write_page(PAGE, RESULTS, tables_of, pictures_of)


def write_page(page: Path, source: Path, tables: Callable, pictures: Callable) -> None:
    """Fills a page's tables, and writes its plots, from the measurements in `source`."""
    results = json.loads(source.read_text("utf-8"))
    for name, picture in pictures(results).items():
        (source.parent / f"{name}.svg").write_text(picture, "utf-8")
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
    """The page's tables by name: one per suite, and two grids for the merge."""
    suites: dict[str, list[Json]] = {}
    for figure in results["figures"]:
        suites.setdefault(suite_of(figure), []).append(figure)
    cases = cases_of(suites.pop("merge"))
    again = ", ".join(results.get("again", ()))
    missed = sum(figure["met"] is False for figure in results["figures"])
    return {
        "machine": f"{describe_machine(results['machine'])} {len(results['figures'])} figures in "
        f"{results['seconds'] / 60:.0f} minutes; {missed} miss their targets."
        + (f" Measured separately: {again}." if again else ""),
        **{suite: "\n".join(_plain(figures)) for suite, figures in suites.items()},
        **{name: "\n".join(_grid(cases, unit)) for unit, name in ASPECTS.items()},
    }


def pictures_of(results: Json) -> dict[str, str]:
    """Two of the merge, by the number of deltas; one of the syncer, by the number of learners."""
    figures = results["figures"]
    cases = cases_of([figure for figure in figures if figure["name"].startswith("merge:")])
    return {
        **{name: svg_of(_merge_chart(cases, unit)) for unit, name in ASPECTS.items()},
        "load": svg_of(_load_chart(figures)),
    }


def cases_of(figures: Sequence[Json]) -> dict[tuple[MergeCase, str], Json]:
    """The merge's figures by case and unit."""
    found = {}
    for figure in figures:
        match = _CASE.fullmatch(figure["name"])
        assert match is not None, figure["name"]
        rule, codec, *numbers = match.groups()
        found[MergeCase(rule, codec, *map(int, numbers)), figure["unit"]] = figure
    return found


def _plain(figures: Sequence[Json]) -> Iterator[str]:
    yield from table("figure", "value", "target", "details")
    for figure in figures:
        name = figure["name"].partition(": ")[2]
        yield row(name, _value(figure), _target(figure), figure["detail"])


def _grid(cases: Mapping[tuple[MergeCase, str], Json], unit: str) -> Iterator[str]:
    """A row for each rule and size, a column for each codec and number of threads."""
    yield from table(
        "", *(f"{codec}, {threads} thread{'s' * (threads > 1)}" for codec, threads in COLUMNS)
    )
    sizes = {(case.rule, case.learners, case.millions): None for case, _ in cases}
    for rule, learners, millions in sorted(
        sizes, key=lambda size: (size[0] != "radial", size[2], size[1])
    ):
        cells = [
            cases.get((MergeCase(rule, codec, learners, millions, threads), unit))
            for codec, threads in COLUMNS
        ]
        yield row(
            f"{rule}, {learners} x {millions} M",
            *("" if figure is None else _marked(figure) for figure in cells),
        )


def _marked(figure: Json) -> str:
    value = format_number(figure["value"])
    return value if figure["met"] else f"**{value}**"


def _value(figure: Json) -> str:
    return f"{format_number(figure['value'])} {figure['unit']}"


def _target(figure: Json) -> str:
    if figure["target"] is None:
        return ""
    wanted = f"{figure['target']['side']} {format_number(figure['target']['value'])}"
    return f"{wanted}: {'met' if figure['met'] else '**missed**'}"


def _merge_chart(cases: Mapping[tuple[MergeCase, str], Json], unit: str) -> Chart:
    drawn = [case for case, _ in cases if case.millions == DRAWN_MILLIONS and case.threads == 1]
    counts = sorted({case.learners for case in drawn})
    series = [
        Series(
            f"{rule}, {codec}",
            tuple(
                Point(index, cases[MergeCase(rule, codec, count, DRAWN_MILLIONS, 1), unit]["value"])
                for index, count in enumerate(counts)
            ),
        )
        for rule in ("radial", "mean")
        for codec in ("bf16", "fp32")
    ]
    wanted = next(figure for (_, its), figure in cases.items() if its == unit)["target"]
    limit = (Point(0, wanted["value"]), Point(len(counts) - 1, wanted["value"]))
    return Chart(
        f"Merge of deltas with {DRAWN_MILLIONS} M elements, one thread",
        "deltas",
        f"time {unit}" if wanted["side"] == "at most" else f"rate {unit}",
        even_ticks([str(count) for count in counts]),
        (*series, Series(f"{wanted['side']} {wanted['value']:g}", limit, dashed=True)),
    )


def _load_chart(figures: Sequence[Json]) -> Chart:
    found = {
        int(match[1]): figure["value"]
        for figure in figures
        if (match := _LOAD.fullmatch(figure["name"]))
    }
    points = tuple(Point(index, value) for index, value in enumerate(found.values()))
    return Chart(
        "Capacity of one syncer core",
        "learners in the run, 1 offer/s each",
        "learners per core",
        even_ticks([str(count) for count in found]),
        (Series("syncer", points),),
    )


if __name__ == "__main__":
    main()
