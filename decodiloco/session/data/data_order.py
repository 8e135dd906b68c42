"""Decides which batch a learner reads next: an endless, reproducible order with a small cursor.

The cursor goes to the run with each step, so that a restarted learner reads on where it was.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any, NamedTuple

from decodiloco.errors import warn
from decodiloco.learner.data_start import first_window
from decodiloco.session.data.loader_passes import LoaderPasses, has_ranks, is_mosaic
from streams.errors import UsageError
from streams.event_parts import CURSOR_BYTES_MAX

STATE_BYTES_MAX = CURSOR_BYTES_MAX - 64  # the rest is for counters
COUNT_MAX = 2**62
MISSED_BATCHES_MAX = 100_000  # of a stream, which a late learner reads and drops to catch up
# Slots number their passes this far apart, so that they shuffle differently.
PASSES_PER_SLOT = 1_000_003
GOLDEN = 0x9E3779B97F4A7C15  # the fractional part of the golden ratio, in 64 bits

DataSource = Iterable[Any] | Callable[[int], Iterable[Any]]


class DataCursor(NamedTuple):
    """Completed passes, batches of the current pass, and the loader's compressed state, if used."""

    passes: int
    batches: int
    samples_per_batch: int
    state: bytes

    def start_of(self, passes: int) -> DataCursor:
        """The cursor after so many whole passes."""
        return self._replace(passes=passes, batches=0, state=b"")


class ResumableBatches:
    """Yields the batches after `cursor`, pass after pass. Give it `session.slot` and `.cursor`.

    `data` is a loader, which is shuffled differently for each slot, or a function from the slot to
    that learner's own loader. An indexed dataset resumes without loading a sample. Any other, a
    stream, is read again from the start of the pass, unless `use_state` trusts the loader's
    `state_dict`.
    """

    def __init__(self, data: DataSource, slot: int, cursor: Any, use_state: bool = False) -> None:
        is_shared = isinstance(data, Iterable)
        self.loader = loader_of(data, slot)
        self._passes = LoaderPasses(self.loader)  # shuffles and reads each pass
        # Added to the number of a pass for shuffling.
        self._first_pass = slot * PASSES_PER_SLOT if is_shared else 0
        # Whether the loader's own `state_dict` goes into the cursor.
        self._use_state = (use_state and not self._passes.is_indexed) or is_mosaic(self.loader)
        self._check_loader()
        if is_shared and slot and not self._passes.is_shuffled:
            warn(
                "all learners may read the same batches; use a sampler that shuffles, or pass a "
                "function from the slot to that learner's loader"
            )
        self._at = self._read_cursor(cursor)  # the position after the last batch
        self._batches: Iterator[Any] | None = None  # the rest of the current pass, once it is open
        self.pass_length = 0  # the batches of the last pass that was read to its end

    @property
    def cursor(self) -> tuple[Any, ...]:
        """The position after the batch that was yielded last."""
        return tuple(self._at)

    @property
    def passes(self) -> int:
        """Completed passes over the data, including those of earlier incarnations."""
        return self._at.passes

    @property
    def has_own_loader(self) -> bool:
        """Whether it reads through a copy of the script's loader."""
        return self._passes.can_choose

    def seeded(self, seed: int, offset: int = 0) -> ResumableBatches:
        """Seeds a loader that has no generator. Call it before the first batch; returns `self`.

        Its workers draw differently for each `offset` but 0.
        """
        self._passes.script_seed = seed
        self._passes.draw_apart(offset)
        return self

    def seek(self, passes: int, batches: int) -> None:
        """Starts where a trainer's own checkpoint was made."""
        self._at = self._at._replace(passes=passes, batches=batches)

    def __iter__(self) -> ResumableBatches:
        return self

    def __next__(self) -> Any:
        """Returns the next batch and moves the cursor on, into the next pass if need be."""
        while True:
            if self._batches is None:
                self._batches = self._open_pass()
            for batch in self._batches:
                state = _encode_state(self.loader.state_dict()) if self._use_state else b""
                self._at = self._at._replace(batches=self._at.batches + 1, state=state)
                return batch
            if not self._at.batches:
                raise UsageError(
                    f"pass {self.passes + 1} over the data has no batch; use a loader that is not "
                    "empty and can be iterated repeatedly"
                )
            self.pass_length = self._at.batches
            self._at = self._at.start_of(self.passes + 1)
            self._batches = None

    def _open_pass(self) -> Iterator[Any]:
        """Returns the batches of the current pass that come after the cursor."""
        self._passes.shuffle(self._first_pass + self.passes)
        if self._use_state and self._at.state:
            self.loader.load_state_dict(_decode_state(self._at.state))
            return self._read_pass(skipped=0)
        return self._read_pass(skipped=self._at.batches)

    def _read_pass(self, skipped: int) -> Iterator[Any]:
        return self._passes.read(skipped)

    def _check_loader(self) -> None:
        """Raises UsageError if the loader cannot resume, and warns if all ranks may read alike."""
        loader = self.loader
        passes = self._passes
        if is_mosaic(loader) != is_mosaic(getattr(loader, "dataset", None)):
            raise UsageError("a StreamingDataset resumes only in a StreamingDataLoader; use one")
        if not getattr(loader, "in_order", True):
            raise UsageError("a loader with in_order=False cannot resume; remove that option")
        if self._use_state and not hasattr(loader, "state_dict"):
            raise UsageError(
                f"use_state: {type(loader).__name__} has no state_dict; use a StatefulDataLoader"
            )
        if self._use_state and has_ranks() and not is_mosaic(loader):
            raise UsageError("use_state: the state of rank 0 does not fit other ranks; remove it")
        is_unsplit = has_ranks() and passes.is_indexed and passes.ranks == 1
        if is_unsplit and loader.generator is None:
            warn("all ranks may read the same batches; give the loader a DistributedSampler")

    def _samples_per_count(self) -> int:
        """Returns how many samples, over all ranks, one count of the cursor stands for."""
        return self._passes.samples_per_batch

    def _read_cursor(self, cursor: Any) -> DataCursor:
        """Checks a cursor from the run and converts it to today's batch size. None is the start."""
        size = self._samples_per_count()
        match cursor:
            case None:
                return DataCursor(passes=0, batches=0, samples_per_batch=size, state=b"")
            case (int(passes), int(batches), int(before), bytes(state)) if all(
                0 <= number < COUNT_MAX for number in (passes, batches, before, batches * before)
            ):
                if before != size:
                    warn(
                        f"a batch had {before} samples and now has {size}, so the data resumes "
                        "by the number of samples; some may be repeated or left out in this pass"
                    )
                return DataCursor(passes, batches * before // size, size, state)
        raise foreign_cursor(cursor)


class DataShard(NamedTuple):
    """What `ShardedBatches` must know of the run to take this learner's shard of the data.

    `learners` are those that the run began with, and `run_passes` gives its completed passes. A
    loader that yields each batch `repeats` times in a row gives them all to one learner. `stripe`
    gives the borders of this learner's `Stripe`, or None in a run of release 0.4. `run_batches` are
    those that the run has trained, or None in a run of release 0.6 or earlier.
    """

    slot: int
    learners: int
    run_passes: Callable[[], int]
    repeats: int = 1
    stripe: Callable[[], tuple[float, float] | None] = lambda: None
    run_batches: int | None = None


def is_in_stripe(index: int, low: float, high: float) -> bool:
    """Whether the batch or row of this index is in the `Stripe` with these borders."""
    return low <= index * GOLDEN % 2**64 / 2**64 < high


def sharded_order(slot: int, learners: int, batches: int) -> list[int]:
    """Returns a pass's batch indices, from this slot's own start outwards in both directions."""
    start = first_window(slot, learners, batches)
    offsets = (-(n + 1) // 2 if n % 2 else n // 2 for n in range(batches))
    return [(start + offset) % batches for offset in offsets]


class ShardedBatches(ResumableBatches):
    """Shards a stream, or any loader in a run of release 0.4, without knowing who else trains.

    All learners shuffle a pass alike and see it as a ring. Each begins at a batch of its own and
    works outwards in both directions, and all begin the next pass when the run has a pass's worth
    of tokens. So a learner takes over what a slow, late or dead neighbour leaves.

    A stream has no ring: all learners read it, and take their stripes, or take turns.
    """

    def __init__(self, loader: Any, shard: DataShard, cursor: Any, use_state: bool = False) -> None:
        super().__init__(loader, 0, cursor, use_state)
        self._shard = shard
        self._repeated: list[Any] = []  # the repeats of the current batch that are still to come
        # Batches of a stream that the others have trained before this learner's first join.
        self._missed = (shard.run_batches or 0) if cursor is None else 0
        if self._passes.can_choose:
            return
        is_unplaced = shard.run_batches is None and shard.slot >= shard.learners
        if is_unplaced or self._missed > MISSED_BATCHES_MAX:
            self._missed = 0
            self._first_pass = shard.slot * PASSES_PER_SLOT
            warn(
                "this learner begins at the start of a stream that others have read, so it may "
                "repeat their batches; pass a function from the slot to that learner's loader"
            )

    def __next__(self) -> Any:
        self._repeated = self._repeated or [self._next_distinct()] * self._shard.repeats
        return self._repeated.pop()

    def _next_distinct(self) -> Any:
        """Returns this learner's next batch, without its repeats."""
        slot, learners, run_passes, repeats, stripe, _ = self._shard
        if not self._passes.can_choose:
            # A stream is read whole, and the batches of the other learners are dropped.
            read = super().__next__
            block = self._passes.block
            for _ in range(self._missed // repeats * repeats):
                read()
            self._missed = 0
            while borders := stripe():
                batch, *_ = (read() for _ in range(repeats))
                if is_in_stripe(self.passes + self._at.batches // repeats // block, *borders):
                    return batch
            # A run of release 0.4 has no stripes, so its learners take turns.
            turn = [read() for _ in range(learners * repeats)]
            return turn[slot % learners * repeats]
        if run_passes() > self.passes:
            self.seek(run_passes(), 0)
            self._batches = None
        return super().__next__()

    def _read_pass(self, skipped: int) -> Iterator[Any]:
        if self._shard.run_batches is None:
            return super()._read_pass(skipped)
        return self._passes.read_alike(self._first_pass + self.passes, skipped)

    def _open_pass(self) -> Iterator[Any]:
        """Returns the rest of the current pass; of an indexed loader, in this slot's order."""
        if not self._passes.can_choose:
            return super()._open_pass()
        self._passes.shuffle(self.passes)
        batches = list(islice(self.loader.batch_sampler, 0, None, self._shard.repeats))
        order = sharded_order(self._shard.slot, self._shard.learners, len(batches))
        return self._passes.choose([batches[index] for index in order], self._at.batches)


def loader_of(data: DataSource, slot: int) -> Any:
    """Returns the loader of a slot: `data` itself, or what the function `data` gives for it."""
    return data if isinstance(data, Iterable) else data(slot)


def foreign_cursor(cursor: Any) -> UsageError:
    """Returns the error for a cursor that this kind of loop cannot have written."""
    return UsageError(
        f"this learner's cursor, {cursor!r:.80}, was written by another kind of training loop; "
        "use that loop, or join under a new learner id"
    )


def _encode_state(state: Any) -> bytes:
    """Compresses a loader's state for the cursor. Raises UsageError unless it is small JSON."""
    advice = "remove use_state to resume by counting batches"
    try:
        text = json.dumps(state, separators=(",", ":"))
        if json.loads(text) != state:
            raise ValueError("it has tuples, or keys that are not strings")
    except (TypeError, ValueError) as error:
        raise UsageError(f"the loader's state is not JSON ({error}); {advice}") from None
    encoded = zlib.compress(text.encode())
    if len(encoded) > STATE_BYTES_MAX:
        raise UsageError(
            f"the loader's state takes {len(encoded)} bytes compressed, and a cursor holds "
            f"{STATE_BYTES_MAX}; {advice}"
        )
    return encoded


def _decode_state(encoded: bytes) -> Any:
    """The inverse of `_encode_state`. Raises UsageError for any other bytes."""
    try:
        return json.loads(zlib.decompress(encoded))
    except zlib.error, ValueError, RecursionError:
        raise foreign_cursor(encoded) from None
