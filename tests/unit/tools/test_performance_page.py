"""The performance page matches the recorded figures and covers every suite."""

from __future__ import annotations

import json
import re

from tests.bench.__main__ import SUITES
from tests.bench.figures import Figure, at_most
from tests.bench.limits import LIMITS, beyond_limits
from tests.bench.page import PAGE, RESULTS, tables_of
from tests.study.page import fill_tables


def test_the_page_is_made_of_what_was_measured() -> None:
    results, text = json.loads(RESULTS.read_text()), PAGE.read_text()

    assert fill_tables(text, tables_of(results), "bench") == text, "run: python -m tests.bench.page"


def test_every_suite_was_measured_and_is_on_the_page() -> None:
    measured = {
        figure["name"].partition(":")[0] for figure in json.loads(RESULTS.read_text())["figures"]
    }
    shown = set(re.findall(r"^\| ([a-z ]+): ", PAGE.read_text(), re.MULTILINE))

    suites = {name.replace("-", " ") for name in SUITES}
    assert measured >= suites
    assert shown >= suites


def test_every_missed_target_is_on_the_page() -> None:
    figures, text = json.loads(RESULTS.read_text())["figures"], PAGE.read_text()
    missed = [figure["name"] for figure in figures if figure["met"] is False]
    ranges = re.findall(r"met in (\d+) of (\d+) cases", text)

    named = sum(f"| {name} |" in text for name in missed)
    assert named + sum(int(cases) - int(met) for met, cases in ranges) == len(missed)


def test_every_missed_target_has_a_limit_and_every_limit_a_missed_target():
    figures = json.loads(RESULTS.read_text())["figures"]
    missed = [figure["name"] for figure in figures if figure["met"] is False]
    patterns = [pattern for limits in LIMITS.values() for pattern in limits]

    assert beyond_limits(figures) == []
    assert [x for x in patterns if not any(re.match(x, name) for name in missed)] == []


def test_a_figure_beyond_its_limit_or_without_one_is_named():
    values = {"core: a round": 1.5, "core: a simulated seed": 0.6, "a new figure": 0.6}
    figures = [Figure(name, value, "x", at_most(0.5)).as_json() for name, value in values.items()]

    assert beyond_limits(figures) == ["core: a round", "a new figure"]
