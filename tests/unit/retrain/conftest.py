"""One trained run, shared by the tests that only read it."""

from __future__ import annotations

import pytest

from tests.support.trained_run import TrainedRun, played


@pytest.fixture(scope="package")
def run() -> TrainedRun:
    return played()
