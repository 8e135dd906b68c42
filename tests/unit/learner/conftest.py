"""Fixtures of the learner's tests."""

import pytest

from tests.support.learner_cluster import MemoryCluster
from tests.unit.learner.learner_driver import LearnerDriver


@pytest.fixture
def learner():
    return LearnerDriver().join()


@pytest.fixture
def cluster():
    """A run with default settings and a running syncer."""
    cluster = MemoryCluster()
    with cluster.syncer():
        yield cluster
