"""A watch of signals may end on any thread, although only the main one can set a handler."""

import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from decodiloco.process.signals import watching_signals


@pytest.fixture
def handled():
    """The signals that the program's own handler of SIGUSR1 has got."""
    numbers = []
    before = signal.signal(signal.SIGUSR1, lambda number, _: numbers.append(number))
    yield numbers
    signal.signal(signal.SIGUSR1, before)


def test_a_watch_that_is_collected_on_another_thread_keeps_the_handler_working(handled):
    references = [watching_signals([signal.SIGUSR1])]
    references[0].__enter__()

    with ThreadPoolExecutor(1) as pool:
        pool.submit(references.clear).result(60)  # an error in a finalizer fails the test
    signal.raise_signal(signal.SIGUSR1)

    assert handled == [signal.SIGUSR1]
