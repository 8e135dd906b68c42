"""Graceful shutdown of `replay follow` on a signal."""

from __future__ import annotations

import asyncio

from decodiloco.process.signals import handled_signals

CLIENT = "replay follow"


def stop_on_signal(stop: asyncio.Event) -> None:
    """Sets `stop` on the first termination signal."""
    loop = asyncio.get_running_loop()
    for number in handled_signals():
        loop.add_signal_handler(number, stop.set)
