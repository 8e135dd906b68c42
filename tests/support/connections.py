"""Observes where this process connects, and refuses all but the test's own servers."""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any
from urllib.parse import urlsplit

_guards: list[tuple[set[tuple[str, int]], list[tuple[Any, ...]], set[threading.Thread]]] = []


@contextmanager
def only_connections_to(*urls: str) -> Iterator[None]:
    """Any other look-up or connection fails before it is made, and fails the test at the end."""
    _install_hook()
    allowed = {(str(parts.hostname), int(parts.port or 0)) for parts in map(urlsplit, urls)}
    refused: list[tuple[Any, ...]] = []
    # A thread that an earlier test has left may still try to reach that test's server.
    earlier = {each for each in threading.enumerate() if each.name != "fsspecIO"}
    _guards.append((allowed, refused, earlier - {threading.current_thread()}))
    try:
        yield
    finally:
        _guards.pop()
    assert refused == []


@cache
def _install_hook() -> None:
    """An audit hook cannot be removed."""
    sys.addaudithook(_on_event)


def _on_event(event: str, arguments: tuple[Any, ...]) -> None:
    if not _guards or event not in ("socket.connect", "socket.getaddrinfo"):
        return
    target = arguments[1] if event == "socket.connect" else arguments
    allowed, refused, earlier = _guards[-1]
    if threading.current_thread() in earlier:
        return
    if isinstance(target, tuple) and target[:2] not in allowed:  # else a Unix socket
        refused.append(target[:2])
        raise PermissionError(f"{target[:2]} is no server of this test")
