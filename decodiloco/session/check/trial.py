"""Runs the searches of `up --check` during a script's first steps."""

from __future__ import annotations

from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.session.check.heap import HeapWatch
from decodiloco.session.check.variables import VariableWatch
from decodiloco.session.policy import SharedLength

CHECKED_STEPS = 64


class Trial:
    """A trial run of `CHECKED_STEPS` steps. The session ends the script once it `is_over`."""

    def __init__(self, trained: UserModel, policy: SharedLength) -> None:
        self._policy = policy
        self._heap = HeapWatch(trained)
        self._variables = VariableWatch(trained)

    @property
    def is_over(self) -> bool:
        return self._policy.steps >= CHECKED_STEPS

    def after_step(self) -> None:
        """Runs both searches, and puts the checksum of the first batches into the work report."""
        self._heap.after_step()
        self._variables.after_step()
        self._policy.report.batch_checksum = self._variables.batch_checksum
