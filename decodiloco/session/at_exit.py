"""Ends the sessions of scripts that have no `with`, when their process exits."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable

OnExit = Callable[[BaseException | None], None]  # gets the exception that ends the script

_CALLS: dict[OnExit, int] = {}  # with their pids, since a loader's forked workers exit too


def register(call: OnExit) -> None:
    """Has `call` run when this process exits. Does nothing outside the main thread."""
    if call not in _CALLS and threading.current_thread() is threading.main_thread():
        _CALLS[call] = os.getpid()
        # Unlike `atexit`, this runs while threads can still be started.
        threading._register_atexit(_run)  # type: ignore[attr-defined]  # private


def unregister(call: OnExit) -> None:
    _CALLS.pop(call, None)


def _run() -> None:
    """Makes the calls that this process has registered, with the uncaught exception if any."""
    while _CALLS:
        call, pid = _CALLS.popitem()
        if pid == os.getpid():
            call(getattr(sys, "last_value", None))
