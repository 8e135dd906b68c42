"""How long a script would train alone, measured in its batches and their tokens."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from statistics import fmean, pstdev
from typing import Any, NamedTuple

import torch

from decodiloco.session.data.data_fingerprint import data_fingerprint
from decodiloco.session.data.data_order import DataSource, loader_of
from decodiloco.session.data.loader_passes import LoaderPasses, is_mosaic
from decodiloco.session.machine.parts import ScriptBatch
from streams.errors import UsageError
from streams.event_parts import DataFingerprint

SAMPLED_BATCHES_MIN, SAMPLED_BATCHES_MAX = 16, 256  # that are loaded to count their tokens
LISTED_ROWS_MAX = 10**7  # of a longer pass, the first batches stand for all
ENDLESS_BATCHES = 2**40  # for a sampler without a length
STANDARD_ERROR = 0.005  # of the mean tokens of a sample, relative to it; then enough are counted
SAME_LENGTH_FRACTION = 0.05  # estimates differ, and so does the padding of other batch sizes


class ScriptLength(NamedTuple):
    """How long a script would train alone. An epoch is usually a pass over its data."""

    batches: float = 0  # over all epochs; 0 for a script without an end
    epochs: float = 1
    pass_batches: int = 0  # 0 for a stream
    batch_tokens: float = 0  # the mean of a batch
    pass_rows: int = 0  # on this rank; 0 unless the loader can give batches of any size
    batch: ScriptBatch = ScriptBatch()  # how the batch of one step may be divided
    trainer_steps: int = 0  # the optimizer steps of a trainer; 0 for a plain loop
    resumed_epochs: int = 0  # that the script had left out, as after loading its own checkpoint
    accumulation_steps: int = 1  # of a plain loop, as declared
    seed: int = 0  # with which the script shuffles its data
    data: DataFingerprint = ()  # to notice a learner with other data
    counts_samples: bool = False  # its batches have no token ids, so each sample counts as one

    @property
    def steps(self) -> int:
        """The steps of the clock: a trainer's optimizer steps, or a plain loop's batches."""
        return self.trainer_steps or math.ceil(round(self.batches, 6))  # 1.1 * 10 is not 12

    @property
    def has_leftovers(self) -> bool:
        """Whether an epoch of a plain loop ends with batches that fill no optimizer step."""
        return bool(self.pass_batches % self.accumulation_steps)

    @property
    def tokens(self) -> int:
        return round(self.batches * self.batch_tokens)

    @property
    def step_batches(self) -> float:
        """The mean number of batches in one of `steps`."""
        return self.batches / self.steps if self.steps else 1.0

    def for_steps(self, steps: int, accumulated: int, epoch_batches: int) -> ScriptLength:
        """Returns the length of a trainer that makes `steps` of `accumulated` batches on this data.

        The last step of an epoch may have fewer batches. `epoch_batches` is 0 for a stream.
        """
        own = self._replace(trainer_steps=steps, batch=self.batch._replace(batches=accumulated))
        if not epoch_batches:
            return own._replace(batches=steps * accumulated, epochs=1)
        epochs = steps / math.ceil(epoch_batches / accumulated)
        return own._replace(batches=epochs * epoch_batches, epochs=epochs)


def size_data(loader: Any) -> ScriptLength:
    """Returns the length of one pass, without reading a batch, and so without its tokens."""
    if isinstance(loader, Iterator):
        raise UsageError(
            f"a {type(loader).__name__} can be read only once; pass the loader that it comes from"
        )
    try:
        batches = len(loader)
    except TypeError:  # a stream
        return ScriptLength()
    if not batches:
        raise UsageError("the training data has no batch")
    return ScriptLength(batches, 1, batches)


def measure_data(
    data: DataSource, count_tokens: Callable[[Any], int], split_batches: bool = False
) -> ScriptLength:
    """Returns the length of one pass on this rank, with its tokens and how batches may be split.

    If batches differ in their padding, the tokens are an estimate.
    """
    counts_samples = False

    def count(batch: Any) -> int:
        nonlocal counts_samples
        counts_samples = count_tokens is tokens_in and not _has_token_ids(_input_of(batch))
        return count_tokens(batch)

    loader = loader_of(data, 0)
    size = size_data(loader)
    passes = LoaderPasses(loader)
    size = size._replace(seed=passes.own_seed, data=data_fingerprint(data))
    with torch.random.fork_rng(devices=[]):
        if passes.can_choose:
            is_long = not 0 < size.pass_batches * passes.samples_per_batch <= LISTED_ROWS_MAX
            batches = [*islice(passes.order(0), SAMPLED_BATCHES_MAX if is_long else None)]
            tokens = _mean_of_sample(batches, passes, count)
        else:
            tokens = _mean_of_first(loader, passes, count)
    if not passes.has_plain_batches:
        size = size._replace(batch=ScriptBatch(limit="data"))
    elif split_batches and tokens:
        rows = round(fmean(map(len, batches)) * (size.pass_batches or ENDLESS_BATCHES))
        size = size._replace(pass_rows=rows, batch=ScriptBatch(rows=len(batches[0]), limit="rows"))
    if not tokens:
        raise UsageError("the training data has no batch, or no token in its batches")
    return size._replace(batch_tokens=tokens, counts_samples=counts_samples)


def _mean_of_sample(batches: list[Any], passes: LoaderPasses, count: Callable[[Any], int]) -> float:
    """Estimates the mean tokens of `batches`, given as indices, by loading a random few.

    It counts by sample, since the last batch may be short.
    """
    chosen = random.Random(0).sample(batches, min(len(batches), SAMPLED_BATCHES_MAX))
    means: list[float] = []
    for indices, batch in zip(chosen, passes.choose(chosen), strict=False):
        means.append(0 if batch is None else count(batch) / len(indices))
        error = pstdev(means) / math.sqrt(len(means))
        if len(means) >= SAMPLED_BATCHES_MIN and error <= STANDARD_ERROR * fmean(means):
            break
    sizes = [len(indices) for indices in chosen[: len(means)]]
    return fmean(means, sizes) * fmean(map(len, batches)) if means else 0.0


def _mean_of_first(loader: Any, passes: LoaderPasses, count: Callable[[Any], int]) -> float:
    """Returns the mean tokens of a loader's first batches, for one that cannot load by index.

    Their number is fixed, since reading one may be a collective.
    """
    passes.shuffle(0)
    start = loader.state_dict() if is_mosaic(loader) else None
    first = islice(passes.read(0), 4 * SAMPLED_BATCHES_MIN)
    tokens = [count(batch) for batch in first if batch is not None]
    if start is not None:
        loader.load_state_dict(start)
    return fmean(tokens) if tokens else 0.0


def tokens_in(batch: Any) -> int:
    """Counts the token ids of a batch, with padding, or else its samples. Reads only a shape.

    The input is `input_ids`, or the batch's first item.
    """
    inputs = _input_of(batch)
    return inputs.numel() if _has_token_ids(inputs) else len(inputs)


def _has_token_ids(inputs: torch.Tensor) -> bool:
    return inputs.dtype in (torch.int32, torch.int64)


def _input_of(batch: Any) -> torch.Tensor:
    """Returns the input tensor of a batch: `input_ids` or its first item. Raises UsageError."""
    if isinstance(batch, Mapping) and batch:
        return _input_of(batch.get("input_ids", next(iter(batch.values()))))
    if isinstance(batch, (list, tuple)) and batch:
        return _input_of(batch[0])
    if isinstance(batch, torch.Tensor) and batch.ndim:
        return batch
    raise UsageError(
        f"cannot count the tokens of a {type(batch).__name__}; pass count_tokens to the callback "
        "or to `join`"
    )
