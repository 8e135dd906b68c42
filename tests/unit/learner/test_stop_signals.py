"""No stop signal is lost, also around the end of a session."""

import signal
import time
from threading import Event
from types import SimpleNamespace

import pytest

from decodiloco.session import stop_signals
from decodiloco.session.stop_signals import StopSignals

NUMBERS = signal.SIGINT, signal.SIGTERM


@pytest.fixture(autouse=True)
def _with_default_handlers():
    defaults = signal.default_int_handler, signal.SIG_DFL
    before = [signal.signal(*pair) for pair in zip(NUMBERS, defaults, strict=True)]
    yield
    for pair in zip(NUMBERS, before, strict=True):
        signal.signal(*pair)


def session():
    view = SimpleNamespace(has_ended=False, last_step=(0, 0.0))
    return StopSignals(SimpleNamespace(view=view), NUMBERS), view


def stopped_session():
    stop, view = session()
    signal.raise_signal(signal.SIGINT)
    stop.exception()
    view.has_ended = True
    stop.release()
    return stop


def test_a_second_session_takes_the_signals_of_a_stopped_one():
    stopped_session()

    stop, _ = session()

    assert all(map(stop.is_handling, NUMBERS))


def test_sigterm_is_ignored_only_while_it_may_belong_to_the_first_stop(monkeypatch):
    stopped_session()
    signal.raise_signal(signal.SIGTERM)
    monkeypatch.setattr(stop_signals, "SIGTERM_SECONDS", -1.0)

    with pytest.raises(SystemExit):
        signal.raise_signal(signal.SIGTERM)


def test_ctrl_c_is_raised_although_the_session_has_ended_before_its_next_step(monkeypatch):
    monkeypatch.setattr(stop_signals, "STOP_STEP_SECONDS", 0.5)
    stop, view = session()

    with pytest.raises(KeyboardInterrupt):
        signal.raise_signal(signal.SIGINT)
        stop.is_leaving = view.has_ended = True
        Event().wait(60)


def test_a_repetition_that_interrupts_the_first_signals_handler_raises_nothing(monkeypatch):
    (stop, _), repetitions = session(), [signal.SIGTERM]

    def interrupted_clock():
        if repetitions:
            signal.raise_signal(repetitions.pop())
        return time.monotonic()

    monkeypatch.setattr(stop_signals, "time", SimpleNamespace(monotonic=interrupted_clock))

    signal.raise_signal(signal.SIGTERM)

    assert (stop.number, stop.is_raised, repetitions) == (signal.SIGTERM, False, [])
    stop.exception()  # so that its timer sends nothing
