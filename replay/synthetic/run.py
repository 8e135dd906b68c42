"""Connects the syncer and the learners of a synthetic run.

Transfers, merges and messages take time but never fail. All timing comes from the learners'
schedules and random streams, so a cluster and a seed give the same tape in any process.
"""

from __future__ import annotations

from decodiloco.store.opening import Opening
from replay.synthetic.cluster import SyntheticCluster
from replay.synthetic.context import LearnerPlan, SyntheticContext
from replay.synthetic.learner_slot import LearnerSlot
from replay.synthetic.syncer import SyntheticSyncer
from streams.envelope import Envelope
from streams.events import RunOpened


class SyntheticRun:
    """Add the learners, call `play`, then read `syncer.tape`."""

    def __init__(
        self, opening: Opening, opened: RunOpened, cluster: SyntheticCluster, seed: int
    ) -> None:
        self._context = SyntheticContext(opening, cluster, seed)
        self._slots: list[LearnerSlot] = []
        self.syncer = SyntheticSyncer(self._context, opened, self._publish)

    def add_learner(self, plan: LearnerPlan) -> None:
        self._slots.append(LearnerSlot(self._context, plan, self.syncer))

    def play(self, seconds_max: float) -> bool:
        """Returns whether the run closed and all learners left within the time limit."""
        for slot in self._slots:
            slot.begin()
        self._context.scheduler.run_until(seconds_max)
        return self.syncer.state.closed is not None and not self.syncer.state.live_learners

    def _publish(self, envelope: Envelope) -> None:
        def deliver() -> None:
            for slot in self._slots:
                slot.receive(envelope)

        self._context.scheduler.call_later(self._context.cluster.message_seconds, deliver)
