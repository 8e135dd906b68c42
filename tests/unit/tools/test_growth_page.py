"""The sizing page matches its recorded measurements, and the fitted laws match their points."""

from __future__ import annotations

import json

import pytest

from benchmarks.markdown import fill_tables
from benchmarks.sizing import models
from benchmarks.sizing.growth_laws import Point, exponent_of, law_of
from benchmarks.sizing.growth_page import tables_of
from tests.tidy.repository import ROOT

PAGE = ROOT / "docs" / "explanation" / "sizing.md"
FOLDER = PAGE.with_suffix("")


def points(figure: str, of: dict[str, float]) -> list[Point]:
    """Points that follow `of["1"] + of["M"] M + of["M P"] M P` exactly."""
    return [
        {
            "learners": float(m),
            "fragments": float(p),
            figure: of["1"] + of["M"] * m + of["M P"] * m * p,
        }
        for m in (2, 8, 32)
        for p in (4, 8, 24)
    ]


def test_the_page_is_made_of_what_was_measured() -> None:
    results, text = json.loads((FOLDER / "growth.json").read_text()), PAGE.read_text()

    assert fill_tables(text, tables_of(results), "growth") == text, (
        "run: python -m benchmarks.sizing.growth"
    )


def test_the_table_of_models_is_made_of_what_doctor_printed() -> None:
    results, text = json.loads((FOLDER / "sizing.json").read_text()), PAGE.read_text()

    assert fill_tables(text, models.tables_of(results), "sizing") == text, (
        "run: python -m benchmarks.sizing.models"
    )


def test_a_law_that_points_follow_is_found() -> None:
    law = law_of(points("x", {"1": 5.0, "M": 2.0, "M P": 0.5}), "x", ("1", "M", "M P"))

    assert law({"learners": 64.0, "fragments": 24.0}) == pytest.approx(5 + 128 + 768)
    assert law.residual < 1e-9


def test_a_term_with_a_negative_factor_is_removed() -> None:
    law = law_of(points("x", {"1": 40.0, "M": 3.0, "M P": -0.01}), "x", ("1", "M", "M P"))

    assert sorted(law.factors) == ["1", "M"]
    assert 0.0 < law.residual < 0.1


def test_the_residual_is_the_largest_relative_error() -> None:
    measured: list[Point] = [
        {"learners": m, "x": x} for m, x in ((1.0, 1.0), (2.0, 1.0), (4.0, 1.5))
    ]

    law = law_of(measured, "x", ("1",))

    assert law.residual == pytest.approx(
        max(abs(law(point) / point["x"] - 1) for point in measured)
    )


def test_an_exponent_is_that_of_the_power_law() -> None:
    measured: list[Point] = [{"n": n, "x": 3.0 * n**1.5} for n in (10.0, 100.0, 1000.0)]

    assert exponent_of(measured, "n", lambda p: p["x"]) == pytest.approx(1.5)
