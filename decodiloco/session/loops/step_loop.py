"""Implements `session.steps()`, which numbers the steps of a loop that draws its own batches.

Each number counts as one batch. If the rows may be divided, the loop asks how many to draw.

The *clock* is the step at which the script alone would be. A batch is *unreported* until
`session.step` follows it.
"""

from __future__ import annotations

from collections.abc import Iterator

from decodiloco.session.loops.loop import SharedLoop
from decodiloco.session.loops.released import RoundNumbers
from decodiloco.session.machine.parts import ScriptBatch
from streams.errors import UsageError


class StepLoop(SharedLoop):
    """The loop of a script without `data`. It learns the batch size from `batch_size`."""

    has_data = False
    _asked_rows = 0  # the last answer of `batch_size`, which the loop may keep using

    def steps(self) -> Iterator[int]:
        """Yields the numbers of the steps that this learner takes, until script or run ends."""
        policy = self._policy
        clock = policy.clock
        policy.seed_apart()
        clock.keeps_parity = True
        numbers = RoundNumbers(clock, policy.length.steps, policy.length.batch.may_split)
        while self._position < clock.total and not self._member.view.has_ended:
            number = numbers.at(self._position, self.uses_every)
            self._before_batch(None)
            yield number
            self._after_batch()

    def batch_size(self, whole: int) -> int:
        """Returns the rows that this learner draws, if the script alone draws `whole`."""
        policy = self._policy
        script = policy.division.script
        if not policy.length.batch.is_divisible:
            return whole
        has_begun = self._unreported or policy.steps
        if not has_begun:  # the loop may keep what it gets now
            return min(whole, policy.rows_max or whole)
        if not script.rows:
            self._divide(policy.length.batch._replace(rows=whole))
        elif whole != script.rows:
            raise UsageError(
                f"session.batch_size: got {whole} after {script.rows}; always pass the batch size "
                "that tokens_per_step is for"
            )
        self._asked_rows = policy.rows
        return self._asked_rows

    def end_step(self, tokens: int, cursor: bytes) -> bytes:
        """Accounts for a step's rows, and returns the script's own cursor."""
        policy = self._policy
        if self._asked_rows:
            policy.taken_rows += [self._asked_rows] * self._unreported
        elif not policy.steps and policy.length.batch.is_divisible:
            # The loop has not asked for its batch size, so it draws whole batches.
            self._divide(ScriptBatch(limit="data"))
        policy.clock.unit = max(policy.clock.unit, self._unreported)
        self.tokens = 0
        return super().end_step(tokens, cursor)

    def _divide(self, batch: ScriptBatch) -> None:
        """Chooses this learner's part anew, once the first step has shown the script's batch."""
        self._policy.clock.periods = ()  # a number is handed out, so no earlier mark may follow
        self._policy.divide(batch)
