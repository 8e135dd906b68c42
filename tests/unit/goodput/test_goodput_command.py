"""`replay goodput`: JSON output, plots and usage errors."""

from __future__ import annotations

import sys
from typing import Any

import pytest

from decodiloco.errors import ConfigInvalid
from decodiloco.process.progress import ignore_progress
from replay.cli import app
from replay.errors import Unwritable
from replay.goodput.experiments import Cell, RunLength, simulate_table
from replay.goodput.paper import TABLE_1
from replay.goodput.plots import write_plot
from replay.goodput.settings import Scenario
from streams.errors import Failure
from tests.support.invoke import invoke_json

SHORT = ("--days", "0.005", "--seeds", "2")


def goodput(*arguments: str) -> dict[str, Any]:
    return invoke_json(app, "goodput", *arguments)


@pytest.fixture(scope="module")
def cells() -> list[Cell]:
    return list(
        simulate_table(Scenario(), ["executed", "wall"], RunLength(0.01, 1), ignore_progress)
    )


def test_the_table_has_thirty_cells_of_each_clock_in_percent():
    output = goodput("--table", *SHORT)

    assert len(output["cells"]) == 60
    first = output["cells"][0]
    assert {"learners", "elastic", "chips", "goodput", "uptime", "failures_clock"} <= set(first)
    assert [cell["failures_clock"] for cell in output["cells"]] == ["executed"] * 30 + ["wall"] * 30
    for cell in output["cells"]:
        assert cell["goodput"] + sum(cell["badput"].values()) == pytest.approx(100, abs=0.05)
    assert set(output["errors"]) == {"executed", "wall"}


def test_a_single_cluster_includes_round_statistics():
    output = goodput("--chips", "50000", "--learners", "4", *SHORT, "--rounds-days", "0.02")

    assert [cell["failures_clock"] for cell in output["cells"]] == ["executed", "wall"]
    assert sum(output["rounds"]["tokens"].values()) == pytest.approx(100, abs=0.01)
    assert output["barrier"]["goodput"] > 50


def test_one_cluster_without_rounds_and_without_elasticity():
    output = goodput("--no-elastic", "--clock", "wall", *SHORT, "--rounds-days", "0")
    assert [cell["elastic"] for cell in output["cells"]] == [False]
    assert "rounds" not in output


def test_the_bandwidth_mode_gives_the_rate_that_data_parallelism_needs():
    output = goodput("--bandwidth")

    first = output["bandwidth"][0]
    assert (set(output), len(output["bandwidth"])) == ({"bandwidth", "seconds"}, 60)
    assert (first["method"], first["sites"], first["utilisation"]) == ("data parallel", 2, 50)
    assert first["gigabits_per_second"] == 49.2308  # 5.2 B values of 16 bits in 1.69 s


def test_the_checkpoint_mode_agrees_with_the_formula_of_daly():
    rows = goodput("--checkpoints")["checkpoints"]

    assert len(rows) == 5
    assert rows[0]["daly"] == pytest.approx(85.3, abs=0.05)  # M = 11,172 s, C = 60 s, R = 600 s
    assert [row["useful"] for row in rows] == pytest.approx([row["daly"] for row in rows], abs=1)


def test_the_scavenging_modes_give_the_ideal_time(tmp_path):
    assert goodput("--scavenge", "work", "--learners", "4")["ideal"] == pytest.approx(0.75)
    clock = goodput("--scavenge", "clock", "--learners", "4", "--set", "scavenging.share=0.25")
    assert clock["ideal"] == pytest.approx(0.8, abs=0.03)
    trace = tmp_path / "trace.csv"
    trace.write_text("0,0\n10,4\n", encoding="utf-8")
    stuck = goodput("--scavenge", str(trace), "--learners", "4")
    assert stuck["scavenging"]["data parallel"]["relative_time"] is None


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--table", "--bandwidth"), "pass only one of"),
        (("--plot", "a.html"), "--plot requires --table"),
        (("--clock", "sand"), "executed, wall or both"),
        (("--set", "costs.up=1"), "nearest is costs.up_seconds"),
        (("--chips", "0"), "cluster.chips"),
    ],
)
def test_invalid_options_exit_with_code_2(arguments, message):
    with pytest.raises(Failure, match=message) as caught:
        goodput(*arguments)
    assert caught.value.exit_code == 2


def test_a_page_shows_both_clocks_and_the_figures_of_the_paper(tmp_path, cells):
    write_plot(tmp_path / "plot.html", cells)

    page = (tmp_path / "plot.html").read_text(encoding="utf-8")
    assert page.count("<svg") == 2
    assert page.count("<circle") == 2 * 60
    assert all(row.name in page for row in TABLE_1)
    assert "http" not in page.replace("http://www.w3.org/2000/svg", "")
    assert "(58)" in page


def test_an_svg_suffix_writes_svg(tmp_path, cells):
    write_plot(tmp_path / "plot.svg", cells)
    assert (tmp_path / "plot.svg").read_text(encoding="utf-8").startswith("<svg")


def test_a_png_without_matplotlib_names_the_extra(tmp_path, cells, monkeypatch):
    monkeypatch.setitem(sys.modules, "matplotlib.figure", None)
    monkeypatch.setitem(sys.modules, "matplotlib.backends.backend_agg", None)
    with pytest.raises(ConfigInvalid, match=r"decodiloco\[plots\]"):
        write_plot(tmp_path / "plot.png", cells)


def test_a_png_suffix_writes_png(tmp_path, cells):
    pytest.importorskip("matplotlib")
    write_plot(tmp_path / "plot.png", cells)
    assert (tmp_path / "plot.png").read_bytes().startswith(b"\x89PNG")


def test_an_unknown_suffix_or_missing_folder_is_refused(tmp_path, cells):
    with pytest.raises(ConfigInvalid, match=r"\.html, \.svg or \.png"):
        write_plot(tmp_path / "plot.gif", cells)
    with pytest.raises(Unwritable):
        write_plot(tmp_path / "nowhere" / "plot.html", cells)
