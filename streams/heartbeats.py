"""Port for heartbeats and their encoding. Heartbeats are not recorded.

A heartbeat may be lost, duplicated or late, and nothing waits for one.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Mapping
from typing import Literal, Protocol

from streams.codec import pack, unpack
from streams.errors import Unreadable
from streams.sanitize import sanitize
from streams.subjects import is_name
from streams.value import Value

HeartbeatRole = Literal["learner", "syncer", "evaluator", "merger"]
HeartbeatValue = int | float | str

HEARTBEAT_ROLES: tuple[HeartbeatRole, ...] = ("learner", "syncer", "evaluator", "merger")
HEARTBEAT_BYTES_MAX = 2048
COUNT_MAX = 2**53
SECONDS_MAX = 24 * 3600.0
TEXT_LENGTH_MAX = 200
QUEUED_HEARTBEATS_MAX = 1000  # per listener; when full, the oldest are dropped


class Heartbeat(Value):
    """One heartbeat: the sender's role and id, and values that describe its state."""

    role: HeartbeatRole
    sender: str
    values: Mapping[str, HeartbeatValue]

    def count(self, name: str) -> int:
        """A count; 0 if it is absent or invalid."""
        value = self.values.get(name)
        return value if isinstance(value, int) and 0 <= value <= COUNT_MAX else 0

    def seconds(self, name: str) -> float:
        """A duration; 0.0 if it is absent or invalid."""
        value = self.values.get(name)
        if isinstance(value, int | float) and 0 <= value <= SECONDS_MAX:
            return float(value)
        return 0.0

    def number(self, name: str) -> float | None:
        """A number, which may be infinite or NaN; None if it is absent or not a number."""
        value = self.values.get(name)
        return float(value) if isinstance(value, int | float) else None

    def text(self, name: str, length_max: int = TEXT_LENGTH_MAX) -> str:
        """A text that is safe for a terminal; empty if it is absent."""
        value = self.values.get(name)
        return sanitize(value)[:length_max] if isinstance(value, str) else ""


class Heartbeats(Protocol):
    """The heartbeats of one run."""

    run: str

    async def send(self, heartbeat: Heartbeat) -> None:
        """Sends a heartbeat if there is a connection; otherwise does nothing."""
        ...

    def listen(self) -> AsyncGenerator[Heartbeat]:
        """Yields the run's heartbeats from now on, without end. Survives lost connections."""
        ...


def encode_heartbeat(heartbeat: Heartbeat) -> bytes:
    """The values of a heartbeat; role and sender are in its subject."""
    payload = pack(dict(heartbeat.values))
    assert len(payload) <= HEARTBEAT_BYTES_MAX, f"a heartbeat of {len(payload)} bytes"
    return payload


def decode_heartbeat(role: str, sender: str, payload: bytes) -> Heartbeat | None:
    """Decodes a heartbeat; None for invalid bytes, which anyone may send."""
    try:
        values = unpack(payload, HEARTBEAT_BYTES_MAX)
    except Unreadable:
        return None
    if role not in HEARTBEAT_ROLES or not is_name(sender) or not isinstance(values, dict):
        return None
    for name, value in values.items():
        is_valid_value = isinstance(value, HeartbeatValue) and not isinstance(value, bool)
        if not isinstance(name, str) or not is_valid_value:
            return None
    return Heartbeat(role, sender, values)


async def send_heartbeats(
    heartbeats: Heartbeats, heartbeat: Callable[[], Heartbeat], every_seconds: float
) -> None:
    """Sends heartbeats until cancelled."""
    while True:
        await heartbeats.send(heartbeat())
        await asyncio.sleep(every_seconds)
