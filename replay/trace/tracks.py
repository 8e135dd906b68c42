"""Entries of the Trace Event Format, the JSON that Perfetto and `torch.profiler` use. Pure.

The format knows only processes and threads: a group of tracks is a process, a track is a thread.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Literal

from streams.sanitize import sanitize

TraceEntry = dict[str, object]
Group = Literal["syncer", "learners"]
PIDS: dict[Group, int] = {"syncer": 1, "learners": 2}
MICROS = 1_000_000
MARK_MICROS = 1


@dataclass(frozen=True, slots=True)
class TraceTrack:
    """A row of the timeline. Its spans must nest or be disjoint. Times are in seconds."""

    pid: int
    tid: int

    def span(self, name: str, begin: float, end: float, args: Mapping[str, object]) -> TraceEntry:
        duration = round(end * MICROS) - round(begin * MICROS)
        return {**self._entry("X", name, begin), "dur": duration, "args": dict(args)}

    def mark(self, name: str, time: float, args: Mapping[str, object]) -> TraceEntry:
        """An instant, which is visible at any zoom."""
        return {**self._entry("i", name, time), "s": "t", "args": dict(args)}

    def anchor(self, name: str, time: float, args: Mapping[str, object]) -> TraceEntry:
        """The shortest span. Unlike an instant, it can be the start of an arrow."""
        return self.span(name, time, time + MARK_MICROS / MICROS, args)

    def arrow(self, number: int, time: float, to: TraceTrack, arrival: float) -> list[TraceEntry]:
        """Connects the span that begins at `time` with the one of `to` that begins at `arrival`."""
        flow = {"cat": "delta", "id": number}
        return [
            {**self._entry("s", "delta", time), **flow},
            {**to._entry("f", "delta", arrival + MARK_MICROS / MICROS), **flow, "bp": "e"},
        ]

    def counter(self, name: str, time: float, series: str, value: float) -> TraceEntry:
        """A point of the chart `name series` in this track's group."""
        return {**self._entry("C", name, time), "args": {series: value}}

    def _entry(self, phase: str, name: str, time: float) -> TraceEntry:
        place = {"pid": self.pid, "tid": self.tid, "ts": round(time * MICROS)}
        return {"ph": phase, "name": sanitize(name), **place}


class TraceTracks:
    """Numbers the tracks in the order of their first use."""

    def __init__(self) -> None:
        self._tracks: dict[tuple[Group, str], TraceTrack] = {}

    def get(self, group: Group, name: str) -> TraceTrack:
        if (group, name) not in self._tracks:
            self._tracks[group, name] = TraceTrack(PIDS[group], len(PIDS) + len(self._tracks) + 1)
        return self._tracks[group, name]

    def names(self) -> Iterator[TraceEntry]:
        """The entries that name all groups and tracks."""
        for group, pid in PIDS.items():
            yield {"ph": "M", "name": "process_name", "pid": pid, "args": {"name": group}}
        for (_, name), track in self._tracks.items():
            place = {"pid": track.pid, "tid": track.tid}
            yield {"ph": "M", "name": "thread_name", **place, "args": {"name": name}}
