"""`python -m benchmarks.study`: output, resuming and usage errors."""

from __future__ import annotations

from functools import partial

import pytest

from benchmarks.study.__main__ import RESULTS, app
from benchmarks.study.campaign import current_environment
from benchmarks.study.results import add_environment, add_result
from benchmarks.study.settings import Study
from streams.errors import UsageError
from tests.support.invoke import invoke
from tests.support.study_results import all_results

study = partial(invoke, app)


@pytest.mark.long
def test_missing_cases_are_run_and_the_page_is_updated(tmp_path):
    page, file = tmp_path / "mine.md", tmp_path / "mine.jsonl"
    page.write_text("<!-- study:quorum -->\n<!-- /study:quorum -->\n")
    add_environment(file, current_environment(Study(steps=20)))
    for known in all_results(1, ["quorum"])[:-1]:
        add_result(file, known)
    options = ("--part", "quorum", "--seeds", "1", "--steps", "20", "--processes", "1")
    lines = study(*options, "--results", str(file), "--page", str(page)).splitlines()
    written = lines[1:]
    assert lines[0].startswith("learners=8  ") and "seed 0: loss " in lines[0]
    assert written[0] == f"written: {page}" and all("written: " in line for line in written)
    assert "half 18 % slower" in page.read_text()
    again = study(*options, "--results", str(file), "--page", str(page)).splitlines()
    assert again == written


def test_custom_steps_require_a_separate_results_file():
    with pytest.raises(UsageError, match="separate --results FILE"):
        study("--steps", "20")
    assert RESULTS.name == "results.jsonl"


def test_an_unknown_part_is_refused(tmp_path):
    with pytest.raises(UsageError, match="no part 'speed'"):
        study("--part", "speed", "--results", str(tmp_path / "mine.jsonl"))
