"""A learner's share of the training text: windows, their order in each pass, and the cursor.

Nothing here reads a file or draws from a random state: shard and pass alone give the order, so
a cursor of two numbers is exact on any machine.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from streams.errors import UsageError

Tokens = NDArray[np.uint8]
Cursor = dict[str, int | str]


def shard_windows(tokens: Tokens, context: int, shard: int, shards: int) -> Tokens:
    """The windows (rows of context + 1 tokens) of one shard of a text.

    The text is cut into windows that share no token, and assigned round-robin: shard s gets
    windows s, s + shards, s + 2 shards ... So shards are disjoint, and each samples the whole
    text. Tokens after the last whole window are unused.
    """
    assert 0 <= shard < shards and tokens.ndim == 1
    size = context + 1
    windows = tokens[: len(tokens) // size * size].reshape(-1, size)
    return windows[shard::shards]


def window_order(shard: int, number: int, windows: int) -> NDArray[np.int64]:
    """The order of a shard's windows in pass `number`: a permutation keyed by both.

    Windows are sorted by 64-bit draws from blake3's output stream; the same on every machine
    and in every version of numpy.
    """
    key = b"decodiloco order 1 %d %d" % (shard, number)
    draws = np.frombuffer(blake3(key).digest(length=8 * windows), dtype="<u8")
    return np.argsort(draws, kind="stable")


def check_batch_split(sequences: int, ranks: int) -> None:
    """Raises UsageError unless each rank gets a sequence of the learner's batch."""
    if sequences < ranks:
        raise UsageError(
            f"{ranks} ranks cannot share a batch of {sequences} sequences; use fewer ranks, or "
            f"create the run with training.batch_sequences of {ranks} or more"
        )


class TextChanged(UsageError):
    """The training text is not the one that was trained on before a restart."""

    def __init__(self, before: str, now: str) -> None:
        super().__init__(
            f"the training text has changed since the last start ({before[:16]}, now {now}): files "
            "of training.data differ, or for 'stdlib' the version of Python. Restore the text, "
            "start a new run, or set here.accept_changed_text = true; then edited files may leak "
            "validation text, and `replay retrain` cannot repeat the run"
        )


class Batches:
    """Endless batches of a shard, resumable from a cursor.

    A pass (epoch) yields each window at most once and drops the last incomplete batch. It begins
    at index `start` of its order and wraps around. A `text_id` becomes part of the cursor.
    """

    def __init__(
        self, windows: Tokens, shard: int, sequences: int, start: int = 0, text_id: str = ""
    ) -> None:
        assert len(windows) >= sequences, "read_corpus checks that every shard fills a batch"
        self.batches_per_pass = len(windows) // sequences
        self._windows = windows
        self._shard = shard
        self._sequences = sequences
        self._start = start
        self._text_id = text_id
        self._pass = 0
        self._batch = 0
        self._order = window_order(shard, 0, len(windows))

    @property
    def cursor(self) -> Cursor:
        """What the next batch is: pass and batch, both from 0, and of which text."""
        cursor: Cursor = {"pass": self._pass, "batch": self._batch}
        return {**cursor, "text": self._text_id} if self._text_id else cursor

    def resume(self, cursor: Any) -> None:
        """Continues at `cursor`. Raises UsageError if it is malformed or out of range.

        Raises TextChanged for a cursor of another text; `skip_pass` goes on from such a cursor.
        """
        match cursor:
            case {"pass": int(number), "batch": int(batch), **rest} if set(rest) <= {"text"}:
                if rest.get("text", self._text_id) != self._text_id:
                    raise TextChanged(str(rest["text"]), self._text_id)
            case _:
                raise UsageError(f"{str(cursor)[:80]!r} is not a cursor of the built-in trainer")
        if not (0 <= number <= 2**53 and 0 <= batch < self.batches_per_pass):
            raise UsageError(
                f"a cursor at pass {number}, batch {batch}, but a pass of this shard has "
                f"{self.batches_per_pass} batches; is this the text that the run was trained on?"
            )
        self._seek(number, batch)

    def skip_pass(self, cursor: Any) -> None:
        """Continues with the pass after that of `cursor`."""
        self.resume({"pass": cursor["pass"] + 1, "batch": 0})

    def next_batch(self) -> NDArray[np.int64]:
        """Returns the next batch, (sequences, context + 1), and advances the cursor."""
        first = self._start + self._batch * self._sequences
        rows = self._order.take(range(first, first + self._sequences), mode="wrap")
        batch = self._windows[rows].astype(np.int64)
        if self._batch + 1 < self.batches_per_pass:
            self._batch += 1
        else:
            self._seek(self._pass + 1, 0)
        return batch

    def _seek(self, number: int, batch: int) -> None:
        if number != self._pass:
            self._order = window_order(self._shard, number, len(self._windows))
        self._pass = number
        self._batch = batch
