"""One trained run, shared by the tests that only read it."""

from __future__ import annotations

import pytest

from tests.support.trained_run import TrainedRun, sample_trained_run


@pytest.fixture(scope="package")
def run() -> TrainedRun:
    return sample_trained_run()
