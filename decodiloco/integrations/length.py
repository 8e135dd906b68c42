"""How long a script would train alone, in the unit of a run's end: tokens."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from statistics import fmean, pstdev
from typing import Any, NamedTuple

import torch

from decodiloco.integrations.data import DataSource, LoaderPasses, is_mosaic
from streams.errors import AskedWrongly

SAMPLED_BATCHES_MIN, SAMPLED_BATCHES_MAX = 16, 256
STANDARD_ERROR = 0.005


class ScriptLength(NamedTuple):
    """`batches` is 0 for a script without an end, and `pass_batches` for a stream.

    An epoch of the script is usually a pass over its data. `batch_tokens` is a mean.
    """

    batches: float = 0
    epochs: float = 1
    pass_batches: int = 0
    batch_tokens: float = 0

    @property
    def tokens(self) -> int:
        return round(self.batches * self.batch_tokens)

    def for_steps(self, steps: int, accumulated: int, epoch_batches: int) -> ScriptLength:
        """Of a trainer on this data. The last step of an epoch may have fewer batches."""
        if not epoch_batches:
            return self._replace(batches=steps * accumulated, epochs=1)
        epochs = steps / math.ceil(epoch_batches / accumulated)
        return self._replace(batches=epochs * epoch_batches, epochs=epochs)


def measure_data(data: DataSource, count_tokens: Callable[[Any], int]) -> ScriptLength:
    """One pass on this rank. If batches differ in their padding, its tokens are an estimate."""
    loader: Any = data if isinstance(data, Iterable) else data(0)
    if isinstance(loader, Iterator):
        raise AskedWrongly(
            f"a {type(loader).__name__} can be read only once; pass the loader that it comes from"
        )
    passes = LoaderPasses(loader)
    passes.shuffle(0)
    with torch.random.fork_rng(devices=[]):
        measure = _mean_of_sample if passes.can_choose else _mean_of_first
        tokens = measure(loader, passes, count_tokens)
    if not tokens:
        raise AskedWrongly("the training data has no batch, or no token in its batches")
    try:
        batches = len(loader)
    except TypeError:
        batches = 0
    return ScriptLength(batches, 1, batches, tokens)


def _mean_of_sample(loader: Any, passes: LoaderPasses, count: Callable[[Any], int]) -> float:
    """Counts by sample, since the last batch may be short."""
    batches = list(loader.batch_sampler)
    chosen = random.Random(0).sample(batches, min(len(batches), SAMPLED_BATCHES_MAX))
    means: list[float] = []
    for indices, batch in zip(chosen, passes.choose(chosen), strict=False):
        means.append(0 if batch is None else count(batch) / len(indices))
        error = pstdev(means) / math.sqrt(len(means))
        if len(means) >= SAMPLED_BATCHES_MIN and error <= STANDARD_ERROR * fmean(means):
            break
    sizes = [len(each) for each in chosen[: len(means)]]
    return fmean(means, sizes) * fmean(map(len, batches)) if means else 0.0


def _mean_of_first(loader: Any, passes: LoaderPasses, count: Callable[[Any], int]) -> float:
    """A fixed number of batches, since reading one may be a collective."""
    start = loader.state_dict() if is_mosaic(loader) else None
    first = islice(passes.read(0), 4 * SAMPLED_BATCHES_MIN)
    tokens = [count(batch) for batch in first if batch is not None]
    if start is not None:
        loader.load_state_dict(start)
    return fmean(tokens) if tokens else 0.0
