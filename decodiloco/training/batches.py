"""Endless batches of tokenized text, resumable from a cursor.

All learners follow one order, each from its own start: the shards are shuffled in each pass, and
so are the windows of each block. Rank 0 reads one block ahead and sends it to the other ranks.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from decodiloco.config import RunConfig
from decodiloco.config.times import CONNECTIONS_CLOSE_SECONDS, TOKENS_POLL_SECONDS
from decodiloco.errors import BlobMissing
from decodiloco.process.host import REAL_HOST
from decodiloco.process.logs import get_logger
from decodiloco.training.ranks import Ranks
from decodiloco.training.text.blocks import (
    TokenBlocks,
    first_in_block,
    parse_cursor,
    shard_at,
    start_of,
)
from decodiloco.training.text.encoding import TokenIds
from decodiloco.training.text.shards import Cursor, window_order
from streams.errors import TransientError, UsageError


class StoppedWaiting(TransientError):
    """The learner was asked to stop while it waited for text."""


class _Block(NamedTuple):
    """Shuffled windows. `shard` counts the shards before this one, over all passes."""

    shard: int
    number: int
    windows: TokenIds


class TokenBatches:
    """The batches of the learner in `slot`, from `cursor` on. Only rank 0 has `blocks`."""

    def __init__(
        self,
        run: RunConfig,
        blocks: TokenBlocks | None,
        ranks: Ranks,
        slot: int,
        cursor: Any,
        is_stopped: Callable[[], bool] = lambda: False,
    ) -> None:
        self._is_stopped = is_stopped
        self._run = run
        self._blocks = blocks
        self._ranks = ranks
        self._executor = REAL_HOST.daemon_executor(1, "tokens")
        self._ahead: Future[_Block]
        self._block, self._window = ranks.from_first(lambda: self._start(slot, cursor))

    @property
    def cursor(self) -> Cursor:
        """Where the next batch begins."""
        return {"shard": self._block.shard, "block": self._block.number, "window": self._window}

    def next_batch(self) -> NDArray[np.int64]:
        """Returns the next batch, (sequences, context + 1), and advances the cursor."""
        rows = []
        for _ in range(self._run.training.batch_sequences):
            if self._window >= len(self._block.windows):
                self._block, self._window = self._ranks.from_first(self._advance), 0
            rows.append(self._block.windows[self._window])
            self._window += 1
        return np.stack(rows).astype(np.int64)

    def close(self) -> None:
        """Lets the block that is being read reach the cache, if that is quick."""
        if self._blocks is not None:
            wait([self._ahead], CONNECTIONS_CLOSE_SECONDS)
        self._executor.shutdown()

    def _start(self, slot: int, cursor: Any) -> tuple[_Block, int]:
        assert self._blocks is not None
        if cursor is None:
            shard, offset = start_of(slot, self._run.first_learners, self._blocks.shards)
            block = self._await(self._executor.submit(self._read, shard, 0))
            window = first_in_block(offset, len(block.windows))
        elif place := parse_cursor(cursor):
            block, window = self._await(self._executor.submit(self._read, *place[:2])), place[2]
        else:
            raise UsageError(f"{str(cursor)[:80]!r} is not a cursor of the built-in trainer")
        get_logger("trainer").info(
            "first tokens are ready", shards=self._blocks.shards, cached=not self._blocks.tokenized
        )
        self._ahead = self._executor.submit(self._read, block.shard, block.number + 1)
        return block, window

    def _advance(self) -> _Block:
        if self._ahead.done() and isinstance(self._ahead.exception(), TransientError | BlobMissing):
            # It gave up before the block was needed, so the outage may have passed.
            self._ahead = self._executor.submit(
                self._read, self._block.shard, self._block.number + 1
            )
        block = self._await(self._ahead)
        self._ahead = self._executor.submit(self._read, block.shard, block.number + 1)
        return block

    def _await(self, block: Future[_Block]) -> _Block:
        """An outage may last minutes, and a learner that is stopped has seconds to leave."""
        while not wait([block], TOKENS_POLL_SECONDS).done:
            if self._is_stopped():
                raise StoppedWaiting("stopped while waiting for text")
        return block.result()

    def _read(self, first: int, number: int) -> _Block:
        """The first block from this one on that has a whole window."""
        assert self._blocks is not None
        size, shards = self._run.model.context + 1, self._blocks.shards
        for shard in range(first, first + 2 * shards):  # includes one whole pass
            passes = shard // shards
            while (tokens := self._blocks.read(shard_at(shard, shards), number)) is not None:
                count, rest = divmod(len(tokens), size)
                if count:  # the rest is dropped from the end and the start in turn
                    windows = tokens[passes % 2 * rest :][: count * size].reshape(count, size)
                    return _Block(shard, number, windows[window_order(shard, number, count)])
                number += 1
            number = 0
        raise UsageError(
            f"training.data {self._run.training.data!r} has no block of {size} tokens; create a "
            "run with more text or a lower model.context"
        )
