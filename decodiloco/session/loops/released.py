"""The guesses that scripts written for releases 0.4 and 0.5 rely on. Frozen: add nothing here.

They are made only where a learner does not take each of the script's steps once, and each warns
when it changes an answer. A script with `session.global_step` and `session.every` needs none.

The *clock* is the step at which the script alone would be. Its *marks* are the steps that a slow
learner does not skip.
"""

from __future__ import annotations

import dis
import re
import sys
from collections.abc import Iterator
from functools import lru_cache
from itertools import islice
from traceback import walk_stack
from types import CodeType

from decodiloco.errors import warn
from decodiloco.session.machine.clock import StepClock

SCHEDULER_DEPTH_MAX = 4  # calls between a LambdaLR and a `len` in its function
ROUND_STEPS = 50  # a multiple of it, and the number before that, are *round* and never skipped
# Further *usual* periods of a script, which are kept until the clock lags by USUAL_LAG_MAX steps.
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


def wants_promised_length() -> bool:
    """Whether the caller of `__next__` is `next` and no `for`, and may not expect an early end."""
    caller = sys._getframe(2)
    if "CALL" not in dis.opname[caller.f_code.co_code[caller.f_lasti]]:
        return False
    warn(
        f"{OTHER_STEPS}, but calls `next`, so an epoch keeps the length that it had at its start "
        "and may lag the run, like a rate computed from it; write `for batch in loader`"
    )
    return True


class RoundNumbers:
    """Keeps `step % 50 == 0` and `(step + 1) % 50 == 0` right in `session.steps()`.

    If the run is longer or shorter than the script's `steps`, the numbers are scaled to those.
    """

    def __init__(self, clock: StepClock, steps: int, is_split: bool) -> None:
        self._usual = SPLIT_PERIODS if is_split else WHOLE_PERIODS
        self._clock = clock
        self._steps = steps  # the script's, as it has stated them
        self._last: int | None = None  # the number that was handed out last

    def at(self, position: int, uses_every: bool) -> int:
        """Returns the number to hand out at this position of the clock, and sets its marks."""
        clock = self._clock
        is_scaled = clock.total != self._steps
        usual = self._usual if clock.lag < USUAL_LAG_MAX else ()
        clock.periods = () if uses_every or is_scaled else (ROUND_STEPS, *usual)
        clock.lead = 1
        number = self._scaled(position) if is_scaled else position
        is_last = position + clock.unit >= clock.total  # a run that is closed early skips to it
        has_jumped = self._last not in (None, number - 1)
        if has_jumped and not (uses_every or is_last):
            warn(
                f"{OTHER_STEPS}, so `step % n` is right only if n is a multiple of {ROUND_STEPS}; "
                "use session.every(n)"
            )
        self._last = number
        return number

    def _scaled(self, position: int) -> int:
        """Maps a position of a stretched clock to the script's steps, and omits no round number."""
        unit = self._clock.unit
        last = self._last
        if position + unit >= self._clock.total:  # the last step has the script's last numbers
            return self._steps - self._clock.total + position
        if last is not None and (last + 1) % unit:  # within a group that is accumulated
            return last + 1
        wanted = position * self._steps // self._clock.total // unit
        if last is not None and -ROUND_STEPS < wanted - last // unit < 2 * ROUND_STEPS:
            is_usual = any(-(last // unit) % period <= 1 for period in self._usual)
            first = last // unit + is_usual  # such a number never repeats
            wanted = next(filter(_is_round, range(first, wanted)), max(first, wanted))
        return max(0, min(wanted * unit, self._steps - 2 * unit))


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
