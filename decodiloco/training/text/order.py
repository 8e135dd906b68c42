"""The one order in which all learners go through the shards of tokenized text, pass after pass."""

from __future__ import annotations

from functools import lru_cache
from typing import Any

from decodiloco.learner.data_start import first_window
from decodiloco.training.text.shards import window_order

STARTS_PER_SHARD = 2**20

_order = lru_cache(2)(window_order)


def shard_at(count: int, shards: int) -> int:
    """The shard that comes after `count` others."""
    passes, index = divmod(count, shards)
    return int(_order(0, passes, shards)[index])


def start_of(slot: int, learners_min: int, shards: int) -> tuple[int, int]:
    """The shards before a slot's start, and its offset for `first_in_block`."""
    return divmod(first_window(slot, learners_min, shards * STARTS_PER_SHARD), STARTS_PER_SHARD)


def first_in_block(offset: int, windows: int) -> int:
    """The window of its first block at which a slot starts."""
    return offset * windows // STARTS_PER_SHARD


def parse_cursor(cursor: Any) -> tuple[int, int, int] | None:
    """The shards, blocks and windows before a learner's next batch; None for another cursor."""
    match cursor:
        case {"shard": int(shard), "block": int(block), "window": int(window)} if all(
            0 <= each <= 2**53 for each in (shard, block, window)
        ):
            return shard, block, window
    return None
