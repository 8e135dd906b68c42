"""The guesses that scripts written for releases 0.4 and 0.5 rely on. Frozen: add nothing here.

They are made only where a learner does not take each of the script's steps once, and each warns
when it changes an answer. A script with `session.global_step` and `session.every` needs none.
"""

from __future__ import annotations

import dis
import math
import re
import sys
from collections.abc import Iterator
from functools import lru_cache
from itertools import islice
from traceback import walk_stack
from types import CodeType

from decodiloco.errors import warn
from decodiloco.session.machine.position import Position

SCHEDULER_DEPTH_MAX = 4  # calls between a LambdaLR and a `len` in its function
ROUND_STEPS = 50  # a multiple of it, and the number before that, are round and never skipped
# Further usual periods of a script, which are kept until a learner lags by USUAL_LAG_MAX steps.
SPLIT_PERIODS = (5, 8)  # with a split batch
WHOLE_PERIODS = (10,)  # with whole ones
USUAL_LAG_MAX = 20
OTHER_STEPS = "this learner does not take each of the script's steps once"


def wants_whole_length() -> bool:
    """Whether the caller of `len(loader)` computes a schedule, as in `epoch * len(loader)`."""
    caller = sys._getframe(2)
    frames = (frame for frame, _ in islice(walk_stack(caller), SCHEDULER_DEPTH_MAX))
    in_scheduler = any(frame.f_code.co_filename.endswith("lr_scheduler.py") for frame in frames)
    if not (in_scheduler or _is_multiplied(caller.f_code, caller.f_lasti)):
        return False
    warn(
        f"{OTHER_STEPS}, so len(loader) counts its own batches, but those of the whole epoch where "
        "it is multiplied or a scheduler asks; compute schedules from session.global_step"
    )
    return True


def wants_announced_length() -> bool:
    """Whether the caller of `__next__` is `next` and no `for`, and may not expect an early end."""
    caller = sys._getframe(2)
    if "CALL" not in dis.opname[caller.f_code.co_code[caller.f_lasti]]:
        return False
    warn(
        f"{OTHER_STEPS}, but calls `next`, so an epoch keeps the length that it had at its start "
        "and may lag the run, like a rate computed from it; write `for batch in loader`"
    )
    return True


class NumberGroups:
    """Finds out how many numbers of `session.steps()` make one optimizer step.

    A loop may accumulate by `step % n`, and must then be skipped by whole groups. A skipped batch
    only lengthens a step, and only the first step can be short. So the shortest later one tells.
    """

    def __init__(self) -> None:
        self._shortest = math.inf

    def size(self, position: Position) -> int:
        """Call it before each step is counted. Returns 0 until two steps agree, or three came."""
        if position.steps:
            self._shortest = min(self._shortest, position.pending)
        agrees = position.steps == 1 and position.pending == position.last_batches
        return int(self._shortest) if agrees or position.steps > 1 else 0


class RoundNumbers:
    """Keeps `step % 50 == 0` and `(step + 1) % 50 == 0` right in `session.steps()`."""

    def __init__(self, is_split: bool) -> None:
        self._usual = SPLIT_PERIODS if is_split else WHOLE_PERIODS
        self._last: int | None = None  # the number that was handed out last

    def periods(self, position: Position, uses_every: bool) -> tuple[int, ...]:
        """Returns the periods whose multiples this learner must not skip."""
        if uses_every or position.total != position.length.steps:
            return ()
        return ROUND_STEPS, *(self._usual if position.lag < USUAL_LAG_MAX else ())

    def at(self, position: Position, uses_every: bool) -> int:
        """Returns the number to hand out next."""
        number = position.script_batch
        # A run that is closed early skips to the last step.
        is_last = position.next_batch + position.unit >= position.total
        if position.total != position.length.steps and not is_last:
            number = self._rounded(position)
        has_jumped = self._last not in (None, number - 1)
        if has_jumped and not (uses_every or is_last):
            warn(
                f"{OTHER_STEPS}, so `step % n` is right only if n is a multiple of {ROUND_STEPS}; "
                "use session.every(n)"
            )
        self._last = number
        return number

    def _rounded(self, position: Position) -> int:
        """Moves the number of a stretched count, so that each round one comes, and comes once."""
        unit = position.unit
        last = self._last
        if last is not None and (last + 1) % unit:  # within a group that is accumulated
            return min(last + 1, position.length.steps - 1)
        wanted = position.scaled_batch // unit
        if last is not None and -ROUND_STEPS < wanted - last // unit < 2 * ROUND_STEPS:
            is_usual = any(-(last // unit) % period <= 1 for period in self._usual)
            first = last // unit + is_usual  # such a number never repeats
            wanted = next(filter(_is_round, range(first, wanted)), max(first, wanted))
        return max(0, min(wanted * unit, position.length.steps - 2 * unit))


def _is_round(number: int) -> bool:
    """Whether `number` or `number + 1` is a multiple of ROUND_STEPS."""
    return -number % ROUND_STEPS <= 1


@lru_cache
def _is_multiplied(code: CodeType, offset: int) -> bool:
    """Whether the result of the call at `offset` is a factor, at once or through a variable."""
    ops = [*_single_instructions(code)]
    call = sum(op.offset <= offset for op in ops) - 1
    uses = [call + (ops[call].opname == "PRECALL")]
    stored = ops[uses[0] + 1]
    if stored.opname.startswith("STORE"):
        uses = [at for at, x in enumerate(ops) if "LOAD" in x.opname and x.argval == stored.argval]
    following = (ops[at + 1 + ("LOAD" in ops[at + 1].opname)] for at in uses if ops[at + 2 :])
    return any(op.argrepr == "*" for op in following)


def _single_instructions(code: CodeType) -> Iterator[dis.Instruction]:
    """Yields the bytecode of a function without attribute loads, one operation at a time.

    From Python 3.13 on, one instruction such as STORE_FAST_LOAD_FAST may stand for two.
    """
    for op in dis.get_instructions(code):
        if len(names := re.findall("(?:LOAD|STORE)_FAST", op.opname)) == 2:
            for name, variable in zip(names, op.argval, strict=True):
                yield op._replace(opname=name, argval=variable)
        elif op.opname not in ("LOAD_ATTR", "EXTENDED_ARG"):
            yield op
