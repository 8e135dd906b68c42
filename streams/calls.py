"""Port for remote calls: a request to a named process of the run, and its reply. Not recorded.

A reply may be lost and the request sent again, so handlers must be idempotent.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

CALL_BYTES_MAX = 1_000_000  # of a request and of a reply; a server accepts messages of 1 MiB

CallHandler = Callable[[bytes], bytes]


class Calls(Protocol):
    """Remote calls among the processes of one run."""

    run: str

    async def call(self, name: str, request: bytes) -> bytes | None:
        """Sends a request to a process and returns its reply, or None if none came in time.

        Raises PermissionDenied, and TransientError if the request is larger than the server
        accepts.
        """
        ...

    async def serve(self, name: str, handler: CallHandler) -> None:
        """Replies to requests for this name until cancelled. Survives lost connections.

        The handler runs in this event loop and must return quickly. Raises PermissionDenied.
        """
        ...
