"""Golden figures of `replay goodput --table`.

After changing the model, run `python -m tests.golden.test_goodput_golden` and review the diff.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from decodiloco.process.progress import ignore_progress
from replay.goodput.experiments import RunLength, simulate_table
from replay.goodput.paper import CHIPS, TABLE_1
from replay.goodput.reporting import cell_json
from replay.goodput.settings import Scenario

FIGURES = Path(__file__).with_name("goodput_table.json")


def figures() -> list[dict[str, Any]]:
    length = RunLength(0.1, 2, seed=7)
    cells = simulate_table(Scenario(), ["executed", "wall"], length, ignore_progress)
    return [cell_json(cell) for cell in cells]


def test_the_table_matches_the_golden_figures():
    """Approximate: a logarithm's last bit may differ between machines."""
    for actual, golden in zip(figures(), json.loads(FIGURES.read_text("utf-8")), strict=True):
        badput, golden_badput = actual.pop("badput"), golden.pop("badput")
        assert actual == pytest.approx(golden, abs=0.011)
        assert badput == pytest.approx(golden_badput, abs=0.0011)


def test_table_1_is_transcribed_correctly():
    """Row sums of the printed table serve as checksums."""
    assert CHIPS == (150_000, 300_000, 600_000, 1_200_000, 2_400_000)
    assert [sum(row.goodput) for row in TABLE_1] == [212, 335, 386, 433, 456, 472]
    assert [sum(row.uptime) for row in TABLE_1] == [212, 339, 463, 497, 499, 499]


if __name__ == "__main__":
    lines = ",\n".join(json.dumps(cell) for cell in figures())
    FIGURES.write_text(f"[\n{lines}\n]\n", encoding="utf-8")
