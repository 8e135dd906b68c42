"""When `make bench` reports a regression, and that its page shows what was measured."""

import json

import pytest

from benchmarks.figures import Figure
from benchmarks.markdown import fill_tables
from benchmarks.page import PAGE, RESULTS, tables_of
from benchmarks.turns import compare

STEADY = [1.0, 1.02, 0.98] * 2


def turns_of(seconds):
    """A suite whose one figure takes these times, turn by turn."""
    remaining = iter(seconds)
    return lambda: [Figure("merge", next(remaining), 2.0, "s", "torch")]


def regressions(ours, baseline):
    return [(result.name, round(result.change, 2)) for result in compare(ours, baseline)[1]]


def test_a_slowdown_in_both_series_is_a_regression():
    slower = [1.3 * seconds for seconds in STEADY]

    assert regressions(turns_of(slower), turns_of(STEADY)) == [("merge", 0.3)]


@pytest.mark.parametrize(
    "seconds",
    [
        pytest.param([0.5] * 3, id="faster"),
        pytest.param([1.08] * 3, id="within the tolerance"),
        pytest.param([1.5, 1.5, 1.01], id="within the noise"),
        pytest.param([1.5] * 3 + [1.0] * 3, id="not repeated"),
    ],
)
def test_these_are_no_regression(seconds):
    assert regressions(turns_of(seconds), turns_of(STEADY)) == []


def test_a_figure_that_the_baseline_lacks_is_only_reported():
    [result], worse = compare(turns_of(STEADY), list)

    assert (result.name, result.change, worse) == ("merge", None, [])


def test_the_page_is_made_of_what_was_measured():
    text = PAGE.read_text()
    tables = tables_of(json.loads(RESULTS.read_text()))

    assert fill_tables(text, tables, "bench") == text, "run: python -m benchmarks.page"
