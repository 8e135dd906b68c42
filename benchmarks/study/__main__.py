"""`python -m benchmarks.study`: runs the missing cases and updates the study's pages."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import typer

from benchmarks.study.campaign import run_campaign
from benchmarks.study.page import write_page
from benchmarks.study.plan import ALL_PARTS, planned_runs, select_cases
from benchmarks.study.results import Result
from benchmarks.study.settings import Study
from decodiloco.process.progress import progress
from streams.errors import Failure, UsageError

PAGES = [Path(f"docs/explanation/{name}.md") for name in ("study", "codecs")]
RESULTS = Path("docs/explanation/study/results.jsonl")

app = typer.Typer(add_completion=False, pretty_exceptions_enable=False, rich_markup_mode=None)


@app.command()
def study(
    parts: Annotated[
        list[str] | None,
        typer.Option("--part", metavar="NAME", help=f"{', '.join(ALL_PARTS)}; all by default."),
    ] = None,
    seeds: Annotated[
        int | None, typer.Option(min=1, max=1000, help="Seeds of each case; by default 1 to 3.")
    ] = None,
    processes: Annotated[int, typer.Option(min=1, max=256, help="Cases to run in parallel.")] = 2,
    steps: Annotated[
        int | None,
        typer.Option(min=20, max=10**6, help="Steps in place of 500. Requires --results."),
    ] = None,
    file: Annotated[
        Path, typer.Option("--results", metavar="FILE", help="The file to read and append to.")
    ] = RESULTS,
    page: Annotated[
        Path | None, typer.Option(metavar="FILE", help="The page whose tables to update.")
    ] = None,
) -> None:
    """Train small models on synthetic tapes and update the tables of the study's pages.

    Cases already in the results file are skipped. With a custom --results file, a page is updated
    only if --page is given.
    """
    settings = Study() if steps is None else Study(steps=steps)
    if steps is not None and file == RESULTS:
        raise UsageError("--steps changes the study's settings: pass a separate --results FILE")
    runs = planned_runs(select_cases(parts or ()), seeds)
    with progress("training") as report_progress:
        for result in run_campaign(runs, settings, file, processes, report_progress):
            print(_format_result(result), flush=True)
    default_pages = PAGES if file == RESULTS else []
    for target in [page] if page else default_pages:
        for path in write_page(target, file):
            print(f"written: {path}")


def _format_result(result: Result) -> str:
    return (
        f"{result.case:42} seed {result.seed}: loss {result.loss:.4f}, {result.merges} merges of "
        f"{result.per_merge:.1f} learners, {result.merged:.0f} % of the work merged, goodput "
        f"{result.goodput:.0f} %, {result.cpu_seconds:.0f} s"
    )


def main() -> None:
    """Runs the command; a failure is one line on stderr and an exit code."""
    try:
        app(prog_name="python -m benchmarks.study")
    except Failure as failure:
        print(f"study: {failure}", file=sys.stderr)
        sys.exit(failure.exit_code)


if __name__ == "__main__":
    main()
