"""Diagnoses the run inside a syncer: the leader logs its problems and sends them in heartbeats.

`decodiloco.health` finds the problems; this file gives it the state and the heartbeats, and limits
how often it looks.
"""

from __future__ import annotations

from decodiloco.config.times import DIAGNOSIS_SECONDS
from decodiloco.health.activity import Presence, RoundProgress, RunActivity
from decodiloco.health.diagnosis import diagnose, quorum_sizes
from decodiloco.health.merged_share import low_share_problems, merged_shares
from decodiloco.health.problem_log import ProblemLog
from decodiloco.health.problems import Problem
from decodiloco.health.relay import is_leading, problem_values
from decodiloco.process.host import Host
from decodiloco.protocol.rounds import deltas_for_round
from decodiloco.protocol.state import RunState
from decodiloco.retention.budget import StoreBudget
from decodiloco.syncer.liveness import Liveness
from streams.heartbeats import Heartbeat, HeartbeatValue

# For the leader's next look at all token accounts; then: a low merged share is logged.
MERGED_SHARES_SECONDS = 30.0


class LeaderDiagnosis:
    """The problems of a run, as a syncer sees them.

    Apply every event after the given state to `activity`, also while standing by.
    """

    def __init__(self, state: RunState, liveness: Liveness, host: Host) -> None:
        self.activity = _activity_at(state, host.wall_time())
        self._liveness = liveness
        self._host = host
        self._log = ProblemLog(host.logger("syncer"))
        self._values: dict[str, HeartbeatValue] = {}  # the last diagnosis, for heartbeats
        self._due_seconds = host.monotonic()  # when to diagnose next
        self._shares_due_seconds = self._due_seconds  # when to count the merged tokens next
        self._low_shares: list[Problem] = []  # learners of whose tokens too few were merged
        self._budgeted_learners = 0  # for how many the store's budget was checked

    def annotate(self, own: Heartbeat, state: RunState) -> Heartbeat:
        """The syncer's heartbeat with the run's problems, if it leads. Logs those that are new."""
        lost_seconds = state.config.times.lost_seconds
        # Silence means nothing to a syncer that is cut off, or has only just begun to listen.
        can_judge = (
            self._liveness.is_connected() and self._liveness.listened_seconds() >= lost_seconds
        )
        if not (is_leading(own) and can_judge):
            return own
        self._check_budget(state)
        if self._host.monotonic() >= self._due_seconds:
            self._due_seconds = self._host.monotonic() + DIAGNOSIS_SECONDS
            self._diagnose(own, state)
        return Heartbeat(own.role, own.sender, {**own.values, **self._values})

    def _check_budget(self, state: RunState) -> None:
        """Warns if the store will exceed its budget, whenever more learners have joined."""
        learners = len(state.learners)
        if learners <= self._budgeted_learners:
            return
        self._budgeted_learners = learners
        overrun = StoreBudget.of(state.config, state.layout, learners, state.rules).overrun()
        if overrun:
            self._host.logger("syncer").warning(overrun)

    def _diagnose(self, own: Heartbeat, state: RunState) -> None:
        """Finds the current problems, logs the new ones, and keeps all for the next heartbeats."""
        heard = self._liveness.recent_heartbeats(state.config.times.lost_seconds)
        heard = {**heard, f"syncer/{own.sender}": own}
        if self._host.monotonic() >= self._shares_due_seconds:
            self._shares_due_seconds = self._host.monotonic() + MERGED_SHARES_SECONDS
            self._low_shares = low_share_problems(merged_shares(state, heard, self.activity))
        now_seconds = self._host.wall_time()
        problems = diagnose(
            self.activity, quorum_sizes(state), heard, now_seconds, self._low_shares
        )
        self._log.update(problems)
        self._values = {"problems": len(problems), **problem_values(problems)}


def _activity_at(state: RunState, now_seconds: float) -> RunActivity:
    """The activity of a run in this state. A state has no times, so its rounds count from now."""
    phase = "open"
    if state.closed:
        phase = "closed"
    elif state.closing:
        phase = "closing"
    activity = RunActivity(state.position, now_seconds, phase, state.leader, state.fence)
    for name, learner in state.learners.items():
        activity.learners[name] = Presence(learner.status, why=learner.marked_for)
    for number, round_ in state.rounds.items():
        answered = {delta.learner for delta in deltas_for_round(state, round_)}
        activity.rounds[number] = RoundProgress(now_seconds, not round_.is_open, answered)
    return activity
