"""Measures a pass over a script's data: its batches, their tokens, and how they may be split."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from statistics import fmean, pstdev
from typing import Any

import torch

from decodiloco.session.data.data_fingerprint import data_fingerprint
from decodiloco.session.data.data_order import DataSource, loader_of
from decodiloco.session.data.loader_passes import LoaderPasses, is_mosaic
from decodiloco.session.machine.length import ScriptLength
from decodiloco.session.machine.parts import ScriptBatch
from streams.errors import UsageError

SAMPLED_BATCHES_MIN, SAMPLED_BATCHES_MAX = 16, 256  # that are loaded to count their tokens
LISTED_ROWS_MAX = 10**7  # of a longer pass, the first batches stand for all
ENDLESS_BATCHES = 2**40  # for a sampler without a length
STANDARD_ERROR = 0.005  # of the mean tokens of a sample, relative to it; then enough are counted


def pass_length(loader: Any) -> int | None:
    """Returns the batches of one pass, without reading any; None for a stream."""
    try:
        return len(loader)
    except TypeError:
        return None


def _size_data(loader: Any) -> ScriptLength:
    """Returns the length of one pass, without reading a batch, and so without its tokens."""
    if isinstance(loader, Iterator):
        raise UsageError(
            f"a {type(loader).__name__} can be read only once; pass the loader that it comes from"
        )
    batches = pass_length(loader)
    if batches is None:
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
    size = _size_data(loader)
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
    batch = size.batch._replace(is_in_order=passes.is_in_order)
    return size._replace(batch=batch, batch_tokens=tokens, counts_samples=counts_samples)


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
