"""The diagnosis inside a syncer: the leader logs it and sends it with its heartbeats."""

from __future__ import annotations

from decodiloco.config.times import DIAGNOSIS_SECONDS, MERGED_SHARES_SECONDS
from decodiloco.health.activity import Presence, RoundProgress, RunActivity
from decodiloco.health.diagnosis import diagnose, quorum_sizes
from decodiloco.health.liveness import Liveness
from decodiloco.health.merged_share import low_share_problems, merged_shares
from decodiloco.health.problem_log import ProblemLog
from decodiloco.health.problems import Problem
from decodiloco.health.relay import is_leading, problem_values
from decodiloco.process.host import Host
from decodiloco.protocol.rounds import offers_for_round
from decodiloco.protocol.state import RunState
from streams.heartbeats import Heartbeat, HeartbeatValue


class LeaderDiagnosis:
    """Apply every event after the given state to `activity`, also while standing by."""

    def __init__(self, state: RunState, liveness: Liveness, host: Host) -> None:
        self.activity = _activity_at(state, host.wall_time())
        self._liveness = liveness
        self._host = host
        self._log = ProblemLog(host.logger("syncer"))
        self._values: dict[str, HeartbeatValue] = {}
        self._due_seconds = self._shares_due_seconds = host.monotonic()
        self._low_shares: list[Problem] = []

    def annotate(self, own: Heartbeat, state: RunState) -> Heartbeat:
        """The syncer's heartbeat with the run's problems, if it leads. Logs those that are new."""
        lost_seconds, liveness = state.config.times.lost_seconds, self._liveness
        can_judge = liveness.is_connected() and liveness.listened_seconds() >= lost_seconds
        if not (is_leading(own) and can_judge):
            return own
        if self._host.monotonic() >= self._due_seconds:
            self._due_seconds = self._host.monotonic() + DIAGNOSIS_SECONDS
            heard = {**liveness.recent_heartbeats(lost_seconds), f"syncer/{own.sender}": own}
            if self._host.monotonic() >= self._shares_due_seconds:
                self._shares_due_seconds = self._host.monotonic() + MERGED_SHARES_SECONDS
                self._low_shares = low_share_problems(merged_shares(state, heard, self.activity))
            now_seconds, low = self._host.wall_time(), self._low_shares
            problems = diagnose(self.activity, quorum_sizes(state), heard, now_seconds, low)
            self._log.update(problems)
            self._values = {"problems": len(problems), **problem_values(problems)}
        return Heartbeat(own.role, own.sender, {**own.values, **self._values})


def _activity_at(state: RunState, now_seconds: float) -> RunActivity:
    """A state has no times, so the age of its rounds counts from now."""
    phase = "closed" if state.closed else "closing" if state.closing else "open"
    activity = RunActivity(state.position, now_seconds, phase, state.leader, state.fence)
    for name, learner in state.learners.items():
        activity.learners[name] = Presence(learner.status, why=learner.marked_for)
    for number, round_ in state.rounds.items():
        answered = {offer.learner for offer in offers_for_round(state, round_)}
        activity.rounds[number] = RoundProgress(now_seconds, not round_.is_open, answered)
    return activity
