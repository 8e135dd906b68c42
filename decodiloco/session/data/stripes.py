"""Shards an indexed loader by the learners' speeds, in the order that the script reads it.

Each batch in that order, or each row if batches are split, has a number from 0 to 1: the fractional
part of its index times the golden ratio, which spreads any stretch evenly. A learner walks through
all of them, and takes those whose numbers are in its `Stripe`. Stripes are as wide as learners are
fast, so all walk at one pace, and a border can move at any time without a gap or an overlap.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any, NamedTuple

from decodiloco.session.data.data_order import (
    DataCursor,
    DataSource,
    ResumableBatches,
    is_in_stripe,
)
from decodiloco.session.data.length import ENDLESS_BATCHES
from decodiloco.session.machine.length import ScriptLength
from streams.errors import UsageError


class Stripe(NamedTuple):
    """The interval of numbers that a learner takes now: of rows, or of batches if `rows` is 0."""

    low: float
    high: float
    rows: int  # of its next batch
    run_passes: float  # the passes over the data that the run's tokens amount to


class StripeSource(NamedTuple):
    """What `StripedBatches` must know of script and run.

    A learner that is over `lag_steps_max` behind the run skips what the others have taken.
    """

    length: ScriptLength
    stripe: Callable[[], Stripe]
    on_rows: Callable[[int], None]  # of each batch that is handed out, if rows are divided
    lag_steps_max: int
    repeats: int = 1  # see `DataShard`


class StripedBatches(ResumableBatches):
    """Yields the batches of this learner's stripe, without end.

    Its cursor and each `offset` count rows if batches are split, and otherwise batches. They count
    those of all learners, so they hold for any part of the batch.
    """

    def __init__(self, data: DataSource, slot: int, cursor: Any, source: StripeSource) -> None:
        length = source.length
        self._source = source
        self._rows = length.batch.rows  # of the script's batch; 0 if they are not divided
        super().__init__(data, slot, cursor)
        batches = (length.pass_batches and len(self.loader)) or ENDLESS_BATCHES
        self._pass_size = length.pass_rows if self._rows else batches // source.repeats
        self._lag_max = source.lag_steps_max * length.step_batches * (self._rows or 1)
        # Cursor and rows of each batch that is chosen but not handed out, since workers read ahead.
        self._ahead: deque[tuple[DataCursor, int]] = deque()
        self._chosen: list[int] = []  # the next batch's indices; too few wait for the next pass
        # A first start tolerates no lag, and so begins where the run is.
        self._endless = self._read(lag_max=0 if cursor is None else self._lag_max)

    def __next__(self) -> Any:
        return next(self._endless)

    def _samples_per_count(self) -> int:
        return self._passes.ranks if self._rows else self._passes.samples_per_batch

    def _read(self, lag_max: float | None) -> Iterator[Any]:
        """Yields the loaded batches from the cursor on, and moves the cursor with each.

        It begins at the run's offset instead if that is more than `lag_max` ahead.
        """
        passes = self.passes
        first = self._at.batches  # the offset in that pass to begin at
        order = self._passes.order
        drawn = 0  # passes whose order has been drawn
        # A sampler may shuffle in place, or keep a generator. Then each pass depends on all before.
        has_state = [*islice(order(0), 2)] != [*islice(order(0), 2)]
        while True:
            offset = self._caught_up(passes * self._pass_size + first, lag_max)
            passes, first = divmod(offset, self._pass_size)
            if has_state:
                for missed in range(drawn, passes):
                    deque(order(missed), maxlen=0)  # draws the order, and drops it
            for batch in self._passes.choose(self._indices(order(passes), passes, first)):
                self._at, rows = self._ahead.popleft()
                if self._rows:
                    self._source.on_rows(rows)
                yield from [batch] * self._source.repeats
            passes += 1
            drawn = passes
            first = 0
            lag_max = None

    def _indices(self, order: Iterator[list[int]], passes: int, first: int) -> Iterator[list[int]]:
        """Yields the sample indices of this learner's batches in a pass, from offset `first` on."""
        batches = islice(order, 0, None, self._source.repeats)
        block = 1 if self._rows else self._passes.block
        items = ([row] for batch in batches for row in batch) if self._rows else batches
        stripe = self._source.stripe()
        start = passes * self._pass_size
        offset = -1
        for offset, rows in enumerate(items):
            if offset >= first and is_in_stripe((start + offset) // block, stripe.low, stripe.high):
                self._chosen += rows
                if len(self._chosen) >= stripe.rows:
                    yield self._pop_chosen_batch(passes, offset)
                    stripe = self._source.stripe()
                    first = self._caught_up(start + offset) - start
        if offset < 0:
            raise UsageError(f"pass {passes + 1} over the data has no batch")
        is_alone = stripe[:3] == (0, 1, self._rows)
        if is_alone and self._chosen and len(self._chosen) == (offset + 1) % self._rows:
            yield self._pop_chosen_batch(passes, offset)  # the script's own short batch

    def _pop_chosen_batch(self, passes: int, offset: int) -> list[int]:
        """Returns the chosen indices as a batch, and queues the cursor after its last `offset`."""
        rows = self._chosen
        self._chosen = []
        self._ahead.append((self._at._replace(passes=passes, batches=offset + 1), len(rows)))
        return rows

    def _caught_up(self, offset: int, lag_max: float | None = None) -> int:
        """Returns `offset`, or the run's if that is more than `lag_max` ahead.

        Both count over all passes. The default `lag_max` grows as the stripe narrows: the more
        others train, the less certain is the run's offset.
        """
        low, high, _, run_passes = self._source.stripe()
        reached = round(run_passes * self._pass_size)
        lag_max = self._lag_max / (high - low) if lag_max is None else lag_max
        return reached if reached - offset > lag_max else offset
