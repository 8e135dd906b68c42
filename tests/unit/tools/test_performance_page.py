"""The performance page matches the recorded figures and covers every suite."""

from __future__ import annotations

import json
import re

from tests.bench.__main__ import SUITES
from tests.bench.page import ASPECTS, PAGE, RESULTS, pictures_of, tables_of
from tests.study.page import fill_tables


def test_the_page_and_its_plots_are_made_of_what_was_measured() -> None:
    results, text = json.loads(RESULTS.read_text()), PAGE.read_text()

    assert fill_tables(text, tables_of(results), "bench") == text, "run: python -m tests.bench.page"
    for name, picture in pictures_of(results).items():
        assert (RESULTS.parent / f"{name}.svg").read_text() == picture


def test_every_suite_was_measured_and_is_on_the_page() -> None:
    measured = {
        figure["name"].partition(":")[0] for figure in json.loads(RESULTS.read_text())["figures"]
    }
    marked = set(re.findall(r"<!-- bench:([a-z]+) -->", PAGE.read_text()))

    assert measured >= set(SUITES)
    assert marked >= {"machine", *ASPECTS.values(), *SUITES} - {"merge"}
