"""What the summary of a run counts over its whole tape, through all starts. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field

from decodiloco.protocol.state import RunState
from streams.envelope import Envelope
from streams.events import (
    DeltaRefused,
    FragmentMerged,
    HardshipInjected,
    LearnerJoined,
    LearnerLeft,
    LearnerLost,
    MessageRefused,
    SyncerTookOver,
)


@dataclass(slots=True)
class RunTotals:
    """Times are those of the tape."""

    refused: int = 0
    injected_faults: list[HardshipInjected] = field(default_factory=list)
    training_seconds: float = 0.0  # from the first round to the end, with a live learner
    merge_gap_seconds: float = 0.0  # the longest
    _event_seconds: float = 0.0
    _merge_seconds: float | None = None
    _struck: dict[str, str] = field(default_factory=dict)  # by learner, its last fault since a join

    def add(self, envelope: Envelope, before: RunState, after: RunState) -> None:
        """Takes the next record, with the states around it."""
        event, now_seconds = envelope.event, envelope.time_seconds
        is_training = before.last_opened and before.live_learners and not before.closed
        if is_training and not isinstance(event, SyncerTookOver):  # as days after a crash
            self.training_seconds += now_seconds - self._event_seconds
        self._event_seconds = now_seconds
        match event:
            case FragmentMerged():
                if self._merge_seconds is not None:
                    gap_seconds = now_seconds - self._merge_seconds
                    self.merge_gap_seconds = max(self.merge_gap_seconds, gap_seconds)
                self._merge_seconds = now_seconds
            case LearnerJoined():
                self._struck.pop(event.learner, None)
            case LearnerLeft() | LearnerLost() if self._stops_run(event, after):
                self._merge_seconds = None  # a stopped run is no gap between merges
            case DeltaRefused():
                self.refused += 1
            case MessageRefused():
                self.refused += event.count
            case HardshipInjected():
                self.injected_faults.append(event)
                self._struck[event.target] = event.hardship
            case _:
                pass

    def _stops_run(self, event: LearnerLeft | LearnerLost, after: RunState) -> bool:
        """Whether the last running learner has gone, and not by an injected fault."""
        causes = ("leave",) if isinstance(event, LearnerLeft) else ("kill", "pause")
        is_injected = self._struck.get(event.learner) in causes
        is_any_running = any(self._struck.get(each.id) != "kill" for each in after.live_learners)
        return not (is_injected or is_any_running)
