"""Regenerates a page's charts and its text between `<!-- study:NAME -->` markers."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from benchmarks.markdown import fill_tables
from benchmarks.study.cases import CHIPS, LEARNERS
from benchmarks.study.clusters import study_scenario
from benchmarks.study.figures import figures_of
from benchmarks.study.results import read_environments, read_results
from benchmarks.study.tables import SimulatedGoodput, render_all
from replay.errors import Unwritable
from replay.goodput.experiments import RunLength, simulate_cell
from streams.errors import UsageError

GOODPUT_LENGTH = RunLength(days=0.5, seeds=2)


def write_page(page: Path, results: Path) -> list[Path]:
    """Updates an existing page's tables and writes the charts that it shows from `study/`."""
    try:
        if not page.is_file():
            raise UsageError(f"{page}: no such page; create it with <!-- study:NAME --> markers")
        text = fill_tables(page.read_text(encoding="utf-8"), render_tables(results))
        page.write_text(text, encoding="utf-8")
        written = [page]
        folder = page.with_name("study")
        for name, svg in figures_of(read_results(results)).items():
            if f"(study/{name}.svg)" not in text:
                continue
            folder.mkdir(exist_ok=True)
            path = folder / f"{name}.svg"
            path.write_text(svg, encoding="utf-8")
            written.append(path)
    except OSError as error:
        raise Unwritable(f"{page}: {error.strerror or error}") from None
    return written


def render_tables(results: Path) -> Mapping[str, str]:
    """The Markdown of each table, by name."""
    environments = read_environments(results)
    if not environments:
        raise UsageError(f"{results}: no results; run the study first")
    return render_all(read_results(results), environments, simulated_goodput())


def simulated_goodput() -> SimulatedGoodput:
    """The goodput model's prediction, in percent, for each case with failures."""
    return {
        (m, chips): simulate_cell(study_scenario(m, chips), GOODPUT_LENGTH).goodput
        for m in (1, *LEARNERS)
        for chips in CHIPS
        if chips
    }
