"""Every Failure can be pickled, so that it survives a process pool."""

import copy

import pytest

from replay.errors import Differs, InvariantBroken, TapeCorrupt
from streams.errors import ChainBroken, Failure, UsageError

FAILURES = (
    ChainBroken(7, "it forks"),
    InvariantBroken("tokens add up", "a lost some", 9),
    UsageError("--listen 9464: write it as HOST:PORT"),
)


@pytest.mark.parametrize("failure", FAILURES, ids=lambda item: type(item).__name__)
def test_a_copied_failure_keeps_its_message_and_attributes(failure):
    again = copy.copy(failure)  # uses __reduce__, as pickle does
    assert type(again) is type(failure)
    assert str(again) == str(failure) and vars(again) == vars(failure)
    assert again.exit_code == failure.exit_code


def _every(kind: type[Failure]) -> list[type[Failure]]:
    return [kind, *(item for below in kind.__subclasses__() for item in _every(below))]


@pytest.mark.parametrize("kind", _every(Failure), ids=lambda kind: kind.__name__)
def test_copying_a_failure_does_not_call_its_constructor(kind):
    failure = kind.__new__(kind, "what and where")
    again = copy.copy(failure)
    assert (type(again), str(again)) == (kind, "what and where")


def test_failures_with_custom_constructors_are_covered():
    assert {Differs, TapeCorrupt, InvariantBroken, ChainBroken} <= set(_every(Failure))
