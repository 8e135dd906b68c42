"""A few numbers that differ if a learner has another split, order or labels than the others."""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import chain, islice
from typing import Any

import torch
from torch.utils.data import Subset

from decodiloco.learner.checkpoint.registered import leaves
from decodiloco.session.data.data_order import DataSource
from decodiloco.session.data.loader_passes import LoaderPasses, has_ranks
from decodiloco.session.data.randomness import seeded_generators
from streams.event_parts import DataFingerprint

SAMPLES = 32  # read from evenly spaced places of the dataset
FIELDS_MAX = 5  # tensors of a sample, such as its input and its label
VALUES_MAX = 4096  # of one such tensor


def data_fingerprint(loader: DataSource) -> DataFingerprint:
    """Returns the dataset's size, checksums of its order and split, and a number for each field.

    It is empty for a stream and for a function of the slot, and does not depend on the batch size.
    """
    passes = LoaderPasses(loader)
    if not (passes.can_choose or isinstance(loader, Sequence)):
        return ()
    dataset: Any = getattr(loader, "dataset", loader)
    size = 0
    order = 0.0
    items: list[float] = []
    if passes.can_choose and not has_ranks():
        order = _checksum(islice(chain.from_iterable(passes.order(0)), SAMPLES))
    split = _checksum(dataset.indices[:SAMPLES]) if isinstance(dataset, Subset) else 0.0
    # Its keys may be no numbers, or its batches may need several samples.
    with suppress(Exception), seeded_generators(0):
        size = len(dataset)
        # Each sample is read twice: a field that then differs is augmented at random.
        chosen = [at * size // SAMPLES for at in range(SAMPLES)] * 2
        read = passes.choose([[x] for x in chosen]) if passes.can_choose else None
        samples = [*map(_fields, map(dataset.__getitem__, chosen) if read is None else read)]
        for field in islice(zip(*samples, strict=False), FIELDS_MAX):
            values = torch.cat(field[:SAMPLES])
            is_augmented = not values.equal(torch.cat(field[SAMPLES:]))
            items.append(0.0 if is_augmented else _summary(values))
    return float(size), order, split, *items


def _fields(batch: Any) -> list[torch.Tensor]:
    """Returns the tensors of a batch, flat, thinned out to VALUES_MAX values, and on the CPU."""
    tensors = (field.detach().flatten() for field in leaves(batch) if torch.is_tensor(field))
    return [field[:: len(field) // VALUES_MAX + 1].to("cpu", copy=True) for field in tensors]


def _summary(values: torch.Tensor) -> float:
    """Reduces values to one number: a checksum of integers, or a projection of floats.

    Floats depend a little on the CPU, so they get a number of about size 1 that tolerates rounding.
    """
    if not values.is_floating_point():
        return _checksum(values.tolist())
    values = values.float().nan_to_num(0, 0, 0).double()
    direction = torch.arange(len(values), device="cpu").double().square().sin()
    return float(values @ direction / values.norm().clamp_min(1e-30))


def _checksum(keys: Iterable[Any]) -> float:
    """Returns the CRC-32 of a sequence of integers. Any other key counts as None."""
    plain = [int(key) if hasattr(key, "__index__") else None for key in keys]
    return float(zlib.crc32(repr(plain).encode()))
