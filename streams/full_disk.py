"""Recognizes a NATS server without space, and says what to do about it.

Freeing space is not enough. A stream stays frozen after a failed write, and the default of
`max_file_store` is computed from the free space when the server starts.
"""

from __future__ import annotations

ACCOUNT_LIMIT = 10002
INSUFFICIENT_RESOURCES = 10023
INSUFFICIENT_STORAGE = 10047
STREAM_NOT_CREATED = 10049
STORE_FAILED = 10077

_REMEDY = "free space or raise max_file_store, then restart nats-server"
HOST_FULL = "The host answers but stores nothing. Likeliest cause: its disk is full"
ONLY_READS = f"NATS answers reads but stores nothing. Likeliest cause: disk full; {_REMEDY}"
"""A server whose disk fills while it runs sends no error."""


def explain_full(code: int, description: str) -> str:
    """Cause and remedy of a JetStream error that means a lack of space; empty for any other."""
    if code in (INSUFFICIENT_RESOURCES, INSUFFICIENT_STORAGE) or "no space left" in description:
        return f"disk full: {_REMEDY}"
    if code == ACCOUNT_LIMIT:
        return "the account's storage is full: raise its max_file, then reload nats-server"
    if code == STORE_FAILED and "maximum" in description:
        return "the stream is full: raise its size limit (`nats stream edit`)"
    if code == STREAM_NOT_CREATED and "creating store" in description:
        return f"likeliest cause: disk full; {_REMEDY}"
    return ""
