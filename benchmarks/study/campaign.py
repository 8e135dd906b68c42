"""Runs cases in a process pool and saves each result at once, so a stopped study can resume."""

from __future__ import annotations

import platform
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from importlib.metadata import version
from multiprocessing import get_context
from pathlib import Path

from benchmarks.study.plan import AnyCase
from benchmarks.study.results import Environment, Result, add_environment, add_result, read_results
from benchmarks.study.settings import Study
from decodiloco.process.progress import ReportProgress
from replay.cli.simulate import code_version


def run_campaign(
    runs: Sequence[tuple[AnyCase, int]],
    study: Study,
    file: Path,
    processes: int,
    report_progress: ReportProgress,
) -> Iterator[Result]:
    """Trains the pairs of case and seed that `file` lacks, and yields the new results."""
    finished = {(result.case, result.seed) for result in read_results(file, study)}
    missing = [(case, seed) for case, seed in runs if (case.name, seed) not in finished]
    total = len(runs)
    done = total - len(missing)
    report_progress(done, total)
    if not missing:
        return
    add_environment(file, current_environment(study))
    for result in _run_cases(missing, study, processes):
        add_result(file, result)
        done += 1
        report_progress(done, total)
        yield result


def current_environment(study: Study) -> Environment:
    return Environment(
        settings=study.digest,
        study=study.model_dump(mode="json"),
        commit=code_version(),
        torch=version("torch"),
        cpu=_cpu_name(),
    )


def _run_cases(
    missing: Sequence[tuple[AnyCase, int]], study: Study, processes: int
) -> Iterator[Result]:
    """Yields results in order of completion."""
    from benchmarks.study.run_case import run_case  # local: it imports torch

    if processes == 1:
        yield from (run_case(case, seed, study) for case, seed in missing)
        return
    pool = ProcessPoolExecutor(processes, mp_context=get_context("spawn"))
    try:
        futures = [pool.submit(run_case, case, seed, study) for case, seed in missing]
        for future in as_completed(futures):
            yield future.result()
    finally:
        pool.shutdown(cancel_futures=True)


def _cpu_name() -> str:
    try:
        lines = Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines()
    except OSError:
        return platform.processor() or platform.machine()
    names = (line.split(":", 1)[1].strip() for line in lines if line.startswith("model name"))
    return next(names, platform.machine())
