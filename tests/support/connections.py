"""Keeps this process from connecting to anything but the running test's own servers."""

from __future__ import annotations

import gc
import sys
import threading
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any
from urllib.parse import urlsplit

STOP_SECONDS_MAX = 10.0

_guards: list[tuple[set[tuple[str, int]], list[tuple[Any, ...]]]] = []


@contextmanager
def only_connections_to(*urls: str) -> Iterator[None]:
    """Any other look-up or connection fails before it is made, and fails the test at the end."""
    _install_hook()
    allowed = {(str(parts.hostname), int(parts.port or 0)) for parts in map(urlsplit, urls)}
    refused: list[tuple[Any, ...]] = []
    _guards.append((allowed, refused))
    try:
        yield
    finally:
        _guards.pop()
    assert refused == []


@contextmanager
def no_leaked_loops() -> Iterator[None]:
    """Fails if an event loop outlives the block: its links would reconnect during later tests."""
    before = _threads_with_a_loop()
    yield
    if leaked := _threads_with_a_loop() - before:
        gc.collect()  # closes abandoned iterators of a tape
        for thread in leaked:
            thread.join(STOP_SECONDS_MAX / len(leaked))
    names = [thread.name for thread in leaked if thread.is_alive()]
    assert not names, f"a test of this file left these threads running: {names}"


def _threads_with_a_loop() -> set[threading.Thread]:
    """Without that of fsspec, which serves the whole process and never connects by itself."""
    looping = {
        ident
        for ident, top in sys._current_frames().items()
        if any(frame.f_code.co_name == "run_forever" for frame, _ in traceback.walk_stack(top))
    }
    return {
        each for each in threading.enumerate() if each.ident in looping and each.name != "fsspecIO"
    }


@cache
def _install_hook() -> None:
    """An audit hook cannot be removed."""
    sys.addaudithook(_on_event)


def _on_event(event: str, arguments: tuple[Any, ...]) -> None:
    if not _guards or event not in ("socket.connect", "socket.getaddrinfo"):
        return
    target = arguments[1] if event == "socket.connect" else arguments
    allowed, refused = _guards[-1]
    if isinstance(target, tuple) and target[:2] not in allowed:  # else a Unix socket
        refused.append(target[:2])
        raise PermissionError(f"{target[:2]} is no server of this test")
