"""An endless stream of batches from any data loader, with a cursor that fits on the tape."""

from __future__ import annotations

import json
import warnings
import zlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import torch.distributed as dist

from decodiloco.integrations.loaders import LoaderPasses, is_mosaic
from streams.errors import AskedWrongly
from streams.event_parts import CURSOR_BYTES_MAX

STATE_BYTES_MAX = CURSOR_BYTES_MAX - 64  # the rest is for counters
COUNT_MAX = 2**62
PASSES_PER_SLOT = 1_000_003

DataSource = Iterable[Any] | Callable[[int], Iterable[Any]]


class DataCursor(NamedTuple):
    """Completed passes, batches of the current pass, and the loader's compressed state, if used."""

    passes: int
    batches: int
    samples_per_batch: int
    state: bytes


class ResumableBatches:
    """Yields the batches after `cursor`, pass after pass. Give it `session.slot` and `.cursor`.

    `data` is a loader, which is shuffled differently for each slot, or a function from the slot to
    that learner's own loader. An indexed dataset resumes without loading a sample. A stream is read
    again from the start of the pass, unless `use_state` trusts the loader's `state_dict`.
    """

    def __init__(self, data: DataSource, slot: int, cursor: Any, use_state: bool = False) -> None:
        is_shared = isinstance(data, Iterable)
        self.loader: Any = data if isinstance(data, Iterable) else data(slot)
        self._passes = LoaderPasses(self.loader)
        self._first_pass = slot * PASSES_PER_SLOT if is_shared else 0
        self._use_state = (use_state and not self._passes.is_indexed) or is_mosaic(self.loader)
        self._check_loader()
        if is_shared and slot and not self._passes.is_shuffled:
            _warn(
                "all learners may read the same batches; use a sampler that shuffles, or pass a "
                "function from the slot to that learner's loader"
            )
        self._at = self._read_cursor(cursor)
        self._batches: Iterator[Any] | None = None

    @property
    def cursor(self) -> tuple[Any, ...]:
        """The position after the batch that was yielded last."""
        return tuple(self._at)

    @property
    def passes(self) -> int:
        """Completed passes over the data, including those of earlier incarnations."""
        return self._at.passes

    def __iter__(self) -> ResumableBatches:
        return self

    def __next__(self) -> Any:
        while True:
            if self._batches is None:
                self._batches = self._open_pass()
            for batch in self._batches:
                state = _encode_state(self.loader.state_dict()) if self._use_state else b""
                self._at = self._at._replace(batches=self._at.batches + 1, state=state)
                return batch
            if not self._at.batches:
                raise AskedWrongly(
                    f"pass {self.passes + 1} over the data has no batch; use a loader that is not "
                    "empty and can be iterated repeatedly"
                )
            self._at = self._at._replace(passes=self.passes + 1, batches=0, state=b"")
            self._batches = None

    def _open_pass(self) -> Iterator[Any]:
        self._passes.shuffle(self._first_pass + self.passes)
        if self._use_state and self._at.state:
            self.loader.load_state_dict(_decode_state(self._at.state))
            return self._passes.read(skipped=0)
        return self._passes.read(skipped=self._at.batches)

    def _check_loader(self) -> None:
        loader, passes = self.loader, self._passes
        has_ranks = dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1
        if is_mosaic(loader) != is_mosaic(getattr(loader, "dataset", None)):
            raise AskedWrongly("a StreamingDataset resumes only in a StreamingDataLoader; use one")
        if not getattr(loader, "in_order", True):
            raise AskedWrongly("a loader with in_order=False cannot resume; remove that option")
        if self._use_state and not hasattr(loader, "state_dict"):
            raise AskedWrongly(
                f"use_state: {type(loader).__name__} has no state_dict; use a StatefulDataLoader"
            )
        if self._use_state and has_ranks and not is_mosaic(loader):
            raise AskedWrongly("use_state: the state of rank 0 does not fit other ranks; remove it")
        if has_ranks and passes.is_indexed and passes.ranks == 1 and loader.generator is None:
            _warn("all ranks may read the same batches; give the loader a DistributedSampler")

    def _read_cursor(self, cursor: Any) -> DataCursor:
        size = self._passes.samples_per_batch
        match cursor:
            case None:
                return DataCursor(0, 0, size, b"")
            case (int(passes), int(batches), int(before), bytes(state)) if all(
                0 <= number < COUNT_MAX for number in (passes, batches, before, batches * before)
            ):
                if before != size:
                    _warn(
                        f"a batch had {before} samples and now has {size}, so the data resumes "
                        "by the number of samples; some may be repeated or left out in this pass"
                    )
                return DataCursor(passes, batches * before // size, size, state)
        raise foreign_cursor(cursor)


def foreign_cursor(cursor: Any) -> AskedWrongly:
    return AskedWrongly(
        f"this learner's cursor, {cursor!r:.80}, was written by another kind of training loop; "
        "use that loop, or join under a new learner id"
    )


def _encode_state(state: Any) -> bytes:
    advice = "remove use_state to resume by counting batches"
    try:
        text = json.dumps(state, separators=(",", ":"))
        if json.loads(text) != state:
            raise ValueError("it has tuples, or keys that are not strings")
    except (TypeError, ValueError) as error:
        raise AskedWrongly(f"the loader's state is not JSON ({error}); {advice}") from None
    encoded = zlib.compress(text.encode())
    if len(encoded) > STATE_BYTES_MAX:
        raise AskedWrongly(
            f"the loader's state takes {len(encoded)} bytes compressed, and a cursor holds "
            f"{STATE_BYTES_MAX}; {advice}"
        )
    return encoded


def _decode_state(encoded: bytes) -> Any:
    try:
        return json.loads(zlib.decompress(encoded))
    except (zlib.error, ValueError, RecursionError):
        raise foreign_cursor(encoded) from None


def _warn(message: str) -> None:
    warnings.warn(f"decodiloco: {message}", RuntimeWarning, stacklevel=3)
