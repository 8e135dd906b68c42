"""The live run of tests/ranks, and the process that has imported the trainers."""

import pytest

from tests.ranks.conftest import run, server
from tests.support.forked import CONTEXT
from tests.trainers.observed import serve

__all__ = ["pipe", "run", "server"]


@pytest.fixture(scope="package")
def pipe():
    ours, theirs = CONTEXT.Pipe()
    process = CONTEXT.Process(target=serve, args=(theirs,))
    process.start()
    theirs.close()
    yield ours
    ours.send(None)
    process.join()
