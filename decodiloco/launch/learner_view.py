"""Progress and summary of a script under `join` and `learner`, in the words of the host's.

They come from the learner's `LearnerReport`, and so know nothing of the other learners' steps.
"""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

from decodiloco.config.settings import EndConfig
from decodiloco.config.time_left import seconds_left, whole_percent
from decodiloco.config.times import SUPERVISOR_POLL_SECONDS
from decodiloco.launch.display import Display
from decodiloco.launch.narration import (
    done_text,
    event_text,
    lag_text,
    learner_text,
    wait_text,
)
from decodiloco.monitor.status.describe import validation_text
from decodiloco.process.learner_report import LearnerReport
from decodiloco.process.token_rate import TokenRate
from streams.codec import decode_envelope
from streams.events import EvaluationReported, Event


class LearnerView:
    """Shows what the learner writes to `path`, through its restarts and the forks of its run."""

    def __init__(self, learner: str, path: Path, display: Display) -> None:
        self._learner = learner
        self._path = path
        self._display = display
        self._report: LearnerReport | None = None
        self._position = 0  # of the last record that was shown
        self._part = ""  # the learner's part of the script's batch, as last shown
        self._has_explained_lag = False
        self._merge_rate = TokenRate()
        self._token_rate = TokenRate()
        path.unlink(missing_ok=True)  # that of an earlier start

    async def follow(self) -> None:
        """Keeps showing the learner's progress, until cancelled."""
        while True:
            self.refresh()
            await asyncio.sleep(SUPERVISOR_POLL_SECONDS)

    def refresh(self) -> None:
        """Shows the events that are new, and now and then a progress line."""
        self._show_news()
        self._show_progress()

    def show_summary(self) -> None:
        """Prints what the learner has done. Call it when the script has ended well."""
        if self._report is not None:
            self._display.print("\n" + "\n".join(_summary_lines(self._learner, self._report)))

    def _show_news(self) -> None:
        """Reads the learner's report, and shows its new events and a new part of the batch."""
        report = LearnerReport.read(self._path)
        if report is None or report == self._report:
            return
        if self._report and self._report.run != report.run:  # a fork has a tape of its own
            self._position = 0
        self._report = report
        for envelope in map(decode_envelope, report.records):
            if envelope.position > self._position:
                self._position = envelope.position
                self._show_event(envelope.event, report)
        if report.part and report.part != self._part:
            self._part = report.part
            self._display.note(f"learner {self._learner} takes {report.part}")

    def _show_event(self, event: Event, report: LearnerReport) -> None:
        """Shows an event of the run as a line, unless it is an evaluation.

        The script prints its evaluations itself. Here they get only one explanation, while the run
        is open (has no final digest), of why an early result can be worse than the script's alone.
        """
        if not isinstance(event, EvaluationReported):
            text = event_text(event)
        elif report.digest or self._has_explained_lag:
            text = ""
        else:
            text = lag_text(event, max(report.step, event.global_step), report.tokens)
            self._has_explained_lag = bool(text)
        if text:
            self._display.note(text)

    def _show_progress(self) -> None:
        """Measures the run's speed, and prints a status line if one is due."""
        report = self._report
        if report is None:
            return
        now_seconds = time.monotonic()
        merge_rate = self._merge_rate.measure(now_seconds, report.merges)
        token_rate = self._token_rate.measure(now_seconds, report.tokens)
        if not self._display.take_progress_turn():
            return
        end = EndConfig.model_construct(steps=report.end_merges, tokens=report.end_tokens)
        left = seconds_left(end, (report.merges, report.tokens), (merge_rate, token_rate))
        is_silent = not report.has_left and time.time() > report.expiry_seconds
        state = "silent" if is_silent else _state_text(report)
        is_moving = not (is_silent or report.digest)  # only a closed run has a digest
        self._display.note(_status_line(self._learner, report, state, left if is_moving else None))


def _status_line(learner: str, report: LearnerReport, state: str, left: float | None) -> str:
    parts = [done_text(report.progress, report.merges, left)]
    if report.loss is not None:
        parts.append(validation_text(report.loss, report.is_score, digits=3))
    return " | ".join([*parts, learner_text(learner, report.step, state)])


def _summary_lines(learner: str, report: LearnerReport) -> list[str]:
    """How the run ended for this learner, what it trained, and the last validation."""
    if report.digest:  # of the final model, so the run is closed
        lines = [f"run {report.run} has finished after {report.merges} merges"]
    else:
        lines = [f"this learner has left run {report.run} before its end"]
    if report.own_tokens:
        # `whole_percent` rounds down. Add half a percent, since a run's tokens are an estimate.
        percent = min(100, whole_percent(report.own_tokens / report.tokens + 0.005))
        lines.append(
            f"learner {learner} trained the script to step {report.step}, on {percent} % of the "
            f"run's {report.unit}"
        )
    else:
        lines.append(f"learner {learner} trained no step")
    if report.loss is not None:
        name = "score" if report.is_score else "loss"
        value = -report.loss if report.is_score else report.loss  # a score is stored negated
        lines.append(f"validation {name} of the merged model: {value:.3f} {report.loss_place}")
    if report.digest:
        lines.append(f"the run's final model: {report.digest[:16]}")
    return lines


def _state_text(report: LearnerReport) -> str:
    if report.has_left:
        return "finished" if report.digest else "stopped"
    if report.is_evaluating:
        return "evaluating"
    return wait_text(report.waiting) if report.waiting else "training"
