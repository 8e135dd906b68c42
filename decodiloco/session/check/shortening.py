"""Cuts a script's training down for `up --check`, in the same way alone and in a run.

The session gets a short length and a short loader, and so runs as it does for any short script.
Only the numbers that the script sees are those of its whole length.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, NamedTuple

from decodiloco.session.data.data_order import DataSource, loader_of
from decodiloco.session.data.length import pass_length
from decodiloco.session.data.loader_passes import LoaderPasses
from decodiloco.session.loops.handed_loader import LoaderProxy

EPOCHS = 4
PERIOD = 10  # optimizer steps of an epoch, and between two evaluations
STEPS = EPOCHS * PERIOD
ROUND_NUMBERS = [digit * 10**power for power in range(1, 12) for digit in (1, 2, 5)]


class StatedLength(NamedTuple):
    """These arguments of `join`."""

    data: DataSource | None
    epochs: float | None
    steps: int | None


class Numbering(NamedTuple):
    """Gives the steps and epochs of the shortened training the numbers of the whole one.

    Each PERIOD-th step gets a round number, at which a script may evaluate or save, and the last
    steps and the last epoch get the script's last numbers.
    """

    steps: int = 0  # optimizer steps of the whole training
    short_steps: int = 0
    last_epoch: int = 0
    short_last_epoch: int = 0
    accumulation: int = 1
    has_gaps: bool = True
    pass_fraction: float = 1.0  # of the loader's batches, those that an epoch keeps

    def without_gaps(self) -> Numbering:
        """For a script that looks up what it has kept of the epoch or step before."""
        return self._replace(has_gaps=False)

    def step(self, short: int) -> int:
        if not self.has_gaps:
            return short
        period = (short + PERIOD // 2) // PERIOD
        if short + PERIOD // 2 >= self.short_steps:
            return short + self.steps - self.short_steps
        return short + self._round_number(period) - period * PERIOD

    def batch(self, short: int) -> int:
        """For a number of `session.steps()`, several of which may make one step."""
        step, rest = divmod(short, self.accumulation)
        return self.step(step) * self.accumulation + rest

    def epoch(self, short: int) -> int:
        return self.last_epoch if self.has_gaps and short == self.short_last_epoch else short

    def period(self, steps: int) -> int:
        """For `session.every`."""
        return min(steps, PERIOD) if self.short_steps < self.steps else steps

    def _round_number(self, period: int) -> int:
        """The script's step at the end of this period, such as 200, 400 and then 1,000.

        The last before the script's own end is as round as fits, for a rarer evaluation.
        """
        even = period * self._round_steps
        if not period or (period + 1) * PERIOD < self.short_steps:
            return even
        least = even - self._round_steps + PERIOD  # the period before must have its steps
        most = self.steps - 2 * PERIOD
        return max((number for number in ROUND_NUMBERS if least <= number <= most), default=even)

    @property
    def _round_steps(self) -> int:
        """The highest of 10, 20, 50, 100 ... that fits into the training once for each period."""
        most = self.steps // max(1, math.ceil(self.short_steps / PERIOD))
        return max((number for number in ROUND_NUMBERS if number <= most), default=PERIOD)


def shorten(stated: StatedLength, accumulation: int) -> tuple[StatedLength, Numbering]:
    """Returns at most about STEPS optimizer steps. It changes a DataLoader in place."""
    data, epochs, steps = stated
    batches_max = STEPS * accumulation
    pass_batches = 0 if data is None else pass_length(loader_of(data, 0)) or 0
    if steps and not pass_batches:
        short = min(steps, batches_max)
        numbering = Numbering(steps // accumulation, short // accumulation, 0, 0, accumulation)
        return stated._replace(steps=short), numbering
    assert data is not None
    if not pass_batches:  # a run refuses it, so it need only end
        return StatedLength(_short_data(data, PERIOD), min(epochs or 0, EPOCHS), None), Numbering()
    batches = math.ceil(round(steps or (epochs or 0) * pass_batches, 6))
    if batches <= batches_max:
        return stated, Numbering(batches // accumulation, batches // accumulation)
    whole_epochs = math.ceil(batches / pass_batches)
    epoch_steps = math.ceil(STEPS / min(whole_epochs, EPOCHS))
    leftover = pass_batches % accumulation
    short_batches = min(pass_batches, epoch_steps * accumulation + leftover)
    short_epochs = min(whole_epochs, math.ceil(batches_max / short_batches))
    short_steps = short_epochs * math.ceil(short_batches / accumulation)
    whole_steps = math.ceil(batches / pass_batches * math.ceil(pass_batches / accumulation))
    numbering = Numbering(
        max(whole_steps, short_steps), short_steps, whole_epochs - 1, short_epochs - 1
    )
    numbering = numbering._replace(pass_fraction=short_batches / pass_batches)
    return StatedLength(_short_data(data, short_batches), short_epochs, None), numbering


def _short_data(data: DataSource, batches: int) -> DataSource:
    if isinstance(data, Iterable):
        return _short_loader(data, batches)
    return lambda slot: _short_loader(data(slot), batches)


def _short_loader(loader: Any, batches: int) -> Iterable[Any]:
    if isinstance(loader, Sequence):
        return loader[:batches]
    if isinstance(loader, Iterator):
        return islice(loader, batches)
    if not LoaderPasses(loader).can_choose:
        return _FirstOfLoader(loader, batches)
    inner = getattr(loader, "base_dataloader", loader)  # of Accelerate
    vars(inner)["batch_sampler"] = FirstBatches(inner.batch_sampler, batches)
    sized: Iterable[Any] = loader
    return sized


class FirstBatches:
    """A batch sampler that ends early."""

    def __init__(self, batch_sampler: Any, batches: int) -> None:
        self.batch_sampler = batch_sampler
        self._batches = batches

    def __iter__(self) -> Iterator[Any]:
        return islice(self.batch_sampler, self._batches)

    def __len__(self) -> int:
        return min(self._batches, len(self.batch_sampler))

    def __getattr__(self, name: str) -> Any:
        if name == "batch_sampler":  # as while it is copied
            raise AttributeError(name)
        return getattr(self.batch_sampler, name)


class _FirstOfLoader(LoaderProxy):
    __slots__ = ("_batches",)

    def __init__(self, loader: Any, batches: int) -> None:
        super().__init__(loader)
        self._batches = batches

    def __iter__(self) -> Iterator[Any]:
        return islice(self._loader, self._batches)

    def __len__(self) -> int:
        return min(self._batches, len(self._loader))
