"""Imported by the fork server of `multiprocessing`, which then ignores stop signals.

A loader's workers exit when their server does. It still ends with the script that has started it.
"""

from __future__ import annotations

import os
import signal

from decodiloco.process.signals import STOP_SIGNALS, ignore_stop_signals

_handlers = {number: signal.getsignal(number) for number in STOP_SIGNALS if number != signal.SIGINT}


def _restore_handlers() -> None:
    """A pool ends its processes by SIGTERM."""
    for number, handler in _handlers.items():
        signal.signal(number, handler)


def _shield_server() -> None:
    """The server itself ignores SIGINT, and gives its children the handler that it has found."""
    ignore_stop_signals(_handlers)
    os.register_at_fork(after_in_child=_restore_handlers)


_shield_server()
