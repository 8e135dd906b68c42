"""Failure detection by heartbeats: when a standby should try to take over.

There is no lease. Safety comes from the tape, which stores only one of several takeovers at a
position. Heartbeats are not recorded and only decide when to try.
"""

from __future__ import annotations

from collections.abc import Callable

from decodiloco.config import TimesConfig
from decodiloco.config.times import own_heartbeat_seconds_max
from decodiloco.health.relay import is_leading
from decodiloco.protocol.state import RunState
from streams.heartbeats import Heartbeat, Heartbeats

BACKOFF_DOUBLINGS_MAX = 3
SENDERS_TRACKED_MAX = 10_000  # senders choose their names; the longest silent are evicted
FENCES_TRACKED_MAX = 64
BACKOFF_RESET_TAKEOVERS = 15  # times takeover_seconds without a failure resets the backoff


class Liveness:
    """When each process was last heard, on the local clock.

    Silence counts only while our own heartbeats come back through the server.
    """

    def __init__(self, syncer: str, times: TimesConfig, clock: Callable[[], float]) -> None:
        self._syncer = syncer
        self._times = times
        self._clock = clock
        self._heard_at: dict[tuple[str, str], float] = {}
        self._newest: dict[tuple[str, str], Heartbeat] = {}
        self._leader_heard_at: dict[int, float] = {}  # by fence
        self._started_at = clock()
        self._own_heard_at = 0.0
        self._counting_since = clock()

    async def listen(self, heartbeats: Heartbeats) -> None:
        """Records heartbeats until cancelled."""
        async for heartbeat in heartbeats.listen():
            self.add(heartbeat)

    def add(self, heartbeat: Heartbeat) -> None:
        """Takes a heartbeat: notes its sender, a leader's fence, and whether our own come back."""
        now = self._clock()
        if heartbeat.role == "syncer" and heartbeat.sender == self._syncer:
            if now - self._own_heard_at > own_heartbeat_seconds_max(self._times):
                self._counting_since = now  # we were disconnected: restart the count
            self._own_heard_at = now
        self.record(heartbeat.role, heartbeat.sender)
        _keep_newest(
            self._newest, (heartbeat.role, heartbeat.sender), heartbeat, SENDERS_TRACKED_MAX
        )
        fence = heartbeat.values.get("fence")
        if is_leading(heartbeat) and isinstance(fence, int):
            _keep_newest(self._leader_heard_at, fence, now, FENCES_TRACKED_MAX)

    def record(self, role: str, sender: str) -> None:
        """Records that a heartbeat or an inbox message arrived from this sender."""
        _keep_newest(self._heard_at, (role, sender), self._clock(), SENDERS_TRACKED_MAX)

    def is_connected(self) -> bool:
        """Whether our own heartbeats come back."""
        return self._clock() - self._own_heard_at <= own_heartbeat_seconds_max(self._times)

    def silent_seconds(self, role: str, sender: str, since: float) -> float:
        """Seconds since a sender was last heard, counted from `since` at the earliest."""
        if not self.is_connected():
            return 0.0
        heard = self._heard_at.get((role, sender), since)
        return self._clock() - max(heard, since, self._counting_since)

    def heard_ids(self, role: str, seconds: float) -> set[str]:
        """The processes of this role that were heard in the last `seconds`."""
        since = self._clock() - seconds
        return {
            sender
            for (sender_role, sender), heard_seconds in self._heard_at.items()
            if sender_role == role and heard_seconds >= since
        }

    def recent_heartbeats(self, seconds: float) -> dict[str, Heartbeat]:
        """The newest heartbeat of each process heard in the last `seconds`, by `role/id`."""
        since = self._clock() - seconds
        return {
            "/".join(key): heartbeat
            for key, heartbeat in self._newest.items()
            if self._heard_at.get(key, since) > since
        }

    def listened_seconds(self) -> float:
        """Seconds for which heartbeats have been received without interruption."""
        return self._clock() - self._counting_since

    def leader_silent_seconds(self, state: RunState) -> float:
        """Seconds since the last heartbeat of a leader with the state's fence or a higher one.

        A higher fence means that our state lags behind the tape.
        """
        if not self.is_connected():
            return 0.0
        heard = [moment for fence, moment in self._leader_heard_at.items() if fence >= state.fence]
        return self._clock() - max(self._started_at, self._counting_since, *heard)


def _keep_newest[Key, Value](values: dict[Key, Value], key: Key, value: Value, limit: int) -> None:
    """Sets a key's value and evicts the oldest key beyond `limit`."""
    values.pop(key, None)
    values[key] = value
    if len(values) > limit:
        del values[next(iter(values))]


class TakeoverBackoff:
    """The silence required before a takeover; doubles temporarily after each failure."""

    def __init__(self, times: TimesConfig, clock: Callable[[], float]) -> None:
        self._times = times
        self._clock = clock
        self._failures = 0
        self._failed_at = clock()

    def wait_seconds(self, state: RunState) -> float:
        """How long the leader must be silent; 0 on a tape that no syncer has written yet."""
        if state.fence == 0:
            return 0.0
        reset_seconds = BACKOFF_RESET_TAKEOVERS * self._times.takeover_seconds
        if self._clock() - self._failed_at > reset_seconds:
            self._failures = 0
        return self._times.takeover_seconds * float(1 << self._failures)

    def record_failure(self) -> None:
        """Records a lost takeover or a lost leadership."""
        self._failures = min(self._failures + 1, BACKOFF_DOUBLINGS_MAX)
        self._failed_at = self._clock()
