"""Keeps the `LearnerReport` of this learner up to date, on the network thread."""

from __future__ import annotations

from collections import deque
from pathlib import Path

from decodiloco.config.time_left import shown_progress
from decodiloco.config.times import faded_seconds
from decodiloco.health.batch_parts import part_text
from decodiloco.learner.machine.state import LearnerState
from decodiloco.learner.wait_log import WaitLog
from decodiloco.process.host import Host
from decodiloco.process.learner_report import LearnerReport
from streams import events
from streams.codec import encode_envelope
from streams.envelope import Envelope

RECORDS_MAX = 16  # far more than come between two looks of the launcher
TOLD_EVENTS = (
    events.LearnerJoined,
    events.LearnerLeft,
    events.LearnerLost,
    events.DeltaRefused,
    events.EvaluationReported,
    events.SettingsChanged,
    events.RunClosing,
)


class ReportFile:
    """`add` takes each record of the tape. Call `write` with each heartbeat."""

    def __init__(self, path: Path, waits: WaitLog, host: Host) -> None:
        self._clock = host.wall_time
        self._path = path
        self._waits = waits
        self._records: deque[bytes] = deque(maxlen=RECORDS_MAX)
        self._evaluation: events.EvaluationReported | None = None  # of the newest merge

    def add(self, envelope: Envelope, state: LearnerState) -> None:
        """Writes news at once, since the learner may exit before its next heartbeat."""
        event = envelope.event
        if isinstance(event, events.EvaluationReported):
            self._note_evaluation(event)
        is_news = bool(state.incarnation) and isinstance(event, TOLD_EVENTS)
        if is_news:
            self._records.append(encode_envelope(envelope))
        if is_news or state.closed:  # also for a learner that comes too late to join
            self.write(state)

    def write(self, state: LearnerState) -> None:
        tokens = max(state.run_tokens, state.closed.tokens if state.closed else 0)
        evaluation = self._evaluation
        report = LearnerReport(
            run=state.opening.run.name,
            expiry_seconds=self._clock() + faded_seconds(state.opening.run.times),
            merges=state.step,
            tokens=tokens,
            unit=state.opening.run.work_unit,
            end_merges=state.end.steps,
            end_tokens=state.end.tokens,
            progress=shown_progress(state.end, state.step, tokens, state.closed),
            is_score=state.opening.run.evaluates_reward,
            loss=evaluation.loss if evaluation else None,
            loss_place=evaluation.place if evaluation else "",
            digest=state.closed.digest.hex() if state.closed else "",
            records=tuple(self._records),
            step=state.global_step or state.learner_step - state.idle_steps,
            own_tokens=state.tokens_trained,
            waiting=self._waits.longest() or self._waits.held_for,
            is_evaluating=self._waits.is_evaluating,
            has_left=state.left,
            part=part_text(state.work.part) if state.work and state.work.part else "",
        )
        report.write(self._path)

    def _note_evaluation(self, evaluation: events.EvaluationReported) -> None:
        """Learners that evaluate overtake each other."""
        if self._evaluation is None or evaluation.step >= self._evaluation.step:
            self._evaluation = evaluation
