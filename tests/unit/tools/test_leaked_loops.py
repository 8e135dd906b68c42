"""The check that every test file runs under."""

import asyncio

import pytest

from decodiloco.process.network_thread import NetworkThread
from tests.support.connections import no_leaked_loops


def test_an_event_loop_that_is_left_running_is_named(monkeypatch):
    monkeypatch.setattr("tests.support.connections.STOP_SECONDS_MAX", 0.0)

    with pytest.raises(AssertionError, match="forgotten"), no_leaked_loops():
        thread = NetworkThread("forgotten")
        thread.call(asyncio.sleep(0))

    thread.stop()
