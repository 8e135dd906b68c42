"""How runs up to rules 6 count. Frozen: `replay retrain` recomputes their steps with it.

It keeps their faults, which their journals depend on. A stretched count is not scaled back, a
skipped batch counts as a step, and one long step makes a loop over numbers skip by that length.
"""

from __future__ import annotations

from decodiloco.session.machine.position import Position


class PositionOfRules6(Position):
    """Each method replaces the one of `Position`."""

    def script_step(self) -> int:
        return (self.done - self.stepless) // self.accumulation

    @property
    def end(self) -> int:
        return self.total

    @property
    def stepless(self) -> int:
        if not self.length.has_leftovers:
            return 0
        return self.trained - self.surplus - self.accumulation * self.steps

    @property
    def knows_surplus(self) -> bool:
        return True

    @property
    def counts_extra_step(self) -> bool:
        """It raises no step, but `every` does not answer for the last one again."""
        return self.is_read_ahead

    @property
    def is_as_alone(self) -> bool:
        return False

    def schedule_progress(self, period: int) -> float:
        return self.progress

    def accumulation_for(self, group: int) -> int:
        return self.accumulation

    @property
    def grain(self) -> int:
        return 1

    @property
    def own_steps(self) -> float:
        return self.own_fraction

    @property
    def may_stretch(self) -> bool:
        return False

    @property
    def may_aim_at_end(self) -> bool:
        return False

    @property
    def cut_batches(self) -> int:
        return 0

    def left_out_before(self, epoch: int) -> int:
        return 0 if self.divides_steps else max(0, self.epoch_start(epoch) - self.next_batch)


def longest_group(position: Position) -> int:
    """How many numbers of `session.steps()` make a step, in place of `released.NumberGroups`."""
    return max(position.group, position.pending)
