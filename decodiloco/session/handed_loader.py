"""What `session.epochs` hands out in place of the script's loader.

Where steps are divided, `len(loader)` has two meanings. In `total / len(loader)` it counts this
learner's batches, and in `epoch * len(loader)` the steps of the script alone, on which a schedule
depends. Only the calling instructions tell them apart, and a `for` from a `next`.
"""

from __future__ import annotations

import dis
import re
import sys
from collections.abc import Callable, Iterator
from functools import lru_cache
from itertools import islice
from traceback import walk_stack
from types import CodeType, FrameType
from typing import Any

SCHEDULER_DEPTH_MAX = 4  # calls between a LambdaLR and a `len` in its function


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
        self.step_size = 0  # in batches; only in the last epoch of a loop that stops at the length
        self.is_used_up = self.is_counted = False

    def __iter__(self) -> Iterator[Any]:
        if self.is_used_up or self._is_evaluating():
            self.length = 0 if self.is_used_up else self.length
            return iter(self._loader)
        return _EpochIterator(self)

    def __len__(self) -> int:
        if self._is_evaluating() or not self.length or _is_for_schedule(sys._getframe(1)):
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
        # A progress bar asks for the length too, and must not keep a learner in its epoch.
        batches, caller = self._batches, sys._getframe(1)
        batches.is_counted = "CALL" in dis.opname[caller.f_code.co_code[caller.f_lasti]]
        for batch in batches.source:
            batches.taken += 1
            return batch
        batches.is_used_up = True
        raise StopIteration("this learner has finished its shard of the epoch")


def _is_for_schedule(caller: FrameType) -> bool:
    frames = (each for each, _ in islice(walk_stack(caller), SCHEDULER_DEPTH_MAX))
    in_scheduler = any(each.f_code.co_filename.endswith("lr_scheduler.py") for each in frames)
    return in_scheduler or _is_multiplied(caller.f_code, caller.f_lasti)


@lru_cache
def _is_multiplied(code: CodeType, offset: int) -> bool:
    """Whether the result of the call at `offset` is a factor, at once or through a variable."""
    ops = [*_single_instructions(code)]
    call = sum(each.offset <= offset for each in ops) - 1
    uses = [call + (ops[call].opname == "PRECALL")]
    if (stored := ops[uses[0] + 1]).opname.startswith("STORE"):
        uses = [at for at, x in enumerate(ops) if "LOAD" in x.opname and x.argval == stored.argval]
    following = (ops[at + 1 + ("LOAD" in ops[at + 1].opname)] for at in uses if ops[at + 2 :])
    return any(each.argrepr == "*" for each in following)


def _single_instructions(code: CodeType) -> Iterator[dis.Instruction]:
    """From Python 3.13 on, one instruction such as STORE_FAST_LOAD_FAST may stand for two."""
    for each in dis.get_instructions(code):
        if len(names := re.findall("(?:LOAD|STORE)_FAST", each.opname)) == 2:
            for name, variable in zip(names, each.argval, strict=True):
                yield each._replace(opname=name, argval=variable)
        elif each.opname not in ("LOAD_ATTR", "EXTENDED_ARG"):
            yield each
