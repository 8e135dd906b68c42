"""The guesses that scripts written for releases 0.4 and 0.5 rely on. Frozen: add nothing here.

They are made only where a learner does not take each of the script's steps once, and each warns
when it changes an answer. A script with `session.global_step` and `session.every` needs none.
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

from decodiloco.session import warn
from decodiloco.session.clock import StepClock

SCHEDULER_DEPTH_MAX = 4  # calls between a LambdaLR and a `len` in its function
ROUND_STEPS = 50
# These give way at a lag of USUAL_LAG_MAX steps: with a split batch, and with whole ones.
SPLIT_PERIODS, WHOLE_PERIODS = (5, 8), (10,)
USUAL_LAG_MAX = 20
OTHER_STEPS = "this learner does not take each of the script's steps once"


def wants_whole_length() -> bool:
    """For `__len__`: whether the script computes a schedule, as in `epoch * len(loader)`."""
    caller = sys._getframe(2)
    frames = (each for each, _ in islice(walk_stack(caller), SCHEDULER_DEPTH_MAX))
    in_scheduler = any(each.f_code.co_filename.endswith("lr_scheduler.py") for each in frames)
    if not (in_scheduler or _is_multiplied(caller.f_code, caller.f_lasti)):
        return False
    warn(
        f"{OTHER_STEPS}, so len(loader) counts its own batches, but those of the whole epoch where "
        "it is multiplied or a scheduler asks; compute schedules from session.global_step"
    )
    return True


def wants_promised_length() -> bool:
    """For `__next__`: whether the script calls `next`, and so may not expect an early end."""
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
        self._steps = steps
        self._last: int | None = None

    def at(self, position: int, uses_every: bool) -> int:
        clock = self._clock
        is_scaled = clock.total != self._steps
        usual = self._usual if clock.lag < USUAL_LAG_MAX else ()
        clock.periods = () if uses_every or is_scaled else (ROUND_STEPS, *usual)
        clock.lead = 1
        number = self._scaled(position) if is_scaled else position
        is_last = position + clock.unit >= clock.total  # a run that is closed early skips to it
        if not (uses_every or is_last) and self._last not in (None, number - 1):
            warn(
                f"{OTHER_STEPS}, so `step % n` is right only if n is a multiple of {ROUND_STEPS}; "
                "use session.every(n)"
            )
        self._last = number
        return number

    def _scaled(self, position: int) -> int:
        unit, last = self._clock.unit, self._last
        if position + unit >= self._clock.total:
            return self._steps - self._clock.total + position
        if last is not None and (last + 1) % unit:
            return last + 1
        wanted = position * self._steps // self._clock.total // unit
        if last is not None and -ROUND_STEPS < wanted - last // unit < 2 * ROUND_STEPS:
            is_usual = any(-(last // unit) % period <= 1 for period in self._usual)
            first = last // unit + is_usual  # such a number never repeats
            wanted = next(filter(_is_round, range(first, wanted)), max(first, wanted))
        return max(0, min(wanted * unit, self._steps - 2 * unit))


def _is_round(number: int) -> bool:
    return -number % ROUND_STEPS <= 1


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
