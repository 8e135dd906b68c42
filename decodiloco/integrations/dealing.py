"""Deals the batches of one loader to the learners of a run, without any message between them.

All learners shuffle a pass alike and see it as a ring. Each begins at a place of its own and works
outwards in both directions, and all begin the next pass when the run has a pass's worth of tokens.
So a learner takes over what a slow, late or dead neighbour leaves.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any, NamedTuple

from decodiloco.integrations.data import PASSES_PER_SLOT, ResumableBatches, warn
from decodiloco.learner.data_start import first_window


class Deal(NamedTuple):
    """`learners` are those that the run began with; `run_passes` are its completed passes.

    A loader that yields each batch `repeats` times in a row gives them all to one learner.
    """

    slot: int
    learners: int
    run_passes: Callable[[], int]
    repeats: int = 1


def dealt_order(slot: int, learners: int, batches: int) -> list[int]:
    """All places in a pass, as this slot takes them."""
    start = first_window(slot, learners, batches)
    offsets = (-(n + 1) // 2 if n % 2 else n // 2 for n in range(batches))
    return [(start + offset) % batches for offset in offsets]


class DealtBatches(ResumableBatches):
    """A stream has no ring: all learners read it, and take its batches in turn."""

    def __init__(self, loader: Any, deal: Deal, cursor: Any, use_state: bool = False) -> None:
        super().__init__(loader, 0, cursor, use_state)
        self._deal = deal
        self._repeated: list[Any] = []
        if deal.slot >= deal.learners and not self._passes.can_choose:
            self._first_pass = deal.slot * PASSES_PER_SLOT
            warn(
                f"a stream is dealt to run.learners_min = {deal.learners} learners, so a further "
                "one may repeat their batches; raise that setting, or pass a function from the "
                "slot to that learner's loader"
            )

    def __next__(self) -> Any:
        self._repeated = self._repeated or [self._next_distinct()] * self._deal.repeats
        return self._repeated.pop()

    def _next_distinct(self) -> Any:
        slot, learners, run_passes, repeats = self._deal
        if not self._passes.can_choose:
            read = super().__next__
            return [read() for _ in range(learners * repeats)][slot % learners * repeats]
        if run_passes() > self.passes:
            self.seek(run_passes(), 0)
            self._batches = None
        return super().__next__()

    def _open_pass(self) -> Iterator[Any]:
        if not self._passes.can_choose:
            return super()._open_pass()
        self._passes.shuffle(self.passes)
        batches = list(islice(self.loader.batch_sampler, 0, None, self._deal.repeats))
        order = dealt_order(self._deal.slot, self._deal.learners, len(batches))
        return self._passes.choose([batches[place] for place in order], self._at.batches)
