"""The page in Chromium: changes of settings, a spike, and a fork."""

import shlex

import pytest
from playwright.sync_api import expect

from tests.support.browser import open_page
from tests.support.forged_tapes import saved_run
from tests.support.forked import json_output, replay
from tests.support.steered_run import REASON, SpikedRun

pytestmark = pytest.mark.long


def test_the_page_marks_a_change_and_gives_the_command_that_forks(tmp_path):
    saved_run(tmp_path / "real", SpikedRun)
    json_output(replay("report", tmp_path / "real", "-o", tmp_path / "real.html", "--json"))

    with open_page() as page:
        page.goto((tmp_path / "real.html").as_uri())
        expect(page.locator("#diagnosis")).to_contain_text("--at-merge 4 --skip-data-until 7")
        mark = page.locator("#chart-loss .change").bounding_box()
        page.mouse.move(mark["x"] + mark["width"] / 2, mark["y"] + mark["height"] / 2)
        expect(page.locator("#tip")).to_contain_text(f"end.merges = 9, set by ada: {REASON}")
        page.keyboard.press("Home")
        for step in range(1, 5):
            page.keyboard.press("ArrowRight")
            expect(page.locator("#step")).to_have_text(str(step))
        command = page.inner_text("#fork")

    assert shlex.split(command) == [
        *("decodiloco", "fork", str(tmp_path / "real")),
        *("--name", "real-from-4", "--at-merge", "4"),
    ]
