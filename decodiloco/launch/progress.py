"""The progress of a local run: its view, the heartbeats of its learners, and the kills it survived.

Pure: the caller passes the time of its own clock with everything that it reports.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from decodiloco.config.times import faded_seconds
from decodiloco.health.batch_parts import DIVIDED_AVERAGE, GAPS_IN_ORDER, part_lines, part_text
from decodiloco.health.diagnosis import diagnose, quorum_sizes
from decodiloco.health.merged_share import low_share_problems, merged_shares
from decodiloco.health.problems import Problem
from decodiloco.launch.narration import lag_text
from decodiloco.monitor.status.describe import describe
from decodiloco.monitor.status.report import StatusReport, status_report
from decodiloco.monitor.status.snapshot import FoldedTape
from decodiloco.protocol.state import RunState
from decodiloco.store.run.opening import Opening
from streams.envelope import Envelope
from streams.event_parts import BatchPart
from streams.events import (
    EvaluationReported,
    HardshipInjected,
    LearnerJoined,
    LearnerLeft,
    LearnerLost,
    MetricReported,
    SyncerTookOver,
)
from streams.heartbeats import Heartbeat
from streams.sanitize import sanitize

SYNCERS = "the syncers"  # no learner id


class _Heard(NamedTuple):
    """A process's newest heartbeat, and when it came."""

    seconds: float
    heartbeat: Heartbeat


@dataclass(slots=True)
class LeaderOutage:
    """The time from the kill of the leading syncer until another one leads."""

    syncer: str
    began_seconds: float
    seconds: float | None = None
    steps: dict[str, list[int]] = field(default_factory=dict)  # of each heartbeat, by learner

    def steps_made(self) -> dict[str, int]:
        """Inner steps during the outage, for learners with at least two heartbeats in it."""
        by_id = sorted(self.steps.items())
        return {id_: steps[-1] - steps[0] for id_, steps in by_id if len(steps) > 1}


class RunProgress:
    """What the display, the planned faults and the summary are made from."""

    def __init__(self, opening: Opening, earlier: FoldedTape | None = None) -> None:
        self.folded = earlier or FoldedTape.empty(opening)
        self.view = self.folded.view
        self.kept = self.folded.kept  # the merges whose model the store still has
        self.leader: str | None = None
        self.expected: Sequence[str] = ()  # learners that were started or invited
        self.own: Sequence[str] = ()  # learners that this command runs, and whose output it shows
        self.given_up: Sequence[str] = ()  # own learners that are not restarted any more
        self.hung: Sequence[str] = ()  # own learners whose script was ended for a hang
        # By own learner whose script has ended well, the milestones that it has reported.
        self.ended_scripts: Mapping[str, Counter[str]] = {}
        self._has_metrics = False  # a script has results besides the one that decides
        self._evaluation: EvaluationReported | None = None  # the newest event, if it is one
        self._advised: set[str] = set()  # the topics of `new_advice` that were shown
        self.other_weights: Sequence[str] = ()  # own learners that replaced the final weights
        self.all_kept = False  # each own script still had the final weights at its exit
        self.has_second_training = False  # the command tried to train again, and was refused
        self.starting: set[str] = set()  # own learners until they join, SYNCERS until one leads
        self.missed_faults = 0  # planned faults that have not happened, so far
        self.late_faults = 0  # those that came more than one merge of each fragment late
        self.unreported_steps = 0  # of killed learners, which only their heartbeats have shown
        self.outages: list[LeaderOutage] = []
        self._silent_seconds = faded_seconds(opening.run.times)
        self._heartbeats: dict[str, _Heard] = {}  # by learner
        self._syncer_heartbeats: dict[str, _Heard] = {}
        self._syncer_heard_seconds: float | None = None
        self._applied_seconds = 0.0
        self.parts: dict[str, BatchPart] = {}  # each learner's part of the batch, as last shown
        self._killed: set[str] = set()

    @property
    def state(self) -> RunState:
        return self.view.state

    @property
    def refused(self) -> int:
        return self.folded.totals.refused

    @property
    def injected_faults(self) -> list[HardshipInjected]:
        return self.folded.totals.injected_faults

    @property
    def fault_merges(self) -> list[int]:
        return self.folded.totals.fault_merges

    @property
    def training_seconds(self) -> float:
        return self.folded.totals.clock.seconds

    @property
    def merge_gap_seconds(self) -> float:
        return self.folded.totals.merge_gap_seconds

    def restart(self, learners: Iterable[str]) -> None:
        """Notes that the syncers and these learners are starting, after the events so far."""
        self.leader = None
        self.own = tuple(learners)
        self.starting = {SYNCERS, *(id_ for id_ in self.own if not self.has_finished(id_))}

    def apply(self, envelope: Envelope, now_seconds: float) -> str | None:
        """Apply the next event of the tape; its text, if it is worth a line in the progress log."""
        self.folded.apply(envelope)
        self._applied_seconds = now_seconds
        description = describe(envelope.event)
        text = None if description.level == "detail" else str(description)
        self._evaluation = None
        match envelope.event:
            case EvaluationReported() as evaluation:
                self._evaluation = evaluation
            case MetricReported():
                self._has_metrics = True
            case LearnerJoined(learner=learner):
                self._killed.discard(learner)
                self.starting.discard(learner)
                self._heartbeats.pop(learner, None)
            case LearnerLeft(learner=learner) | LearnerLost(learner=learner):
                self._killed.discard(learner)
            case SyncerTookOver(syncer=syncer):
                self.leader = syncer
                self.starting.discard(SYNCERS)
                for outage in self.outages:
                    if outage.seconds is None:
                        outage.seconds = now_seconds - outage.began_seconds
                        text = f"{text}, {outage.seconds:.1f} s after {outage.syncer} was killed"
            case _:
                pass
        return text

    def new_parts(self) -> list[str]:
        """Lines for the learners whose part of the batch has changed since the last call.

        The first lines wait for a merge, and until all learners have chosen their parts.
        """
        works = {learner.id: learner.work for learner in self.state.live_learners if learner.work}
        parts = {id_: work.part for id_, work in works.items() if work.part}
        have_all_chosen = bool(self.state.step) and len(parts) == len(works)
        if not (self.parts or have_all_chosen):
            return []
        changed = {
            id_: part
            for id_, part in parts.items()
            if id_ not in self.parts or part_text(part) != part_text(self.parts[id_])
        }
        self.parts = self.parts | parts
        return part_lines(changed)

    def new_advice(self) -> list[str]:
        """Returns advice for the script's author that has just begun to apply, once per topic.

        It reads how the learners divide the batch, which `new_parts` updates; so call that first.
        """
        advice = {}
        is_divided = any(part.divides_steps for part in self.parts.values())
        if is_divided and not self.state.config.script.has_average:
            advice["average"] = DIVIDED_AVERAGE
        if len(self.parts) > 1 and any(part.is_in_order for part in self.parts.values()):
            advice["order"] = GAPS_IN_ORDER
        if self._has_metrics and self.view.evaluations:
            name = sanitize(self.view.evaluations[-1].name)
            deciding = f"`{name}`" if name else "the one without a name"
            advice["best"] = (
                f"of the script's results, {deciding} decides which model is the best; "
                "`monitor=` of join chooses that"
            )
        if lag := self._lag_text():
            advice["lag"] = lag
        lines = [text for topic, text in advice.items() if topic not in self._advised]
        self._advised.update(advice)
        return lines

    def _lag_text(self) -> str:
        """Explains that the newest event evaluated a merged model that was behind the learners.

        Empty if it is no such evaluation, and for a closing run, whose steps jump to their end.
        """
        if self._evaluation is None or self.state.closing:
            return ""
        learners = self.state.learners.values()
        tokens = self.state.opening.tokens + sum(learner.tokens_trained for learner in learners)
        return lag_text(self._evaluation, self.view.global_step, tokens)

    def apply_heartbeat(self, heartbeat: Heartbeat, now_seconds: float) -> None:
        """Take in the heartbeat of a learner or a syncer."""
        if heartbeat.role == "syncer":
            self._syncer_heartbeats[heartbeat.sender] = _Heard(now_seconds, heartbeat)
            self._syncer_heard_seconds = now_seconds
        learner = heartbeat.sender
        if heartbeat.role != "learner" or learner not in self.state.learners:
            return
        self._heartbeats[learner] = _Heard(now_seconds, heartbeat)
        for outage in self.outages:
            if outage.seconds is None:
                outage.steps.setdefault(learner, []).append(heartbeat.count("learner_step"))

    def lacks_syncer(self, now_seconds: float) -> bool:
        """Whether one is needed, but none was heard for longer than a restart takes."""
        if self._syncer_heard_seconds is None:  # the first call starts the clock
            self._syncer_heard_seconds = now_seconds
        is_silent = now_seconds - self._syncer_heard_seconds > self.state.config.times.lost_seconds
        return is_silent and (self.state.closed is None or bool(self.live_learners))

    def record_kill(self, target: str, now_seconds: float) -> None:
        """Notes that an injected fault has just killed this syncer or learner.

        The leader's kill begins an outage. A learner loses the steps that its last heartbeat had
        shown, but the tape had not.
        """
        if target == self.leader:
            self.leader = None
            self.outages.append(LeaderOutage(target, now_seconds))
        else:
            self._killed.add(target)
        if target in self._heartbeats:
            trained = self._heartbeats[target].heartbeat.count("learner_step")
            self.unreported_steps += max(0, trained - self.state.learners[target].learner_step)

    @property
    def live_learners(self) -> tuple[str, ...]:
        """Learners that joined and neither ended nor were killed, by id."""
        ids = (learner.id for learner in self.state.live_learners)
        return tuple(id_ for id_ in ids if id_ not in self._killed)

    def has_finished(self, learner: str) -> bool:
        """Whether a learner left because the run was over."""
        known = self.state.learners.get(learner)
        has_left = known is not None and known.status == "left" and learner not in self.starting
        return has_left and self.view.departures[learner].reason == "finished"

    def is_finished(self, has_evaluator: bool = True) -> bool:
        """Whether the run is closed, no learner is left in it and its last model is evaluated."""
        closed = self.state.closed
        if closed is None or self.live_learners:
            return False
        return not has_evaluator or any(
            report.versions == closed.versions for report in self.view.evaluations
        )

    def report(self, now_seconds: float) -> StatusReport:
        """The status report, with `silent_seconds` and how it ended for each learner."""
        heartbeats = {f"learner/{id_}": heard.heartbeat for id_, heard in self._heartbeats.items()}
        report = status_report(self.view, heartbeats, self.view.time_seconds)
        for learner in report["learners"]:
            id_ = learner["learner"]
            heard = self._heartbeats.get(id_)
            silent_seconds = None if heard is None else now_seconds - heard.seconds
            learner["silent_seconds"] = silent_seconds
            learner["state"] = self._learner_state(id_, learner["state"])
            if learner["state"] == "killed":
                learner["tokens_per_second"] = 0.0
            elif id_ in self.live_learners and (silent_seconds or 0.0) > self._silent_seconds:
                learner["state"] = "silent"
        report["problems"] = [problem.as_plain() for problem in self._problems(now_seconds)]
        report["awaited"] = [id_ for id_ in self.expected if id_ not in self.state.learners]
        report["leader"] = self.leader
        report["is_starting"] = SYNCERS in self.starting
        if self.leader is None:
            report["seconds_left"] = None
        trained = sum(learner["tokens"] for learner in report["learners"])
        report["tokens"] = self.state.opening.tokens + trained
        report["tokens_per_second"] = sum(row["tokens_per_second"] for row in report["learners"])
        return report

    def waiting_text(self, now_seconds: float) -> str:
        """The learners that wait, and for what, in brackets; empty if none does."""
        waiting = [
            f"{learner['learner']} waits for the {learner['waiting']}"
            for learner in self.report(now_seconds)["learners"]
            if learner["state"] == "waiting"
        ]
        return f" ({', '.join(waiting)})" if waiting else ""

    def _problems(self, now_seconds: float) -> list[Problem]:
        """The diagnosis of the run, without the problems that are normal while processes start."""
        heard = {
            f"{heartbeat.role}/{heartbeat.sender}": heartbeat
            for seconds, heartbeat in (
                *self._heartbeats.values(),
                *self._syncer_heartbeats.values(),
            )
            if now_seconds - seconds <= self.state.config.times.lost_seconds
        }
        tape_seconds = self.view.time_seconds + now_seconds - self._applied_seconds
        low_shares = low_share_problems(merged_shares(self.state, heard, self.view.activity))
        found = diagnose(
            self.view.activity, quorum_sizes(self.state), heard, tape_seconds, low_shares
        )
        expected = ["no_quorum"] if self.starting else []
        # Until the present leader has merged, a stalled round is one left by the last start.
        if self.starting and not self.view.activity.term_merges:
            expected.append("round_stalled")
        return [problem for problem in found if problem.kind not in expected]

    def _learner_state(self, learner: str, reported: str) -> str:
        """A learner's state: what only the launcher knows, or else what `status` reports."""
        if learner in self.given_up:
            return "given up"
        if learner in self.starting:
            return "starting"
        if self.state.learners[learner].status == "left":
            return self.view.departures[learner].reason.replace("asked", "stopped")  # asked to stop
        if learner in self._killed:
            return "killed"
        has_just_joined = reported == "silent" and learner not in self._heartbeats
        return "starting" if has_just_joined else reported
