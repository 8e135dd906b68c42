"""The system's Chromium, driven by Playwright, and `replay watch` as a process."""

from __future__ import annotations

import os
import re
import shutil
import time
from contextlib import contextmanager

import pytest

from tests.support.forked import ForkedProcess

NAMES = ("chromium", "chromium-browser", "google-chrome")
FLAGS = (
    "--disable-gpu",
    "--disable-quic",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
)
WAIT_MS = 120_000


def find_chromium() -> str | None:
    return next(filter(None, map(shutil.which, NAMES)), None)


@contextmanager
def open_page(**options):
    """A tab in a new browser. Fails on a script error, a violated policy or an invalid drawing.

    Without Chromium the test is skipped, unless REQUIRE_BROWSER is set, as in CI.
    """
    if (path := find_chromium()) is None:
        give_up = pytest.fail if os.environ.get("REQUIRE_BROWSER") else pytest.skip
        give_up(f"none of {', '.join(NAMES)} is on the PATH; on Debian: apt install chromium")
    from playwright.sync_api import expect, sync_playwright

    errors = []
    expect.set_options(timeout=WAIT_MS)
    with (
        sync_playwright() as playwright,
        playwright.chromium.launch(executable_path=path, args=FLAGS) as browser,
    ):
        page = browser.new_page(**{"viewport": {"width": 1400, "height": 1000}, **options})
        page.set_default_timeout(WAIT_MS)
        page.on("pageerror", lambda error: errors.append(error.stack))
        page.on("console", lambda line: line.type == "error" and errors.append(line.text))
        yield page
    errors = [each for each in errors if "Failed to load resource" not in each]
    assert not errors, errors


def wait_for(condition):
    """The first true result. Playwright runs an event loop in this thread, so none can be used."""
    for _ in range(WAIT_MS // 20):
        if result := condition():
            return result
        time.sleep(0.02)
    raise AssertionError("timed out")


def address_in(log) -> str:
    return wait_for(lambda: re.search(r"http://127\S+(?=\s)", log.read_text()))[0]


@contextmanager
def watching(place, log, *options):
    """Yields the page's address and its process, whose output is in `log`."""
    log.write_text("")
    process = ForkedProcess("replay.cli", "watch", place, "--port", 0, *options, stdout=log)
    try:
        yield address_in(log), process
    finally:
        process.terminate()
        process.wait()
    assert "Traceback" not in log.read_text(), log.read_text()
