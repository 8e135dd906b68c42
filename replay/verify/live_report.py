"""The output of `replay verify --follow`: alarm, lag and final result."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Literal, NamedTuple

from decodiloco.monitor.status.describe import format_bytes
from replay.tape.checkpoints import describe_deleted
from streams.envelope import Envelope
from streams.events import Event

EndReason = Literal["closed", "stopped", "alarm"]
"""The run is closed and fully checked; a signal arrived; a difference was found."""

SAMPLES_MAX = 3600
"""Samples to keep; while the buffer is full, newer ones are dropped."""


@dataclass(frozen=True, slots=True)
class Alarm:
    """The first difference: its position, what differs, and in which blob.

    `seconds_after` is the time since the event was written; it compares two machines' clocks.
    """

    run: str
    what: str
    position: int | None
    event: str
    round: int | None
    fragment: int | None
    key: str | None
    bytes: int | None
    seconds_after: float | None

    def format(self) -> str:
        """The alarm as one line."""
        parts = [f"run {self.run}"]
        if self.position is not None:
            parts.append(f"position {self.position} ({self.event})")
        parts += [
            f"{name} {value}"
            for name, value in (("round", self.round), ("fragment", self.fragment))
            if value is not None
        ]
        size = "" if self.bytes is None else f" of {format_bytes(self.bytes)}"
        blob = "" if self.key is None else f" [blob {self.key}{size}]"
        after = "" if self.seconds_after is None else f"; {self.seconds_after:.1f} s later"
        return f"ALARM: {', '.join(parts)}: {_one_line(self.what)}{blob}{after}"

    def as_json(self) -> Mapping[str, object]:
        """The object that `--json` and `--alarm` give."""
        fields = asdict(self)
        return {"alarm": _one_line(fields.pop("what")), **fields}


def make_alarm(
    run: str, what: str, where: Envelope | int | None, key: str | None, now_seconds: float
) -> Alarm:
    """Builds the report of a difference that was found while following a live run.

    `where` is the record that differs, or only a position if that is unreadable, or None if the
    whole run is concerned. `key` names the blob that differs, if any.
    """
    if not isinstance(where, Envelope):
        return Alarm(
            run,
            what,
            where,
            event="unread",
            round=None,
            fragment=None,
            key=key,
            bytes=None,
            seconds_after=None,
        )
    envelope = where
    event = where.event
    return Alarm(
        run=run,
        what=what,
        position=envelope.position,
        event=event.kind,
        round=_number_field(event, "round"),
        fragment=_number_field(event, "fragment"),
        key=key,
        bytes=_blob_bytes(event, key),
        seconds_after=round(max(0.0, now_seconds - envelope.time_seconds), 2),
    )


@dataclass(slots=True)
class FollowResult:
    """A live verifier's totals; everything up to `position` is checked.

    `unchecked_snapshots` counts snapshots of states that the verifier did not have in memory.
    """

    run: str
    first: int = 0
    position: int = 0
    step: int = 0
    events: int = 0
    merges_checked: int = 0
    bytes_checked: int = 0
    unchecked_snapshots: int = 0
    checkpoints_deleted: int = 0
    takeovers: int = 0
    lag_events_max: int = 0
    lag_seconds_max: float = 0.0
    ended: EndReason = "stopped"
    alarm: Alarm | None = None

    def as_json(self) -> Mapping[str, object]:
        """The one object at the end of `replay verify --follow --json`."""
        return {
            "ok": self.alarm is None,
            "run": self.run,
            "ended": self.ended,
            "from": self.first,
            "position": self.position,
            "step": self.step,
            "events": self.events,
            "merges_checked": self.merges_checked,
            "bytes_checked": self.bytes_checked,
            "snapshots_unjudged": self.unchecked_snapshots,
            "checkpoints_deleted": self.checkpoints_deleted,
            "takeovers": self.takeovers,
            "lag_facts_max": self.lag_events_max,
            "lag_seconds_max": round(self.lag_seconds_max, 2),
            "first_difference": None if self.alarm is None else self.alarm.as_json(),
        }

    def format(self) -> str:
        """The final line of output."""
        how = {
            "closed": "verified: the run is closed, and every recomputed merge matches the tape",
            "stopped": "stopped on request; verified so far",
            "alarm": "DIFFERS",
        }[self.ended]
        count = self.unchecked_snapshots
        unchecked = f"; {count} snapshots not compared" if count else ""
        if self.checkpoints_deleted:
            unchecked += f"; {describe_deleted(self.checkpoints_deleted)}"
        return (
            f"run {self.run}, positions {self.first} to {self.position}: {self.events} events, "
            f"{self.merges_checked} merges recomputed, {format_bytes(self.bytes_checked)} compared"
            f"{unchecked}; {how}"
        )


def format_lag(result: FollowResult, events: int, seconds: float) -> str:
    """The status line: the verifier's position and its lag."""
    return (
        f"position {result.position}, merge {result.step}: {result.merges_checked} merges "
        f"recomputed; behind by {events} events, {seconds:.1f} s"
    )


def _number_field(event: Event, name: str) -> int | None:
    found = getattr(event, name, None)
    return found if isinstance(found, int) else None


def _blob_bytes(event: Event, key: str | None) -> int | None:
    """The size of the blob `key`, if the event names it. A key ends with its blob's digest."""
    if key is None:
        return None
    names = "parameters", "momentum", "report", "patch", "residual", "manifest", "opening"
    manifests = [getattr(event, name, None) for name in names]
    manifests += getattr(event, "parts", ())  # of a checkpoint's further ranks
    for manifest in manifests:
        if manifest is not None and key.endswith(manifest.digest.hex()[:16]):
            return int(manifest.bytes)
    return None


def _one_line(text: str) -> str:
    return " ".join(text.split())


class EndSample(NamedTuple):
    """The tape's last position, and when the follower first saw it."""

    position: int
    seen_seconds: float


@dataclass(slots=True)
class Lag:
    """Measures how far a follower is behind the end of the tape, in events and seconds."""

    end: int = 0
    _samples: deque[EndSample] = field(default_factory=deque)

    def record_end(self, end: int, now_seconds: float) -> None:
        if end > self.end:
            self.end = end
            if len(self._samples) < SAMPLES_MAX:
                self._samples.append(EndSample(end, now_seconds))

    def behind(self, position: int, now_seconds: float) -> tuple[int, float]:
        """How far a reader at `position` lags: in events, and in seconds since the next appeared.

        `_samples` say when the tape was first seen to end at which position.
        """
        while self._samples and self._samples[0].position <= position:
            self._samples.popleft()
        if position >= self.end:
            return 0, 0.0
        since_seconds = self._samples[0].seen_seconds if self._samples else now_seconds
        return self.end - position, max(0.0, now_seconds - since_seconds)
