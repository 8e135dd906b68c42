"""What the trainer callbacks share: counting tokens, and continuing steps and schedules."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from typing import Any

import torch

from decodiloco.integrations.data import foreign_cursor
from streams.errors import AskedWrongly


def tokens_in(batch: Any) -> int:
    """The token ids of a batch, with padding, or else its samples. Reads only a shape.

    The input is `input_ids`, or the batch's first item.
    """
    if isinstance(batch, Mapping) and batch:
        return tokens_in(batch.get("input_ids", next(iter(batch.values()))))
    if isinstance(batch, (list, tuple)) and batch:
        return tokens_in(batch[0])
    if isinstance(batch, torch.Tensor) and batch.ndim:
        return batch.numel() if batch.dtype in (torch.int32, torch.int64) else len(batch)
    raise AskedWrongly(
        f"cannot count the tokens of a {type(batch).__name__}; pass count_tokens to the callback"
    )


def split_cursor(cursor: Any) -> tuple[int, Any]:
    """The optimizer steps and the data's cursor, from the cursor of a callback."""
    match cursor:
        case None:
            return 0, None
        case {"steps": int(steps), "data": data}:
            return steps, data
    raise foreign_cursor(cursor)


def advance_schedule(scheduler: Any, steps: int) -> None:
    """Steps a learning-rate scheduler up to `steps`, unless it depends on a metric."""
    if hasattr(scheduler, "patience"):
        return
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", message=r".*`optimizer\.step\(\)`")
        for _ in range(getattr(scheduler, "last_epoch", 0), steps):
            scheduler.step()
