"""Implements `session.steps()`, which numbers the steps of a loop that draws its own batches.

Each number counts as one batch. If the rows may be divided, the loop asks how many to draw.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property

from decodiloco.session.loops.loop import SharedLoop
from decodiloco.session.loops.released import NumberGroups, RoundNumbers
from decodiloco.session.machine import events, rules_6
from decodiloco.session.machine.parts import ScriptBatch
from streams.errors import UsageError


class StepLoop(SharedLoop):
    """The loop of a script without `data`. It learns the batch size from `batch_size`."""

    has_data = False
    _asked_rows = 0  # the last answer of `batch_size`, which the loop may keep using
    _is_seeded = False

    def steps(self) -> Iterator[int]:
        """Yields the numbers of the steps that this learner takes, until script or run ends."""
        policy = self._policy
        if not self._is_seeded:
            self._is_seeded = True
            policy.seed_apart()
        numbers = RoundNumbers(policy.length.batch.may_split)
        while self.position.has_numbers_left and not self._member.view.has_ended:
            periods = numbers.periods(self.position, self.uses_every)
            if periods != self.position.periods:
                policy.tracker.send(events.Marked(periods))
            number = numbers.at(self.position, self.uses_every)
            self._before_batch(None)
            # After a restart it may come before the limit on rows has stretched the count.
            if number + 1 == policy.length.steps and policy.is_as_script:
                policy.tracker.send(events.LastBatchTaken())
            yield number
            self._after_batch()

    def batch_size(self, whole: int) -> int:
        """Returns the rows that this learner draws, if the script alone draws `whole`."""
        policy = self._policy
        division = self.position.division
        if not policy.length.batch.is_divisible:
            return whole
        has_begun = self.position.pending or policy.steps
        if not has_begun:  # the loop may keep what it gets now
            return min(whole, division.rows_max or whole)
        if not division.script.rows:
            policy.divide(policy.length.batch._replace(rows=whole))
        elif whole != division.script.rows:
            raise UsageError(
                f"session.batch_size: got {whole} after {division.script.rows}; always pass the "
                "batch size that tokens_per_step is for"
            )
        self._asked_rows = policy.rows
        return self._asked_rows

    def end_step(self, tokens: int, cursor: bytes) -> bytes:
        """Accounts for a step's rows, and returns the script's own cursor."""
        policy = self._policy
        if self._asked_rows:
            policy.taken_rows += [self._asked_rows] * self.position.pending
        elif not policy.steps and policy.length.batch.is_divisible:
            # The loop has not asked for its batch size, so it draws whole batches.
            policy.divide(ScriptBatch(limit="data"))
        size_of = self._groups.size if policy.is_as_script else rules_6.longest_group
        if (size := size_of(self.position)) != self.position.group:
            policy.tracker.send(events.Grouped(size))
        self.tokens = 0
        return super().end_step(tokens, cursor)

    @cached_property
    def _groups(self) -> NumberGroups:
        return NumberGroups()
