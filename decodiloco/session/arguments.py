"""Checks the arguments that a script passes to the methods of its `Session`."""

from __future__ import annotations

from typing import Any, get_args

from decodiloco.learner.machine.state import LeaveReason
from streams.codec import pack
from streams.errors import UsageError
from streams.event_parts import CURSOR_BYTES_MAX


def check_count(call: str, count: float) -> None:
    """Raises UsageError, which names the session's `call`, unless it is a positive integer."""
    is_whole = hasattr(count, "__index__") or (isinstance(count, float) and count.is_integer())
    if not is_whole or count < 1:
        raise UsageError(f"session.{call}: pass a whole number above 0, not {count!r}")


def check_report(call: str, tokens: int, leave: LeaveReason | None) -> None:
    """Raises UsageError for a bad argument of the session's `step` or `record`."""
    if tokens < 0:
        raise UsageError(f"session.{call}: tokens must be >= 0, got {tokens}")
    if leave is not None:
        check_reason(leave)


def check_reason(reason: str) -> None:
    """Raises UsageError unless a learner can leave for this reason."""
    if reason not in get_args(LeaveReason):
        raise UsageError(f"leave as 'asked', 'preempted' or 'failed', not as {reason!r}")


def pack_cursor(call: str, cursor: Any) -> bytes:
    """The cursor as it is sent. Raises UsageError, which names the session's `call`."""
    if cursor is None:
        return b""
    try:
        packed = pack(cursor)
    except (TypeError, ValueError, OverflowError) as error:
        raise UsageError(f"session.{call}: cursor is not a msgpack value: {error}") from None
    if len(packed) > CURSOR_BYTES_MAX:
        raise UsageError(
            f"session.{call}: cursor must be at most {CURSOR_BYTES_MAX} bytes, got {len(packed)}"
        )
    return packed
