"""One learner id in a synthetic run, across all its incarnations."""

from __future__ import annotations

from functools import partial

from decodiloco.learner import machine
from decodiloco.learner.state import LearnerState
from replay.synthetic.context import LearnerPlan, SyntheticContext
from replay.synthetic.learner import SyntheticLearner
from replay.synthetic.schedule import Lifetime
from replay.synthetic.syncer import SyntheticSyncer
from streams.envelope import Envelope
from streams.events import LearnerMessage, learner_of

END_DELAY_SECONDS = 1e-6  # an incarnation ends after other callbacks for the same time


class LearnerSlot:
    """Starts and stops incarnations on schedule, and connects the current one to the syncer."""

    def __init__(
        self, context: SyntheticContext, plan: LearnerPlan, syncer: SyntheticSyncer
    ) -> None:
        self._context, self._plan, self._syncer = context, plan, syncer
        self._scheduler = context.scheduler
        self._incarnations = 0
        self._process: SyntheticLearner | None = None
        self._state_before_join = machine.begin(context.opening, plan.learner)

    def begin(self) -> None:
        """Schedules the start of every incarnation."""
        for lifetime in self._plan.schedule.lifetimes:
            self._scheduler.call_later(lifetime.begins_seconds, partial(self._start, lifetime))

    def receive(self, envelope: Envelope) -> None:
        if self._process and not self._process.is_dead and self._is_relevant(envelope):
            self._process.receive(envelope)

    def _start(self, lifetime: Lifetime) -> None:
        state = self._catch_up()
        if state.closed is not None:
            return
        self._incarnations += 1
        process = SyntheticLearner(self._context, self._plan, state, self._incarnations, self._send)
        self._process = process
        seconds = lifetime.ends_seconds - self._scheduler.now + END_DELAY_SECONDS
        if lifetime.ends == "killed":
            self._scheduler.call_later(seconds, partial(self._kill, process))
        elif lifetime.ends == "preempted":
            self._scheduler.call_later(seconds, process.leave)
        process.begin()

    def _send(self, message: LearnerMessage) -> None:
        """The message arrives even if its sender dies meanwhile."""
        deliver = partial(self._syncer.receive, message, self._plan.region)
        self._scheduler.call_later(self._context.cluster.message_seconds, deliver)

    def _kill(self, process: SyntheticLearner) -> None:
        """The syncer notices only after the heartbeat timeout."""
        process.kill()
        time_out = partial(self._syncer.declare_lost, self._plan.learner, self._is_running)
        self._scheduler.call_later(self._context.config.times.lost_seconds, time_out)

    def _is_running(self, incarnation: int) -> bool:
        process = self._process
        return bool(process and not process.is_dead and process.state.incarnation == incarnation)

    def _catch_up(self) -> LearnerState:
        """The state of a new process that has read the whole tape."""
        for envelope in self._syncer.tape[self._state_before_join.position :]:
            if self._is_relevant(envelope):
                self._state_before_join = machine.fold(self._state_before_join, envelope)
        return self._state_before_join

    def _is_relevant(self, envelope: Envelope) -> bool:
        return learner_of(envelope.event) in (None, self._plan.learner)
