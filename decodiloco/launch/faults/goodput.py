"""What faults have cost a run, from the times on its tape. Pure.

    uptime     the learners' time in the run, neither down nor paused, over all their time
    goodput    the part of all their time whose work was merged
    lost work  the time between the two

All count from the first round. A script's evaluations count as work.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from streams import events
from streams.envelope import Envelope


class _Mark(NamedTuple):
    """How far a learner had worked."""

    seconds: float
    tokens: int


@dataclass(slots=True)
class _Incarnation:
    merged: list[_Mark]  # by fragment, at its last merged delta or its join
    up_seconds: float = 0.0
    is_up: bool = True
    is_struck: bool = False  # so a message that was under way does not show that it is up


class GoodputMeter:
    """Give it each event of the tape."""

    def __init__(self, fragments: int) -> None:
        self._fragments = fragments
        self._learners: dict[str, _Incarnation] = {}
        # By position, while they may be merged: whose they are, how far they reach, their tokens.
        self._offers: dict[int, tuple[_Incarnation, _Mark, int]] = {}
        self._is_counting = False
        self._expects_takeover = False
        self._event_seconds = 0.0  # Unix time
        self._seconds = 0.0
        self._merge_seconds = 0.0
        self._stall_seconds = 0.0
        self._up_seconds = 0.0
        self._merged_seconds = 0.0

    def apply(self, envelope: Envelope) -> None:
        self._pass_time(envelope)
        match event := envelope.event:
            case events.RoundOpened() | events.RunClosed():
                self._is_counting = isinstance(event, events.RoundOpened)
            case events.LearnerJoined():
                start = _Mark(0.0, event.tokens_trained)
                self._learners[event.learner] = _Incarnation([start] * self._fragments)
            case events.LearnerLeft() | events.LearnerLost():
                self._learners[event.learner].is_up = False
            case events.HardshipInjected(hardship="kill" | "leave" | "pause" | "resume"):
                self._on_fault(event)
            case events.DeltaOffered():
                learner = self._learners[event.learner]
                learner.is_up = not (learner.is_struck or (event.work and event.work.is_idle))
                mark = _Mark(learner.up_seconds, event.tokens_trained)
                self._offers[envelope.position] = learner, mark, event.tokens
            case events.WindowClosed():
                for position in event.superseded:
                    self._offers.pop(position, None)
            case events.FragmentMerged():
                self._on_merged(event)

    def as_plain(self) -> dict[str, float]:
        """With the keys of the summary."""
        total_seconds = len(self._learners) * self._seconds or 1.0
        return {
            "goodput": round(self._merged_seconds / total_seconds, 4),
            "uptime": round(self._up_seconds / total_seconds, 4),
            "lost_work_seconds": round(max(0.0, self._up_seconds - self._merged_seconds), 1),
            "longest_stall_seconds": round(self._stall_seconds, 1),
        }

    def _pass_time(self, envelope: Envelope) -> None:
        seconds = max(0.0, envelope.time_seconds - self._event_seconds)
        self._event_seconds = envelope.time_seconds
        if isinstance(envelope.event, events.SyncerTookOver):
            if not self._expects_takeover:  # the run may have been stopped for days
                return
            self._expects_takeover = False
        if not self._is_counting:
            return
        self._seconds += seconds
        for learner in self._learners.values():
            if learner.is_up:
                learner.up_seconds += seconds
                self._up_seconds += seconds

    def _on_fault(self, event: events.HardshipInjected) -> None:
        if (learner := self._learners.get(event.target)) is None:
            self._expects_takeover = True
        else:
            learner.is_up = event.hardship == "resume"
            learner.is_struck = not learner.is_up

    def _on_merged(self, event: events.FragmentMerged) -> None:
        self._stall_seconds = max(self._stall_seconds, self._seconds - self._merge_seconds)
        self._merge_seconds = self._seconds
        for position in event.contributions:
            learner, mark, tokens = self._offers.pop(position)
            before = learner.merged[event.fragment]
            learner.merged[event.fragment] = mark
            # Below 1 if steps since the last merged delta were overwritten.
            kept = tokens / max(1, tokens, mark.tokens - before.tokens)
            self._merged_seconds += kept * (mark.seconds - before.seconds) / self._fragments


def fault_lines(summary: Mapping[str, Any]) -> list[str]:
    """For the summary of a run with planned faults."""
    lines = []
    if counts := summary.get("faults"):
        lines = [
            "faults: " + ", ".join(f"{kind} {count}" for kind, count in counts.items()),
            f"goodput {100 * summary['goodput']:.0f} %; learners were up for "
            f"{100 * summary['uptime']:.0f} % of the time",
            f"lost work: {summary['lost_work_seconds']:,.1f} s of training were not merged",
            f"longest stall: {summary['longest_stall_seconds']:,.1f} s without a merge",
        ]
    if late := summary.get("late_faults"):
        lines.append(
            f"WARNING: {late} of the faults came more than a cycle late, since a process was still "
            "starting; use a longer run, or fewer faults"
        )
    if missed := summary.get("missed_faults"):
        lines.append(
            f"WARNING: {missed} of the planned faults did not happen, since the run ended first or "
            "their process was not in it; use a longer run, or earlier faults"
        )
    return lines
