"""The tables and charts of the study's page."""

from __future__ import annotations

import xml.etree.ElementTree
from pathlib import Path

import pytest

from benchmarks.markdown import fill_tables
from benchmarks.study.__main__ import PAGES
from benchmarks.study.campaign import current_environment
from benchmarks.study.cases import PARTS
from benchmarks.study.chart import Chart, Point, Series, even_ticks, round_steps, svg_of
from benchmarks.study.figures import figures_of
from benchmarks.study.page import render_tables, simulated_goodput, write_page
from benchmarks.study.plan import ALL_PARTS, planned_runs, select_cases
from benchmarks.study.results import Environment, add_environment, add_result, read_results
from benchmarks.study.settings import Study
from benchmarks.study.tables import render_all
from streams.errors import UsageError
from tests.support.study_results import all_results

ROOT = Path(__file__).resolve().parents[3]
TEXT = "".join((ROOT / page).read_text(encoding="utf-8") for page in PAGES)
RESULTS = ROOT / "docs" / "explanation" / "study" / "results.jsonl"
MODELLED = {(m, chips): 80.0 for m in (1, 2, 4, 8, 16) for chips in (1_200_000, 2_400_000)}
ENVIRONMENTS = [Environment("0123456789abcdef", {}, "abc", "2.13", "a processor")]


def test_the_pages_tables_are_up_to_date():
    assert fill_tables(TEXT, render_tables(RESULTS)) == TEXT, "run: make study"


def test_the_results_are_those_of_the_current_recipe_and_complete():
    planned = {(case.name, seed) for case, seed in planned_runs(select_cases(()))}
    assert planned <= {(each.case, each.seed) for each in read_results(RESULTS)}, "run: make study"


def test_the_pages_charts_are_up_to_date():
    charts = figures_of(read_results(RESULTS))
    stored = {path.stem: path.read_text(encoding="utf-8") for path in RESULTS.parent.glob("*.svg")}
    assert stored == charts, "run: make study"


def test_the_page_has_every_table_and_shows_every_chart():
    for name in ("circumstances", *ALL_PARTS):
        assert f"<!-- study:{name} -->" in TEXT
    for name in figures_of(read_results(RESULTS)):
        assert f"(study/{name}.svg)" in TEXT


def test_a_table_has_a_line_for_each_case_with_mean_and_error():
    tables = render_all(all_results(3), ENVIRONMENTS, MODELLED)
    assert set(tables) == {"circumstances", *ALL_PARTS}
    for part, cases in PARTS.items():
        if part not in ("momentum", "scavenging"):
            lines = [line for line in tables[part].splitlines() if line.startswith("|")]
            assert len(lines) == 2 + len(cases())
        assert "±" in tables[part] and "degrees of freedom" in tables[part]
    widths = {line.count("|") for line in tables["learners"].splitlines() if line[:1] == "|"}
    assert len(widths) == 1
    assert "Noise, 16 learners: " in tables["rules"] and "Noise, the others: " in tables["rules"]


def test_with_one_seed_there_are_figures_but_no_errors():
    tables = render_all(all_results(1), ENVIRONMENTS, MODELLED)
    assert "±" not in "".join(tables.values())
    assert "degrees of freedom" not in tables["rules"]


def test_a_part_without_results_gets_a_placeholder():
    tables = render_all(all_results(2, ["quorum"]), ENVIRONMENTS, MODELLED)
    assert tables["momentum"] == "No results yet."
    assert tables["quorum"].startswith("| cluster |")


def test_a_marker_for_an_unknown_table_is_refused():
    text = "<!-- study:speed -->\n<!-- /study:speed -->"
    with pytest.raises(UsageError, match="'speed'"):
        fill_tables(text, {"rules": "x"})


@pytest.mark.long
def test_only_the_text_between_markers_is_replaced(tmp_path):
    page, results = tmp_path / "study.md", tmp_path / "results.jsonl"
    page.write_text(
        "Before.\n\n<!-- study:rules -->\nold\n<!-- /study:rules -->\n\n(study/rules.svg)"
    )
    add_environment(results, current_environment(Study()))
    for result in all_results(2):
        add_result(results, result)
    written = write_page(page, results)
    text = page.read_text()
    assert text.startswith("Before.\n\n<!-- study:rules -->\n| learners |")
    assert text.endswith("<!-- /study:rules -->\n\n(study/rules.svg)") and "old" not in text
    assert written == [page, tmp_path / "study" / "rules.svg"]
    write_page(page, results)
    assert page.read_text() == text


def test_a_missing_page_or_results_file_is_refused(tmp_path):
    with pytest.raises(UsageError, match="no such page"):
        write_page(tmp_path / "none.md", tmp_path / "none.jsonl")
    with pytest.raises(UsageError, match="no results; run the study"):
        render_tables(tmp_path / "none.jsonl")


def test_charts_are_valid_xml_with_at_least_one_line():
    for chart in figures_of(all_results(2)).values():
        root = xml.etree.ElementTree.fromstring(chart)
        assert root.tag.endswith("svg")
        assert len(root.findall("{*}polyline")) >= 1
    assert figures_of([]) == {}


def test_a_chart_puts_high_values_high_and_error_bars_around_points():
    points = (Point(0.0, 1.0), Point(1.0, 2.0, error=0.5))
    chart = Chart("a < b", "x", "y", even_ticks(["one", "two"]), (Series("s", points, True),))
    root = xml.etree.ElementTree.fromstring(svg_of(chart))
    low, high = (float(circle.attrib["cy"]) for circle in root.findall("{*}circle"))
    assert high < low
    assert "a < b" in [text.text for text in root.findall("{*}text")]


@pytest.mark.parametrize(
    ("low", "high", "steps"),
    [
        (0.0, 1.0, [0.0, 0.2, 0.4, 0.6, 0.8, 1.0]),
        (1.91, 2.03, [1.9, 1.95, 2.0, 2.05]),
        (2.0, 2.0, [2.0]),
    ],
)
def test_the_axis_has_round_numbers(low, high, steps):
    assert round_steps(low, high) == pytest.approx(steps)


@pytest.mark.long
def test_the_models_goodput_is_that_of_table_1():
    modelled = simulated_goodput()
    assert modelled[1, 1_200_000] == pytest.approx(58, abs=5)
    assert modelled[8, 2_400_000] == pytest.approx(80, abs=5)
