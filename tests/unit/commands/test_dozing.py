"""The launcher's event loop sleeps through what comes while it is idle, and loses none of it."""

import selectors
import socket
import time

import pytest

from decodiloco.launch.dozing import DozingSelector


@pytest.mark.parametrize(
    ("may_doze", "waiting", "timeout", "received"),
    [
        (True, b"", None, b"during a doze"),
        (True, b"", 5.0, b"during a doze"),
        (True, b"work", None, b"work"),
        (True, b"", 0, b""),  # the loop has callbacks to run
        (False, b"", 0.02, b""),
    ],
)
def test_only_an_idle_loop_dozes(monkeypatch, may_doze, waiting, timeout, received):
    ours, theirs = socket.socketpair()
    with ours, theirs, DozingSelector() as selector, monkeypatch.context() as patch:
        patch.setattr(time, "sleep", lambda _: theirs.sendall(b"during a doze"))
        selector.register(ours, selectors.EVENT_READ)
        selector.may_doze = may_doze
        theirs.sendall(waiting)

        ready = selector.select(timeout)

        assert b"".join(key.fileobj.recv(99) for key, _ in ready) == received
