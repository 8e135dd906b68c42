"""What `session.epochs` hands out in place of the script's loader."""

from __future__ import annotations

import dis
import sys
from collections.abc import Callable, Iterator
from typing import Any


class EpochBatches:
    """Stands in for the loader. A second pass, or one in an evaluation, is the loader's own.

    Its `length` is of this learner's batches: an estimate that follows the run, and exact after the
    last one. A loop that calls `next` gets as many as it was `promised` at the start.
    """

    def __init__(
        self, loader: Any, source: Iterator[Any], is_evaluating: Callable[[], bool] = bool
    ) -> None:
        self._loader, self.source, self._is_evaluating = loader, source, is_evaluating
        self.length = self.taken = self.promised = 0
        self.is_used_up = self.is_counted = False

    def __iter__(self) -> Iterator[Any]:
        if self.is_used_up or self._is_evaluating():
            self.length = 0 if self.is_used_up else self.length
            return iter(self._loader)
        return _EpochIterator(self)

    def __len__(self) -> int:
        if self._is_evaluating() or not self.length:
            return len(self._loader)
        self.promised = self.promised if self.taken else self.length
        return self.length

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)


class _EpochIterator(Iterator[Any]):
    def __init__(self, batches: EpochBatches) -> None:
        self._batches = batches

    def __len__(self) -> int:
        return len(self._batches)

    def __next__(self) -> Any:
        # A progress bar asks for the length too, and must not keep a learner in its epoch. Only
        # the calling instruction tells its `for` from a `next`, which an early end would break.
        batches, caller = self._batches, sys._getframe(1)
        batches.is_counted = "CALL" in dis.opname[caller.f_code.co_code[caller.f_lasti]]
        for batch in batches.source:
            batches.taken += 1
            return batch
        batches.is_used_up = True
        raise StopIteration
